"""The table of packed sessions. `packing` has the form of one session.

Only results share blocks, and give their keys to `fingerprints`. Open sessions would need about 200
bytes less that way too. But a busy cluster would store 6 % fewer a second, and start more slowly.
"""

from collections.abc import Iterator
from itertools import chain

from ritornello_state.containers.blocks import Blocks
from ritornello_state.containers.sharded_dict import ShardedDict
from ritornello_state.packing import phase_of
from ritornello_state.transitions import DONE


class PackedSessions:
    """Packed sessions by id."""

    __slots__ = ("_open", "results")

    def __init__(self) -> None:
        self._open: ShardedDict[int, bytes] = ShardedDict()
        self.results = Blocks()

    def __contains__(self, session_id: int) -> bool:
        return session_id in self._open or session_id in self.results

    @property
    def size(self) -> int:
        return self._open.size + self.results.size

    @property
    def parts(self) -> list[dict[int, bytes]]:
        return self._open.parts + self.results.parts

    def get(self, session_id: int) -> bytes | None:
        return self._open.get(session_id) or self.results.get(session_id)

    def pop(self, session_id: int) -> bytes | None:
        """Remove a session, and return it. Returns None if it is missing."""
        return self._open.pop(session_id) or self.results.pop(session_id)

    def put(self, session_id: int, packed: bytes) -> None:
        """Add a new session."""
        if phase_of(packed) is DONE:
            self.results.put(session_id, packed)
        else:
            self._open.put(session_id, packed)

    def add_all(self, ids: list[int], sessions: list[bytes]) -> int | None:
        """Add new ids. If one is not new, returns it, and leaves the table unusable."""
        result_ids = []
        results = []
        for session_id, packed in zip(ids, sessions, strict=True):
            if phase_of(packed) is DONE:
                result_ids.append(session_id)
                results.append(packed)
            elif session_id in self.results or not self._open.put(session_id, packed):
                return session_id

        for session_id in result_ids:
            if session_id in self._open:
                return session_id
        return self.results.add_all(result_ids, results)

    def items(self) -> Iterator[tuple[int, bytes]]:
        """The ids and sessions as they are now, in no order."""
        copies = [part.copy().items() for part in self._open.parts]
        return chain(chain.from_iterable(copies), self.results.items())
