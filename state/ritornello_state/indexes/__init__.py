"""The indexes that `tables` keeps for its records."""
