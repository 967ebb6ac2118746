"""Writes, reads and compares the arguments, results and errors of functions."""
