"""Writes values as JSON, and reads them back by type, for sessions and for functions."""
