"""An index of the *superseded* results: those that have lost their key to a `start`.

One busy key can leave any number of them. So from level 13 on, they only use capacity that nothing
else needs: checks against `state_bytes` leave them out, and the end of each batch evicts the oldest
ones that no longer fit. A result with a link is not evictable, because a parent may need it.
"""

from hashlib import blake2b

from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.containers.sharded_dict import ShardedDict
from ritornello_state.records import ID_BITS, ID_MASK, Superseded


class SupersededResults:
    """The records by id and by former key, and the order of eviction."""

    def __init__(self) -> None:
        self.by_id: ShardedDict[int, Superseded] = ShardedDict()
        self.by_key = OrderedInts()  # hash of theme and key << 64 | id
        self.evictable = OrderedInts()  # ids
        self.evictable_bytes = 0

    def add(self, record: Superseded) -> None:
        self.by_id.put(record.session_id, record)
        self.by_key.add(_prefix(record.theme_id, record.key) | record.session_id)

    def remove(self, record: Superseded) -> None:
        self.set_evictable(record.session_id, is_evictable=False)
        self.by_id.pop(record.session_id)
        self.by_key.remove(_prefix(record.theme_id, record.key) | record.session_id)

    def set_evictable(self, session_id: int, *, is_evictable: bool) -> None:
        """Allow or forbid the eviction of a session. Does nothing unless it is superseded."""
        record = self.by_id.get(session_id)
        if record is None or is_evictable == (self.evictable.first_from(session_id) == session_id):
            return

        if is_evictable:
            self.evictable.add(session_id)
            self.evictable_bytes += record.size_bytes + record.result_bytes
        else:
            self.evictable.remove(session_id)
            self.evictable_bytes -= record.size_bytes + record.result_bytes

    def ids_by_key(self, theme_id: int, key: bytes, count: int, after: int) -> list[int]:
        """The ids of the oldest `count` results that had this key, above the id `after`."""
        prefix = _prefix(theme_id, key)
        ids: list[int] = []
        place = self.by_key.first_from(prefix + after + 1)
        while place is not None and place <= prefix | ID_MASK and len(ids) < count:
            record = self.by_id.get(place & ID_MASK)
            if record is not None and record.theme_id == theme_id and record.key == key:
                ids.append(record.session_id)
            place = self.by_key.first_from(place + 1)
        return ids


def _prefix(theme_id: int, key: bytes) -> int:
    digest = blake2b(theme_id.to_bytes(4, "big") + key, digest_size=7).digest()
    return int.from_bytes(digest, "big") << ID_BITS
