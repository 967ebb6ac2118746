"""Removes the bytes of erased sessions from a node's files.

Deleted data stays in old frames of the journal, and in unused parts of SQLite's pages, even with
`secure_delete`. So after an `Erase`, the node replaces all these files. The state has the index of
the last erasure, and the note `journal/scrubbed` has the index up to which this node has scrubbed.
So a node that was down, or has crashed in between, knows that it has work.
"""

import asyncio
import logging
import shutil
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ritornello_cluster.backups import answer_of
from ritornello_cluster.error_text import reason_of
from ritornello_cluster.history.keeper import Keeper
from ritornello_cluster.replica import Replica
from ritornello_cluster.storage.checkpoint import CheckpointThread
from ritornello_cluster.storage.errors import StorageError
from ritornello_cluster.storage.journal_files import JournalFiles
from ritornello_state.limits import MIB

_log = logging.getLogger(__name__)

_NOTE = "journal/scrubbed"
_POLL_S = 0.5
# Before scrubbing, wait this long for the next page of an erasure, and for the last writes of
# workers that still had erased runs.
_QUIET_S = 3.0
_QUIET_TRIES = 10
_RETRY_S = 30.0
_REST_FACTOR = 10  # a node spends at most a tenth of its time on rewriting files
_BYTES_PER_S = 20 * MIB  # how fast a slow node rewrites its history


@dataclass(slots=True)
class Scrubber:
    """Scrubs the files in the data `directory`."""

    directory: Path
    replica: Replica
    journal: JournalFiles
    checkpoint: CheckpointThread
    history: Keeper
    done_index: int = 0
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def is_due(self) -> bool:
        """Whether the files may have erased data."""
        return self.replica.machine.erased_index not in {0, self.done_index}

    async def run(self) -> None:
        """Scrub after each erasure, until this is cancelled."""
        with suppress(OSError, ValueError):  # without the note, the work is only done again
            self.done_index = int(await asyncio.to_thread((self.directory / _NOTE).read_text))
        while not self.replica.is_stopped:
            pause_s = _POLL_S
            if self.is_due:
                pause_s = await self._scrub(await self._last_erasure())
            await asyncio.sleep(pause_s)

    async def hurry(self) -> None:
        """Scrub now if that is due, because no client is left. Errors are only logged."""
        # The last writes of workers can still arrive through other nodes. So only a single node
        # writes the note. A node with peers scrubs again at its next start.
        is_final = not self.replica.member.others
        await self._scrub(self.replica.machine.erased_index, is_final=is_final)

    async def before_stop(self, timeout_s: float) -> None:
        """Hurry if there is enough time, and warn if erased data stays."""
        if self.is_due and self.replica.member.reaches_majority:
            with suppress(TimeoutError, OSError):
                async with asyncio.timeout(timeout_s):
                    if sum(await asyncio.to_thread(self._sizes)) <= timeout_s * _BYTES_PER_S:
                        await self.hurry()
        if self.is_due:
            _log.warning("this node's files keep erased runs until it restarts")

    async def _scrub(self, index: int, *, is_final: bool = True) -> float:
        """Scrub for the erasures up to an index. Returns how long to rest."""
        async with self._lock:
            if not self.is_due:
                return _POLL_S

            try:
                await self._scrub_journal()
                rest_s = _REST_FACTOR * await self._scrub_databases()
                if is_final:
                    await asyncio.to_thread((self.directory / _NOTE).write_text, f"{index}\n")
            except Exception as error:  # noqa: BLE001 - the node can go on, and tries again
                _log.error("this node's files still have erased runs: %s", reason_of(error))
                return _RETRY_S

            self.done_index = index
            _log.info("this node's files have no runs that were erased up to %d", index)
            return rest_s

    async def _last_erasure(self) -> int:
        """Wait for a pause between erasures. Returns the index of the last erasure."""
        index = 0
        for _ in range(_QUIET_TRIES):
            index = self.replica.machine.erased_index
            await asyncio.sleep(_QUIET_S)
            if index == self.replica.machine.erased_index:
                break
        return index

    async def _scrub_journal(self) -> None:
        """Remove all applied entries from the journal. The checkpoint then has their changes."""
        replica = self.replica
        checkpoints = self.replica.checkpoints
        index = replica.applied_index
        checkpoints.unwanted_index = index
        self.journal.unwanted_index = index
        while self.journal.scrubbed_index < index or checkpoints.index < index:
            # A segment is removed only when a checkpoint is beyond it. So add an entry, in case the
            # log is idle.
            replica.queue.barrier(lambda _: None, _RETRY_S)
            await asyncio.sleep(_POLL_S)
            if replica.machine.applied_index > checkpoints.index and not checkpoints.full_error:
                checkpoints.begin()
                checkpoints.unwanted_index = replica.applied_index

    async def _scrub_databases(self) -> float:
        """Rewrite the checkpoint and the history. Returns how long that took, in seconds."""
        # A node cannot use its history meanwhile, so the nodes take turns.
        rank = sum(peer < self.replica.node_id for peer in self.replica.member.others)
        await asyncio.sleep(rank * self.history.status().size_bytes / _BYTES_PER_S)

        await asyncio.to_thread(self._check_space)
        begin_s = time.monotonic()
        await answer_of(self.checkpoint.scrub)
        await self.history.scrub()
        return time.monotonic() - begin_s

    def _sizes(self) -> list[int]:
        return [database.stat().st_size for database in self.directory.glob("*.db")]

    def _check_space(self) -> None:
        """Raise `StorageError` if a copy could fill the disk, which would block the journal."""
        needed_bytes = 2 * max(self._sizes())
        if shutil.disk_usage(self.directory).free < needed_bytes:
            raise StorageError(f"rewriting them needs {needed_bytes // MIB + 1} MiB of free space")
