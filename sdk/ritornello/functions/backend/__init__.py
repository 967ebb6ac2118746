"""Everything outside of a run's function: its cluster, its clock, and stores for large values."""
