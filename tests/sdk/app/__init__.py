"""One suite for handlers and functions, so that their workers cannot drift apart."""
