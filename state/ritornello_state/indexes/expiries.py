"""An index of keys by their time of expiry, in the same order on all nodes.

Most keys are removed before they expire, and many expire at about the same time. So the index has a
bucket for each second, and sorts only the bucket that expires next.
"""

from typing import Final

from ritornello_state.containers.ordered_ints import OrderedInts

_BUCKET_MS: Final = 1000

Expiry = tuple[int, bytes]  # (expires_ms, key)


class Expiries:
    """Keys ordered by time of expiry, then by key."""

    def __init__(self) -> None:
        self._buckets: dict[int, dict[Expiry, None]] = {}  # by second; no bucket is empty
        self._seconds = OrderedInts()
        self._sorted_second: int | None = None
        # The keys that expire in `_sorted_second`, in reverse order. May still contain removed
        # keys.
        self._sorted: list[Expiry] = []

    @property
    def parts(self) -> list[dict[Expiry, None]]:
        return list(self._buckets.values())

    def add(self, expires_ms: int, key: bytes) -> None:
        second = expires_ms // _BUCKET_MS
        bucket = self._buckets.get(second)
        if bucket is None:
            self._buckets[second] = {(expires_ms, key): None}
            self._seconds.add(second)
        else:
            bucket[expires_ms, key] = None
        if second == self._sorted_second:
            self._sorted_second = None

    def remove(self, expires_ms: int, key: bytes) -> None:
        """Remove a key. Raises KeyError if it is missing."""
        second = expires_ms // _BUCKET_MS
        bucket = self._buckets[second]
        del bucket[expires_ms, key]
        if not bucket:
            del self._buckets[second]
            self._seconds.remove(second)

    def first(self) -> Expiry | None:
        """The key that expires next, or None. If several expire at once, the smallest key."""
        second = self._seconds.first()
        if second is None:
            return None

        bucket = self._buckets[second]
        if second != self._sorted_second:
            self._sorted_second = second
            self._sorted = sorted(bucket, reverse=True)
        while self._sorted[-1] not in bucket:
            self._sorted.pop()
        return self._sorted[-1]
