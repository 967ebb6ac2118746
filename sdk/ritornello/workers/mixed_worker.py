"""A worker with handlers of both styles: `async def` on its event loop, and `def` in threads.

Both kinds share one connection and one limit for the sessions at a time. Sessions for threads do
not pass the event loop, so a blocked loop does not delay them.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from time import monotonic

from ritornello.errors import RitornelloError
from ritornello.models import SessionView
from ritornello.sessions.client import Client as LoopClient
from ritornello.sessions.session_base import HeldSession
from ritornello.sessions.sync_client import Client
from ritornello.transport.consumer import OnSession
from ritornello.transport.core import Intake
from ritornello.transport.requests import Held
from ritornello.transport.thread import run_in_thread
from ritornello.workers.async_worker import Worker as LoopWorker
from ritornello.workers.base import WorkerOptions
from ritornello.workers.sync_worker import Worker


class MixedWorker(LoopWorker):
    """An asyncio worker that passes the sessions of some themes to its `threads`."""

    def __init__(
        self, client: LoopClient, *, concurrency: int | None, options: WorkerOptions | None
    ) -> None:
        """Call this in the event loop."""
        super().__init__(client, concurrency=concurrency, options=options)
        self.threads = _Threads(self, Client._beside(client), self._options)
        self._loop = asyncio.get_running_loop()
        self._serving: asyncio.Task[None]

    def stop(self) -> None:
        """Stop accepting sessions, and exit when the current ones are done. Thread-safe."""
        self._is_stopping = True
        self.threads._is_stopping = True
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(super().stop)

    @property
    def _in_slots(self) -> list[Held]:
        return [*super()._in_slots, *self.threads._in_slots]

    @property
    def _themes(self) -> list[int]:
        return [*super()._themes, *self.threads._themes]

    def _join_app(self, worker_id: str, run_themes: Collection[int]) -> None:
        super()._join_app(worker_id, run_themes)
        self.threads._join_app(worker_id, run_themes)

    def _skip_grace(self) -> None:
        super()._skip_grace()
        self.threads._skip_grace()

    def _prepare(self, slots: int) -> None:
        self.threads.grow(slots)

    def _open(self, on_session: OnSession, on_refused: Callable[[RitornelloError], None]) -> Intake:
        intake = self.threads.begin(partial(super()._open, on_refused=on_refused), on_session)
        self._serving = self._loop.create_task(run_in_thread(self.threads.serve))
        return intake

    async def _finish(self) -> None:
        begun_s = monotonic()
        self.threads.finish()
        try:
            await super()._finish()
            await self._serving
        finally:
            self._serving.cancel()
            self.threads.end(begun_s)


class _Threads(Worker):
    """The threads of a `MixedWorker`. They have no connection of their own."""

    def __init__(self, owner: MixedWorker, client: Client, options: WorkerOptions) -> None:
        super().__init__(client, options=options)
        self._owner = owner
        self._lanes = owner._lanes
        self._hung = owner._hung
        self._count_lock = owner._count_lock

    def begin(self, connect: Callable[[OnSession], Intake], others: OnSession) -> Intake:
        """Connect the worker. Sessions of other themes go to `others`."""
        if self._by_theme:
            self._start()

        def on_session(held: Held, view: SessionView) -> None:
            (self._queue_session if view.theme in self._by_theme else others)(held, view)

        self._intake = connect(on_session)
        return self._intake

    def grow(self, slots: int) -> None:
        """Have a thread for each of the worker's slots."""
        if self._by_theme:
            self._prepare(slots)
            self._slots = slots

    def serve(self) -> None:
        """Watch the threads until `finish`, and then wait for them."""
        self._watch()
        if self._intake is not None:
            self._close_queue(self._intake)
        self._finish()

    def finish(self) -> None:
        super().stop()

    def end(self, begun_s: float) -> None:
        """Return the sessions of handlers that still run. Raises a handler's `SystemExit`."""
        self._give_back(begun_s)
        if self._fatal is not None:
            raise self._fatal

    def stop(self) -> None:
        self._owner.stop()

    def _count_outcome(self, session: HeldSession, failure: str | None) -> None:
        self._owner._count_outcome(session, failure)  # over both kinds of handlers

    def _give_up(self, error: RitornelloError) -> None:
        self._owner._give_up(error)
