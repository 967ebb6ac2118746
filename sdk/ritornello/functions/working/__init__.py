"""Starts a worker, and tells the cluster that it lives, with its functions and their limits."""
