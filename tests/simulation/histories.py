"""The histories of simulated nodes: real files in memory, with slow, full and damaged disks.

At any time, a node's history has each ended session once, or reports a gap there. It never has a
deleted one. After the faults, a gap remains only if no node has its rows.
"""

import errno
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.history.keeper import HistorySettings, HistoryUnavailableError, Keeper
from ritornello_cluster.history.rows import Query, end_of
from ritornello_cluster.history.writer import WorkResult, Writer
from ritornello_cluster.storage.errors import DamagedError, DiskError
from ritornello_state import Applied, End, StateMachine
from tests.simulation.world import VirtualHost, World

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

SETTINGS = HistorySettings(queue_bytes=6_000)


class _File(HistoryFile):
    """A file that remembers its changes, so that a power cut can take back the last ones."""

    def __init__(self, disk: HistoryDisk) -> None:
        super().__init__(None, "simulation")
        self.disk = disk
        self.changes: list[tuple[Any, ...]] = []
        self.synced = 0

    def change(self, method: Callable[..., object], *arguments: Any) -> None:
        if self.disk.is_damaged:
            raise DamagedError("history.db", "by the simulation")
        if self.disk.world.now_s < self.disk.full_until_s:
            raise DiskError.of("history.db", "write", OSError(errno.ENOSPC, "no space"))
        method(self, *arguments)
        self.changes.append((method, *arguments))

    def write(self, *arguments: Any) -> None:
        self.change(HistoryFile.write, *arguments)

    def delete(self, *arguments: Any) -> None:
        self.change(HistoryFile.delete, *arguments)

    def sync(self) -> None:
        self.synced = len(self.changes)

    def close(self) -> None:
        self.disk.is_damaged = False
        super().close()


class HistoryDisk(Writer):
    """A node's `history.db`, through all its restarts."""

    def __init__(self, world: World) -> None:
        super().__init__(None, "simulation")
        self.world = world
        self.is_damaged = False
        self.full_until_s = 0.0
        self.hangs_until_s = 0.0

    def _open(self) -> HistoryFile:
        self.file = self.file or _File(self)
        return self.file

    def keeper(self, machine: StateMachine, host: VirtualHost) -> Keeper:
        def run(job: Callable[[], WorkResult], then: Callable[[WorkResult], None]) -> None:
            takes_s = max(self.world.random.uniform(0, 0.02), self.hangs_until_s - self.world.now_s)
            host.call_later(takes_s, lambda: host.call_later(0.001, then, job()))

        return Keeper(machine, self, run, host, SETTINGS)

    def lose_power(self) -> None:
        old = self.file
        if old is not None:
            self.file = file = _File(self)
            file.changes = old.changes[: self.world.random.randint(old.synced, len(old.changes))]
            for method, *arguments in file.changes:
                method(file, *arguments)
            file.sync()
            HistoryFile.close(old)


class Histories:
    """What the histories must have, according to the applied batches."""

    def __init__(self) -> None:
        self.ends: dict[int, int] = {}  # the ids of sessions
        self.removed: set[int] = set()  # erasing these sessions does not disturb the clients
        self.rounds: set[int] = set()  # ends that need not have a row
        self.deleted: dict[int, set[int]] = {}  # by id: ends before which its rows are deleted

    def applied(self, applied: Applied) -> None:
        for position, one in enumerate(applied.ended):
            end = end_of(applied.index, position)
            assert self.ends.setdefault(end, one.session_id) == one.session_id, "the ends differ"
            if one.how is End.REPLACED:
                self.rounds.add(end)
            elif one.how is End.REMOVED:
                self.removed.add(one.session_id)
        for one in applied.deleted:
            if not one.only_details:
                self.deleted.setdefault(one.session_id, set()).add(end_of(one.log_index + 1))

    def check(self, node: SimNode, on_error: Callable[[Exception], object]) -> None:
        """Read the whole history of a node. The node calls back later."""

        def read() -> None:
            stop = end_of(node.replica.machine.applied_index + 1)
            node.history.ask(partial(self._compare, node.name, stop), done)

        def done(error: Exception | None) -> None:
            if error is not None and not isinstance(error, HistoryUnavailableError):
                on_error(error)

        if node.is_up and node.history is not None:
            node.host.run(read)

    def _compare(self, name: str, stop: int, file: HistoryFile) -> Exception | None:
        page = file.search(Query(limit=1000), 60)
        rows = page.runs
        assert page.cursor is None
        found = {one.end: one.id for one in rows}
        gaps = file.gaps(stop)
        if len(found) < len(rows) or not found.items() <= self.ends.items():
            return AssertionError(f"the history of {name} has a wrong row, or one twice")
        for end, session_id in self.ends.items():
            deleted = [one for one in self.deleted.get(session_id, ()) if end < one]
            if end in found and deleted and min(deleted) <= stop:
                return AssertionError(f"the history of {name} has the deleted {session_id}")
            is_needed = end < stop and not deleted and end not in self.rounds
            if is_needed and end not in found and not any(g.start <= end < g.stop for g in gaps):
                return AssertionError(f"the history of {name} lacks {session_id}, without a gap")
        return None


def have_settled(nodes: list[SimNode]) -> bool:
    """Whether no node has a gap that another one could fill."""
    keepers = [one.history for one in nodes if one.history is not None]
    if any(one.status().problem or one.status().queued_bytes for one in keepers):
        return False
    files = [one.history_disk.file for one in nodes if one.history is not None]
    covered = [span for file in files if file is not None for span in file.covered]
    return not any(gap.cut(span) for one in keepers for gap in one.gaps() for span in covered)
