"""How the tests are run.

- `tiers` says which tests belong to `make test`, and `needs` what a test can ask of the machine.
- `purity` fails a test that waits or starts something, unless it is marked as live.
- `leftovers` stops the clients that a test has left open.
- `stalls` freezes tests for a moment, as a busy machine does.
- `running` starts pytest for the Makefile. It reads the `results`, and compares their `costs` with
  the budget.
"""
