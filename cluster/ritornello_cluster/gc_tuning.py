"""Keeps the pauses of the garbage collector short, however large the state is.

A collection reads all young objects, and each int in a young list. Python starts one when the
number of objects has grown. But a node can replace millions of objects, or fill the lists of its
indexes, while that number stays the same. So the node also collects after a certain amount of work.
"""

import gc

# Young collections are rare, because a busy node keeps few new objects. While the state grows, the
# second generation is collected often, so that no collection has more than 30,000 objects.
_THRESHOLDS = (10_000, 1, 10_000)
_WORK_S = 0.1  # collect each time that applying batches has taken this long


class GcTuner:
    """Tunes the garbage collector of this process."""

    def __init__(self) -> None:
        self._collected_s = 0.0
        gc.set_threshold(*_THRESHOLDS)
        gc.collect(1)  # Collect the garbage that the imports have left.
        self.freeze()

    def check(self, applied_s: float) -> None:
        """Collect if it is due. `applied_s` is the time that all batches so far have taken."""
        # The collector is disabled while a state is being loaded.
        if applied_s >= self._collected_s + _WORK_S and gc.isenabled():
            self._collected_s = applied_s
            gc.collect(1)

    def freeze(self) -> None:
        """Exclude all current objects from garbage collection.

        Frozen garbage would stay for ever, so collect the newest objects first. The older objects
        are nearly all records. If many sessions were created, collecting these again would stop the
        event loop for 30 ms.
        """
        gc.collect(0)
        gc.freeze()
