"""Starts a worker, tells the cluster about it and its functions, and frees its runs if it dies."""
