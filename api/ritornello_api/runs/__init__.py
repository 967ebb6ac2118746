"""Reads, selects, cancels and erases runs, for a `Caller`. Their journals: docs/journal.md."""
