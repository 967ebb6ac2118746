"""The chart of the comparison with other systems."""
