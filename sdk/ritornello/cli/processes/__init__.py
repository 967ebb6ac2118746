"""The processes of `run` and `work`: how they start, are watched, and stop."""
