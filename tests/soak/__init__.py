"""`make soak`: a long load under kills."""
