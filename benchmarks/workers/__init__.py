"""Python workers and readers beside those of other systems: `python -m benchmarks.workers`."""
