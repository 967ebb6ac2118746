"""Fits Python's garbage collector to the number of sessions and runs that a worker holds.

A collection begins when the number of objects has grown. With many runs at a time, their own
objects would start one collection after the other, and none would find garbage.
"""

import gc

_DEFAULT = 2_000  # Python's own threshold
_OBJECTS_PER_RUN = 100
_OBJECTS_MAX = 20_000  # garbage may hold large buffers


def fit_collector(in_flight: int) -> None:
    """Raise the threshold, unless the program has set one, for example in Django's settings."""
    threshold = gc.get_threshold()[0]
    if threshold == _DEFAULT:
        gc.set_threshold(max(threshold, min(_OBJECTS_PER_RUN * in_flight, _OBJECTS_MAX)))
