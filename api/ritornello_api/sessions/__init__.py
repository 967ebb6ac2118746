"""Finds sessions for readers: lists, recent events, and the names of themes."""
