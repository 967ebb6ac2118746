"""Applies the operations to the tables. `state_machine` dispatches them.

Each operation has a method in a module `*_operations`, or in `retention`. The other modules hold
what these methods share, above all `lifecycle`.
"""
