"""Routes that work on sessions, list and follow them, and set the policies of their themes."""
