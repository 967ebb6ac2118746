"""Executes functions in tasks or threads, and does what `ritornello.functions.core` decides."""
