"""Finds packed results by their keys, with 8 bytes for each.

A packed result has its key already, so this index keeps only a *fingerprint* of theme and key.
Some of its bits choose a bucket. The others are in the bucket's entry, above the session's id.

Different keys can have the same fingerprint, and fingerprints differ between processes. So the
index only names candidates, and the caller must compare their themes and keys.
"""

from array import array
from bisect import bisect_left, insort
from typing import Final

_ID_BITS: Final = 48  # see `limits.COUNTER_MAX`
_ID_MASK: Final = (1 << _ID_BITS) - 1
# The bits of a fingerprint that are in the entry. Compiled code is fast for ints of up to 62 bits.
_ENTRY_BITS: Final = 14
_ENTRY_MASK: Final = (1 << _ENTRY_BITS) - 1
# Buckets are never split. With 100 million keys, a change moves about 25 KB, and one search in
# three has a wrong candidate.
_BUCKET_BITS: Final = 14
# Not `Final`, because tests make all fingerprints collide.
FINGERPRINT_MASK = (1 << (_BUCKET_BITS + _ENTRY_BITS)) - 1


class Fingerprints:
    """The ids of sessions, by the fingerprints of their keys."""

    __slots__ = ("buckets",)

    def __init__(self) -> None:
        self.buckets: dict[int, array[int]] = {}  # each bucket is sorted and not empty

    def candidates(self, theme_id: int, key: bytes) -> list[int]:
        """The ids of the sessions that may have this theme and key."""
        fingerprint = _fingerprint(theme_id, key)
        bucket = self.buckets.get(fingerprint >> _ENTRY_BITS)
        ids: list[int] = []
        if bucket is not None:
            position = bisect_left(bucket, _entry(fingerprint, 0))
            while _matches(bucket, position, fingerprint):
                ids.append(bucket[position] & _ID_MASK)
                position += 1
        return ids

    def add(self, theme_id: int, key: bytes, session_id: int) -> None:
        """Add a new session."""
        fingerprint = _fingerprint(theme_id, key)
        insort(self._open_bucket(fingerprint), _entry(fingerprint, session_id))

    def append(self, theme_id: int, key: bytes, session_id: int) -> None:
        """A faster `add`, for loading. `sort` all buckets before any other call."""
        fingerprint = _fingerprint(theme_id, key)
        self._open_bucket(fingerprint).append(_entry(fingerprint, session_id))

    def sort(self, bucket_number: int) -> list[int]:
        """Sort a bucket. Returns the ids that have the same fingerprint as a lower id."""
        entries = sorted(self.buckets[bucket_number])
        self.buckets[bucket_number] = array("Q", entries)

        twins = []
        previous = -1
        for entry in entries:
            if entry >> _ID_BITS == previous:
                twins.append(entry & _ID_MASK)
            previous = entry >> _ID_BITS
        return twins

    def _open_bucket(self, fingerprint: int) -> array[int]:
        bucket = self.buckets.get(fingerprint >> _ENTRY_BITS)
        if bucket is None:
            bucket = array("Q")
            self.buckets[fingerprint >> _ENTRY_BITS] = bucket
        return bucket

    def remove(self, theme_id: int, key: bytes, session_id: int) -> None:
        """Remove a session. Raises LookupError if it is missing."""
        fingerprint = _fingerprint(theme_id, key)
        entry = _entry(fingerprint, session_id)
        bucket = self.buckets[fingerprint >> _ENTRY_BITS]
        position = bisect_left(bucket, entry)
        if bucket[position] != entry:
            raise KeyError(session_id)

        del bucket[position]
        if not bucket:
            del self.buckets[fingerprint >> _ENTRY_BITS]


def _fingerprint(theme_id: int, key: bytes) -> int:
    # The hash of bytes has a secret seed, so callers cannot choose keys that fill one bucket.
    return hash((theme_id, key)) & FINGERPRINT_MASK


def _entry(fingerprint: int, session_id: int) -> int:
    return (fingerprint & _ENTRY_MASK) << _ID_BITS | session_id


def _matches(bucket: array[int], position: int, fingerprint: int) -> bool:
    """Whether the bucket has an entry with this fingerprint at this position."""
    return position < len(bucket) and bucket[position] >> _ID_BITS == fingerprint & _ENTRY_MASK
