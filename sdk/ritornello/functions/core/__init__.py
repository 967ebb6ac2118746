"""The decisions about a run. Nothing here does I/O, waits or reads a clock.

`admission` decides whether an attempt may begin. `event_scheduler` has the rules of its activation,
and `ending` decides what becomes of the run afterwards.
"""
