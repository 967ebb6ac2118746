"""The parts of `benchmarks.functions`, and the functions that it compares, written for each system.

In each `on_` module, `start` starts a function: `plain`, or one with three steps. Both functions
write a mark at the end. Task queues have no steps, so they use a chain of three tasks.

For the loads of a single run, `begin(name, count)` starts one of these functions and returns its
key. Each adds up `range(count)`, and writes the sum as its last mark.

- `long` gets each number from a step.
- `parent` gets each number from a child.
- `waiter` is like `long`, but then waits for a message, and adds it. `send(key, value)` sends it.
- `sleeper` is a `waiter` that must leave its worker while it waits.
"""
