"""Builds a state machine from a checkpoint, and detects corruption."""
