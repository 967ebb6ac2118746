"""Reads journals, without keeping the event loop from other work."""

import asyncio
from collections.abc import Sequence

from ritornello_api.schemas.responses import SessionView
from ritornello_runs.records import call_of
from ritornello_runs.status import OpenRun
from ritornello_runs.timeline import Timeline

_LONG_CHUNKS = 200
_LONG_MAX = 4
_TURN_BYTES = 128 << 10  # about a millisecond of work
_ITEM_BYTES = 256  # the work for an item, apart from its data


class Pacer:
    """Lets the event loop do other work during a long read."""

    def __init__(self, pause_s: float = 0) -> None:
        self._pause_s = pause_s
        self.spent_bytes = 0
        self._until_bytes = _TURN_BYTES

    async def spend(self, size_bytes: int = 0) -> None:
        """Count the work for one item of this size."""
        self.spent_bytes += size_bytes + _ITEM_BYTES
        if self.spent_bytes > self._until_bytes:
            self._until_bytes = self.spent_bytes + _TURN_BYTES
            await asyncio.sleep(self._pause_s)


# A cache of the last long journals, so that each page of their steps need not read them again.
_long: list[tuple[list[bytes], Timeline]] = []


async def read(chunks: Sequence[bytes], pacer: Pacer, *, is_cached: bool = True) -> Timeline | None:
    """Read a journal; None if the chunks are not those of a run."""
    chunks = [*chunks]
    for cached_chunks, timeline in _long:
        if cached_chunks == chunks:
            return timeline

    call = call_of(chunks[0]) if chunks else None
    if call is None:
        return None

    await pacer.spend(len(chunks[0]))
    timeline = Timeline(call)
    for size_bytes in timeline.read(chunks):
        await pacer.spend(size_bytes)

    if is_cached and len(chunks) > _LONG_CHUNKS:
        _long[:] = (chunks, timeline), *_long[: _LONG_MAX - 1]
    return timeline


async def open_run(session: SessionView, pacer: Pacer) -> OpenRun | None:
    """Read a session that is not done; None if it is not a run."""
    timeline = await read(session.chunks or (), pacer)
    await pacer.spend(64 * len(session.messages or ()))
    return None if timeline is None else OpenRun(session, timeline)
