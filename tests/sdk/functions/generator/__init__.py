"""Test random durable functions whose workers are late, or die.

- `changed` changes a function while its run is open, and counts its calls.
- `oracle` compares the order of events in a run with that in plain asyncio.
- `endings` checks that each run ends, and leaves no step and no undoing out.

All use a `stage`: an app, a `cluster` in memory, a virtual `clock`, and the `lives` of workers.
"""
