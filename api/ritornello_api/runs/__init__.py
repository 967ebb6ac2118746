"""Reads the runs of durable functions, and checks their arguments. See docs/journal.md."""
