"""Shows runs to people, and repairs runs for them."""
