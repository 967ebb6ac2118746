"""Utilities for all layers: names, times, clocks, signals and forks.

Code belongs here if it has no client state, and does not talk to the cluster.
"""
