"""The guard against replay mistakes."""
