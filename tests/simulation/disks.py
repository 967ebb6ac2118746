"""The logs and votes on the nodes' disks, independent of what the nodes believe.

They show whether a leader has the votes of a majority on disk, and whether a majority has an entry
on disk when it is committed (Raft, 5.2 and 5.3).
"""

from collections.abc import Collection, Iterable

from ritornello_cluster.consensus.log import Log
from ritornello_cluster.storage.records import Base, Entry, Record, Truncate, Vote


class DiskLog:
    """The log of a node as it is on disk."""

    def __init__(self) -> None:
        self._terms: dict[int, int] = {}  # index -> term, for the entries above the base
        self._base_index = 0
        self._last_index = 0

    def begin(self, log: Log) -> None:
        """Begin with the log that a node has recovered."""
        self._base_index = log.base_index
        self._last_index = log.last_index
        indexes = range(log.base_index + 1, log.last_index + 1)
        self._terms = {index: log.entry_at(index)[2] for index in indexes}

    def add(self, record: Record) -> None:
        match record:
            case Entry():
                self._terms[record.index] = record.term
                self._last_index = record.index
            case Truncate():
                self._truncate(record.from_index)
            case Base():
                if self._terms.get(record.index) != record.term:
                    self._terms.clear()  # a snapshot from another node
                    self._last_index = record.index
                self._base_index = record.index
            case _:
                pass

    def _truncate(self, from_index: int) -> None:
        for index in range(from_index, self._last_index + 1):
            self._terms.pop(index, None)
        self._last_index = from_index - 1

    def has(self, index: int, term: int) -> bool:
        return index <= self._base_index or self._terms.get(index) == term


# The name of a node and the id of its disk. A new disk has no votes and no entries.
Key = tuple[str, int]


class Disks:
    """All nodes' disks."""

    def __init__(self) -> None:
        self._logs: dict[Key, DiskLog] = {}
        self._votes: dict[int, dict[Key, str]] = {}  # the elected node, by term and voter

    def started(self, key: Key, log: Log) -> None:
        """Record that a node has started with this log on its disk."""
        disk_log = self._logs[key] = DiskLog()
        disk_log.begin(log)
        self._voted(key, log.getCurrentTerm(), log.getVotedForNodeId())

    def wrote(self, key: Key, records: Iterable[Record]) -> None:
        """Record that these records are on a node's disk."""
        disk_log = self._logs[key]
        for record in records:
            if isinstance(record, Vote):
                self._voted(key, record.term, record.voted_for)
            else:
                disk_log.add(record)

    def _voted(self, key: Key, term: int, voted_for: str | None) -> None:
        if voted_for is None:
            return
        known = self._votes.setdefault(term, {}).setdefault(key, voted_for)
        assert known == voted_for, f"{key} votes for {known} and {voted_for} in term {term}"

    def elects(self, name: str, term: int, voters: Collection[Key]) -> bool:
        """Whether a majority has voted for a leader."""
        votes = self._votes.get(term, {})
        return _is_majority([votes.get(key) == name for key in voters])

    def has(self, key: Key, index: int, term: int) -> bool:
        """Whether the journal on this disk has an entry, or has replaced it by a checkpoint."""
        return key in self._logs and self._logs[key].has(index, term)

    def holds(self, index: int, term: int, voters: Collection[Key]) -> bool:
        """Whether a majority has this entry on disk, or a checkpoint that includes it."""
        return _is_majority([self.has(key, index, term) for key in voters])


def _is_majority(those: list[bool]) -> bool:
    return sum(those) > len(those) / 2
