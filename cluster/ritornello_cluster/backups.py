"""Copies of the whole state, for backups: the file `state.db`.

A copy has no name in the file system, so it disappears when it is closed, or when the process
exits. A copy needs as much space as the checkpoint, and is made by the checkpoint's thread. So a
node makes only one copy at a time.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from errno import ENOSPC
from functools import partial
from typing import Any

from ritornello_cluster.checkpoints import Copy, Store
from ritornello_cluster.failures import ClusterError
from ritornello_cluster.replica import Replica
from ritornello_cluster.storage.errors import DiskFullError, StorageError

_POLL_S = 0.01


class CopyInUseError(ClusterError):
    """Another copy is being made or read."""


class CopyLateError(ClusterError):
    """The checkpoint for the copy was not written in time."""


class StateCopy:
    """An SQLite file with the state as of `applied_index`."""

    def __init__(self, copy: Copy, piece_bytes: int) -> None:
        self.applied_index = copy.index
        self.applied_term = copy.term
        self.size_bytes = copy.size_bytes
        self._copy = copy
        self._piece_bytes = piece_bytes

    async def read(self, offset: int) -> bytes:
        """Read the piece at `offset`; empty at the end. Raises `StorageError`."""
        size_bytes = min(self._piece_bytes, self.size_bytes - offset)
        if size_bytes <= 0:
            return b""
        piece: bytes = await answer_of(partial(self._copy.read, offset, size_bytes))
        return piece


@asynccontextmanager
async def copied(
    replica: Replica, store: Store, *, timeout_s: float, piece_bytes: int
) -> AsyncIterator[StateCopy]:
    """A context with a copy of the state, which includes everything that was applied at the call.

    Raises `CopyLateError` if no checkpoint is written within `timeout_s`, or `DiskFullError` if it
    waits for space. Also raises `ClusterError` if the node stops, and `StorageError`.
    """
    await _write_checkpoint(replica, timeout_s)
    copy: Copy = await answer_of(store.copy, lambda unwanted: unwanted.release())
    try:
        yield StateCopy(copy, piece_bytes)
    finally:
        copy.release()


async def _write_checkpoint(replica: Replica, timeout_s: float) -> None:
    """Wait until the checkpoint includes everything that was applied at the call."""
    index = replica.machine.applied_index
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    while replica.checkpoints.index < index:
        if replica.is_stopped:
            raise ClusterError("the node stops")
        if asyncio.get_running_loop().time() >= deadline_s:
            if (full := replica.checkpoints.full_error) is not None:
                raise DiskFullError(full.path, full.operation, OSError(ENOSPC, os.strerror(ENOSPC)))
            raise CopyLateError(f"the checkpoint was not written within {timeout_s:.0f} s")
        replica.checkpoints.begin()  # does nothing while a checkpoint is being written
        await asyncio.sleep(_POLL_S)


async def answer_of(
    ask: Callable[[Callable[[Any], None]], None], discard: Callable[[Any], None] | None = None
) -> Any:  # noqa: ANN401 - any result of the store
    """Wait for the store's answer, and return or raise it.

    If the caller is cancelled, `discard` gets the answer when it arrives.
    """
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def on_answer(answer: Any) -> None:  # noqa: ANN401
        if not future.done():
            future.set_result(answer)
        elif discard is not None and not isinstance(answer, StorageError):
            discard(answer)

    ask(on_answer)
    try:
        answer = await future
    except asyncio.CancelledError:
        if future.done() and not future.cancelled():
            on_answer(future.result())  # the answer arrived just before the cancellation
        raise
    if isinstance(answer, StorageError):
        raise answer
    return answer
