"""Warns of variables that have another value in a replay. `watching` has the rules."""
