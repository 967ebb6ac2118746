"""Reads and repairs the runs of durable functions. docs/journal.md describes their format."""
