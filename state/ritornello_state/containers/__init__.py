"""The data structures that records and indexes are made of."""
