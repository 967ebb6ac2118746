"""Reads runs: their journals (docs/journal.md), arguments, causes, questions and history."""
