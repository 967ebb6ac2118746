"""The history of ended runs, which each node keeps in a file of its own."""
