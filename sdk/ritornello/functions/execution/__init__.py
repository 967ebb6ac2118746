"""Executes a function and its operations, and does what `core.event_scheduler` decides."""
