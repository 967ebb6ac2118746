"""Routes that show functions, and those with which workers declare them."""
