"""Applies the operations to the tables. `state_machine` dispatches them."""
