"""Fits Python's garbage collector to the number of runs that a worker has at a time.

A collection begins when the number of objects has grown. With many runs at a time, their own
objects would start one collection after the other, and none would find garbage.
"""

import gc

_OBJECTS_PER_RUN = 100
_OBJECTS_MAX = 20_000  # garbage may hold large buffers


def fit_collector(concurrency: int) -> None:
    """Call this before the program is imported, so that its own thresholds count instead."""
    objects = min(_OBJECTS_PER_RUN * concurrency, _OBJECTS_MAX)
    gc.set_threshold(max(gc.get_threshold()[0], objects))
