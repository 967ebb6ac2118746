"""Tells the cluster about a worker, its functions and its policies, and warns of conflicts."""
