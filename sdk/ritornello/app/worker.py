"""The base of the workers of apps, with and without an event loop."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Generic, TypeVar

from ritornello.app.batch_attempt import batch_handler_for
from ritornello.app.parts import AnyDefinition, AppParts
from ritornello.app.registration.name_collisions import warn_of_namesakes
from ritornello.app.registration.policies import (
    send_limits,
    send_limits_again,
    wait_for_room,
    watch_batches,
)
from ritornello.app.registration.presence import Presence
from ritornello.app.registration.unserved_runs import log_unserved_runs
from ritornello.errors import ClientClosed
from ritornello.functions.backend.access import Access
from ritornello.functions.definition import Definition
from ritornello.functions.event_loop.probe import check_python
from ritornello.functions.event_loop.thread_steps import release_threads
from ritornello.functions.execution.effects import watch_databases, watch_sends
from ritornello.functions.execution.own_thread import watch_threads
from ritornello.functions.hooks import Around
from ritornello.functions.log import log
from ritornello.sessions.client import Client
from ritornello.transport.nodes import folder_of
from ritornello.workers.async_worker import Worker
from ritornello.workers.base import AnyWorker, WorkerOptions
from ritornello.workers.batches.worker import BatchWorker
from ritornello.workers.ctrl_c import CtrlC
from ritornello.workers.lanes import Lane

A = TypeVar("A")

_CANNOT_OPEN = (
    "this worker has no secret, so it hands back the sealed runs of %s: set App(secrets=...) or "
    "RITORNELLO_SECRETS"
)


class WorkerShell(Generic[A]):
    """Creates the worker only when it runs, so that all functions are defined by then."""

    def __init__(
        self, app: A, parts: AppParts, concurrency: int | None, options: WorkerOptions | None
    ) -> None:
        """`App.worker` makes it."""
        self._app = app
        self._parts = parts
        self._concurrency = concurrency
        self._options = options
        self._worker: AnyWorker | None = None
        self._client: Client
        self._is_stopped = False
        self._presence: Presence | None = None
        self._watching: Future[None] | None = None
        self._capacity_wait: Future[None] | None = None  # ends when the cluster can add a theme
        self._around: Around | None = None
        self._ctrl_c: CtrlC | None = None
        self._prepare: Callable[[AnyWorker], object] | None = None  # before `run`

        # The caller's thread does this: SQLAlchemy's hooks must not change during its queries.
        if parts.has_guard:
            watch_databases()
            if parts.test_environment is not None:
                watch_sends()

    async def _work(self, worker: Worker, *, handle_signals: bool) -> None:
        try:
            await self._begin(worker, self._parts.aio)
            await worker.run(handle_signals=handle_signals)
        finally:
            await self._leave()

    async def _begin(self, worker: AnyWorker, access: Access) -> None:
        """Prepare the worker for its first run. `access` is async or blocking, like the caller."""
        self._worker = worker
        if self._parts.served_functions:
            watch_threads()
        self._around = Around(self._parts.hooks, lambda hooks: hooks.worker())
        self._around.enter()
        client = access.client
        self._client = client
        self._add_batch_workers(worker, client)
        worker._lanes += _lanes_of(self._parts)

        # Declare the functions only after this wait: the cluster relies on a declared worker.
        needs = self._parts.needs if self._parts.test_environment is None else ()
        for need in needs:
            await need.wait(client, lambda: self._is_stopped, self._parts.noun)
            if self._is_stopped:
                worker._is_held_back = True
                worker.stop()
                return

        definitions = self._parts.served_functions
        has_folder = folder_of(client._addresses) is not None
        give_up: Callable[..., object] = worker._give_up
        if access.is_async:
            give_up = partial(asyncio.get_running_loop().call_soon_threadsafe, give_up)
        served = self._parts.served
        presence = Presence(client._core, worker, served, give_up, names_files=has_folder)
        self._presence = presence
        self._parts.workers.add(self)
        worker._join_app(presence.id, {definition.theme for definition in definitions})

        if any(definition.is_async for definition in definitions):
            await check_python()
        if sealed := self._parts.without_secret:
            log.error(_CANNOT_OPEN, ", ".join(sealed), extra={"code": "secret_missing"})
        log_unserved_runs(client, self._parts)
        if has_folder:
            await warn_of_namesakes(client, definitions)

        is_declared = False
        while not is_declared and not self._is_stopped:
            is_declared = await client._bridge.wait(presence.renew())
            # The server of a new folder is still starting, and its history needs the declaration.
            if not (has_folder or _needs_declaration(self._parts)):
                break  # the worker can connect while its declaration is repeated
        # A run that ends before its function is declared would have no history.
        worker._is_held_back = not is_declared

        # Only now, because a worker that the cluster refuses must not change a theme's limits.
        await self._send_limits(worker, client)

        # In a test, only the test's clock counts.
        presence.keep(is_due=not is_declared, has_timer=self._parts.test_environment is None)
        if self._parts.test_environment is None:
            self._ctrl_c = CtrlC(client._core, worker)
            self._watching = client._core.run(partial(watch_batches, client, self._parts.served))
        if self._prepare is not None:
            self._prepare(worker)
        if self._is_stopped:
            worker.stop()

    async def _send_limits(self, worker: AnyWorker, client: Client) -> None:
        if without_room := await send_limits(client, self._parts.served, lambda: self._is_stopped):
            worker._held_back_themes = frozenset(work.theme for work in without_room)
            self._capacity_wait = client._core.run(
                partial(wait_for_room, client, without_room, worker)
            )

    def _add_batch_workers(self, worker: AnyWorker, client: Client) -> None:
        for definition in self._parts.served:
            if not isinstance(definition, Definition) and definition.batching is not None:
                handler = batch_handler_for(
                    definition, definition.batching, self._parts, worker._name
                )
                worker._batch_workers.append(BatchWorker(worker, client._core, handler))

    async def _leave(self) -> None:
        presence = self._presence
        self._presence = None
        if self._watching is not None:
            self._watching.cancel()
        if self._capacity_wait is not None:
            self._capacity_wait.cancel()
        if self._ctrl_c is not None:
            self._ctrl_c.end()
        try:
            if presence is not None:
                with suppress(ClientClosed):
                    await self._client._bridge.wait(presence.leave())
        finally:
            release_threads()
            if self._around is not None:
                self._around.leave(None)

    @property
    def _is_running(self) -> bool:
        """Whether the worker takes runs."""
        return self._presence is not None and not self._is_stopped

    def _renew(self) -> Future[bool] | None:
        """Renew the worker's record now, if it runs."""
        return None if self._presence is None else self._presence.renew()

    def _redefine(self, definition: AnyDefinition, before: AnyDefinition) -> None:
        """Tell the cluster about a function or handler that was defined again."""
        presence = self._presence
        if presence is None or self._is_stopped:
            return
        has_schedule = False
        if isinstance(definition, Definition):
            presence.redefine(definition)
            has_schedule = definition.schedule is not None
        if has_schedule or definition.defaults != before.defaults:
            send_limits_again(self._client, definition, lambda: self._is_stopped, self._renew)

    def stop(self) -> None:
        """Stop accepting work, and exit when the current calls return, fail or sleep."""
        self._is_stopped = True
        if self._worker is not None:
            self._worker.stop()


def _needs_declaration(parts: AppParts) -> bool:
    """Whether the worker has a schedule, or a handler, whose theme may belong to a function."""
    return any(
        not isinstance(definition, Definition) or definition.newest.schedule
        for definition in parts.served
    )


def _lanes_of(parts: AppParts) -> list[Lane]:
    """A lane for each handler with `concurrency`, and one for the schedules of handlers."""
    themes_by_handler: dict[tuple[int, int], list[int]] = {}
    for work in parts.served:
        if isinstance(work, Definition) or work.batching is not None:
            continue
        if work.concurrency:
            themes_by_handler.setdefault((work.call_id, work.concurrency), []).append(work.theme)
    lanes = [Lane(themes, concurrency) for (_, concurrency), themes in themes_by_handler.items()]

    # A schedule is a function, and a connection with functions cannot prefetch.
    if schedules := [definition.theme for definition in parts.handler_schedules]:
        lanes.append(Lane(schedules, len(schedules)))
    return lanes
