"""The decisions about a run. Nothing here does I/O, waits or reads a clock.

`order` has the rules of an activation, and `ending` decides what becomes of the run afterwards.
"""
