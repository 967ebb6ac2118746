"""A run does what its function would do in one asyncio process that is sometimes paused.

- `scripts` writes the functions, and `player` executes one with any `Operations`.
- `durable` has these operations in a run. Its `diary` notes what the function did, and when.
- `plain` has them in plain asyncio, which pauses where the diary says so, and must do the same.
- `trials` runs a function in both ways.
"""
