"""Executes a function and its operations, and does what `core.order` decides."""
