"""Base classes of apps and their workers, with and without an event loop."""

import os
import ssl
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NoReturn, Protocol, TypeVar
from weakref import WeakSet

from ritornello.client import Client
from ritornello.core.core import Token
from ritornello.core.nodes import node_urls
from ritornello.errors import ClientClosed
from ritornello.fields import Seconds
from ritornello.functions.defaults import defaults_of
from ritornello.functions.definition import Definition, History
from ritornello.functions.execution import operations
from ritornello.functions.execution.activation import current, doing
from ritornello.functions.execution.elsewhere import refuse_elsewhere, watch_threads
from ritornello.functions.execution.threaded import release_threads
from ritornello.functions.hooks import Around, Hooks, check_hooks
from ritornello.functions.schedules.times import Missed, Schedule
from ritornello.functions.steps import IN_THREADS, is_on
from ritornello.functions.values.final import Final
from ritornello.functions.working.limits import log_unserved_runs, send_limits, send_limits_again
from ritornello.functions.working.presence import Presence, Working
from ritornello.functions.world.large import LargeValues
from ritornello.functions.world.output import chunk_of
from ritornello.functions.world.rehearsal import Rehearsal, warn_unless_local
from ritornello.functions.world.stores import Store, stand_in_for, store_at
from ritornello.handlers import WorkerOptions
from ritornello.limits import Options
from ritornello.models import Trace
from ritornello.worker import Worker

if TYPE_CHECKING:
    import ritornello.sync


class Stoppable(Working, Protocol):
    """A worker, with or without an event loop."""

    hears_messages: bool

    def stop(self) -> None: ...


A = TypeVar("A", bound="AppBase")


class AppBase:
    """A program's durable functions, with a client for the cluster.

    The app in the other style is a *view*: a copy of its attributes, with the same lists and dicts.
    """

    is_async: ClassVar[bool]  # Not for users
    _client_kind: ClassVar[Any]

    def __init__(
        self,
        urls: str | Iterable[str] | None = None,
        *,
        token: Token = None,
        tls: ssl.SSLContext | None = None,
        options: Options | None = None,
        large_values: str | os.PathLike[str] | None = None,
        hooks: Iterable[Hooks] = (),
        thread_steps: bool | None = None,
    ) -> None:
        """Takes the same arguments as `Client`. The app connects when it is first used.

        Without `urls`, the app uses the environment variables `RITORNELLO_URL` and
        `RITORNELLO_TOKEN`, or else the server on this machine.

        `large_values` is a folder, or `s3://bucket/prefix`, for arguments, results and messages
        that are too large for the cluster. Without `urls`, the default is the environment variable
        `RITORNELLO_LARGE_VALUES`. Each cluster needs its own.

        `hooks` run around workers, attempts and steps, the first outermost: see `Hooks`.

        With `thread_steps`, `async def` functions do their `def` steps in threads, so that these
        block no other run. This is off by default in `ritornello.App`, and on in `sync.App`.
        """
        if large_values is None and urls is None:
            large_values = os.environ.get("RITORNELLO_LARGE_VALUES") or None
        self._store = None if large_values is None else store_at(large_values)
        self._urls = urls
        self._token = token
        self._tls = tls
        self._options = options
        self._thread_steps = is_on(thread_steps, "thread_steps", default=not self.is_async)
        self._views: dict[bool, Any] = {self.is_async: self}  # by `is_async`; this one first
        self._definitions: dict[int, Definition] = {}  # by theme
        self._workers: WeakSet[WorkerShell[Any]] = WeakSet()  # running ones
        self.hooks: list[Hooks] = []  # not for users
        for one in [hooks] if isinstance(hooks, Hooks) else hooks:
            self.add_hooks(one)
        self._choose_step(self)

    def _choose_step(self, view: "AppBase") -> None:
        if view.is_async and self._thread_steps:
            vars(view)["step"] = IN_THREADS

    def add_hooks(self, hooks: Hooks) -> None:
        """Add hooks inside the earlier hooks of the app. Do this before a worker starts."""
        check_hooks(hooks)
        if hooks not in self.hooks:
            self.hooks.append(hooks)

    @property
    def aio(self) -> "ritornello.App":
        """This app for `async def` code, with the same cluster, functions and hooks.

        Define such functions with `@app.aio.function`, and their steps with `app.aio.step`.
        """
        found: ritornello.App = self.view(is_async=True)
        return found

    @property
    def sync(self) -> "ritornello.sync.App":
        """This app for `def` code, with the same cluster, functions and hooks.

        Define such functions with `@app.sync.function`, and their steps with `app.sync.step`.
        """
        found: ritornello.sync.App = self.view(is_async=False)
        return found

    def view(self, *, is_async: bool) -> Any:  # noqa: ANN401 - of either front
        """This app in a style. Not for users."""
        if is_async not in self._views:
            import ritornello.sync  # noqa: PLC0415 - it imports this module

            kind: type[AppBase] = ritornello.App if is_async else ritornello.sync.App
            view = object.__new__(kind)
            # Without the client, and without methods that a test has replaced.
            own = vars(self).copy()
            vars(view).update({name: one for name, one in own.items() if not hasattr(kind, name)})
            self._choose_step(view)
            self._views.setdefault(is_async, view)
        return self._views[is_async]

    def defines(self, definition: Definition) -> bool:
        """Whether a function belongs to this app, in either style. Not for users."""
        return definition.app in self._views.values()

    def _client_arguments(self) -> dict[str, Any]:
        return {
            "urls": self._urls,
            "token": self._token,
            "tls": self._tls,
            "options": self._options,
        }

    def join(
        self, urls: tuple[str, ...], token: Token, tls: ssl.SSLContext | None
    ) -> tuple[str, ...]:
        """Set the cluster, unless the app names one. Returns the app's URLs. Not for users."""
        if self._urls is None:
            self._set(_urls=urls, _token=self._token or token, _tls=self._tls or tls)
            return node_urls(urls)
        return node_urls(self._urls)

    @contextmanager
    def rehearsed(self, client: object, rehearsal: Rehearsal) -> Iterator[None]:
        """Let a test run the functions with another client and store. Not for users."""
        other = self.view(is_async=not self.is_async)
        # `cached_property` stores the clients in `vars`.
        before = {one: vars(one).get("_client") for one in (self, other)}
        vars(self)["_client"], vars(other)["_client"] = client, other._client_kind.beside(client)  # noqa: SLF001
        store = self._store
        self._use(stand_in_for(store, self.addresses))
        rehearsed = self.definitions
        for one in rehearsed:
            one.rehearsal = rehearsal
        try:
            yield
        finally:
            for view, own in before.items():
                del vars(view)["_client"]
                if own is not None:
                    vars(view)["_client"] = own
            self._use(store)
            for one in (*rehearsed, *self.definitions):  # some functions may be redefined
                one.rehearsal = None

    def _set(self, **attributes: object) -> None:
        """Change attributes in both styles."""
        for view in [*self._views.values()]:
            vars(view).update(attributes)

    def _use(self, store: Store | None) -> None:
        self._set(_store=store)
        for one in self.definitions:
            one.large = one.app.large_of(one)

    def large_of(self, definition: Definition) -> LargeValues:
        """The large values of a function, for callers in this app's style. Not for users."""
        return LargeValues(self._store, definition.name, self._blocking)

    @property
    def addresses(self) -> str:
        """The addresses of the app's cluster. Not for users."""
        found: str = self._client.addresses
        return found

    @property
    def close_s(self) -> float:
        """The time that the app's client has for its last requests. Not for users."""
        return (self._options or Options()).close_s

    def trace(self) -> Trace | None:
        """The trace that a run would get if it started here. Not for users."""
        current_trace = (self._options or Options()).trace
        return None if current_trace is None else current_trace()

    def new_client(self) -> Client:
        """A separate client for the app's cluster. Not for users."""
        return Client(**self._client_arguments())

    @cached_property
    def _client(self) -> Any:  # noqa: ANN401 - of either front
        first = next(iter(self._views.values()))
        if first is self:
            return self._client_kind(**self._client_arguments())
        return self._client_kind.beside(first._client)  # noqa: SLF001 - the same app

    async def opened(self) -> Client:
        """Return the app's client, which connects and closes by itself. Not for users.

        This may be a `ritornello.sync.Client`, whose methods are not coroutines. To get a coroutine
        for either client, call the method of the asyncio class, as in `Client.get(client, ...)`.
        """
        client: Client = self._client
        caller = doing.get() or current.get()
        if caller is not None and caller.activation.world.is_test:
            warn_unless_local(client.addresses)
        return client

    async def _blocking(self, call: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any function
        """Make a call that blocks. An app with an event loop uses a thread."""
        return call()

    def patched(self, name: str) -> bool:
        """Whether to run new code. False for runs that passed this point before the code changed.

            if app.patched("fraud-check"):
                await app.step(check, order)

        Use this method to change a function that has open runs. Within a run, `patched` always
        returns the same value for a name.
        """
        caller = doing.get() or current.get()
        if caller is None:
            refuse_elsewhere()
        return caller is None or caller.activation.order.patched(name)

    def emit(self, chunk: Any) -> None:  # noqa: ANN401 - any value
        """Send live output to everybody who follows the run: see `Run.follow`.

        Call this in a function or in one of its steps. It does not wait. A chunk is any value with
        up to 64 KiB of JSON. Output is not stored, and a step that is done again emits again.
        Outside of a run, nothing is sent.
        """
        found = chunk_of(chunk)
        caller = doing.get() or current.get()
        # Between steps, an earlier activation may have sent it.
        if caller is not None and (caller is doing.get() or caller.activation.order.is_new):
            caller.activation.world.emit(found)

    def restart(self, *args: Any, **kwargs: Any) -> NoReturn:  # noqa: ANN401 - of any function
        """Restart the current run with these arguments. Does not return.

        The run forgets its steps. So a function can run for ever, although the number of steps of a
        run is limited. The run keeps its key, and the messages that it has not received.
        Steps in `finally` blocks are done first.
        """
        task = current.get()
        if task is None:
            raise RuntimeError("only a run can restart: start one with `start`")
        operations.restart(task, task.activation.definition.call_with(args, kwargs))

    def _define(
        self,
        call: Callable[..., Any],
        *,
        name: str | None = None,
        attempts: int = 20,
        keep: Seconds = "1d",
        every: Seconds | None = None,
        cron: str | None = None,
        zone: str | None = None,
        missed: Missed = "once",
        final: Final = (),
        keep_steps: bool = False,
        pause: Seconds | None = None,
        pause_max: Seconds | None = None,
        timeout: Seconds | None = None,
        max_active: int | None = None,
        max_active_per_group: int | None = None,
        max_starts_per_minute: int | None = None,
        undo: bool = False,
        cancel_children: bool = False,
        deadline: Seconds | None = None,
        in_order: bool = False,
        give_way: bool = False,
        history: History = "keep",
    ) -> Definition:
        schedule = None
        if (every, cron, zone, missed) != (None, None, None, "once") or give_way:
            schedule = Schedule(every, cron, zone, missed, give_way=give_way)
        made = Definition(
            call,
            name,
            attempts,
            keep,
            schedule,
            final,
            keep_steps=keep_steps,
            defaults=defaults_of(
                pause,
                pause_max,
                in_order=in_order,
                max_active=max_active,
                max_active_per_group=max_active_per_group,
                max_starts_per_minute=max_starts_per_minute,
            ),
            timeout=timeout,
            undo=undo,
            cancel_children=cancel_children,
            deadline=deadline,
            history=history,
        )
        made.app = self
        made.hooks = self.hooks
        made.large = self.large_of(made)
        before = self._definitions.get(made.theme)
        if before is not None:
            made.replace(before, has_worker=any(one.is_running for one in self._workers))
        self._definitions[made.theme] = made
        if before is not None:
            for worker in self._workers:
                worker.redefine(made, before)
        return made

    def begun(self, worker: "WorkerShell[Any]") -> None:
        """Register a running worker, to tell it when a function is redefined. Not for users."""
        self._workers.add(worker)

    @property
    def definitions(self) -> list[Definition]:
        """The functions of this app. Not for users."""
        return list(self._definitions.values())


class WorkerShell(Generic[A]):
    """Creates the worker only when it runs, so that all functions are defined by then."""

    def __init__(self, app: A, concurrency: int | None, options: WorkerOptions | None) -> None:
        """Not for users: `App.worker` makes it."""
        self._app = app
        self._concurrency = concurrency
        self._options = options
        self._worker: Stoppable | None = None
        self._client: Client
        self._is_stopped = False
        self._presence: Presence | None = None
        self._around: Around | None = None
        self.prepare: Callable[[Any], object] | None = None  # called before `run`. Not for users

    async def _work(self, worker: Worker, *, handle_signals: bool) -> None:
        """Run a worker on the current event loop."""
        try:
            await self._begin(worker, self._app.aio)
            await worker.run(handle_signals=handle_signals)
        finally:
            await self._leave()

    async def _begin(self, worker: Stoppable, app: AppBase) -> None:
        """`app` has the style of the caller."""
        self._worker = worker
        watch_threads()
        self._around = Around(self._app.hooks, lambda one: one.worker())
        self._around.enter()
        client = self._client = await app.opened()
        definitions = self._app.definitions
        presence = self._presence = Presence(client.core, worker, definitions)
        self._app.begun(self)
        worker.hears_messages = True
        log_unserved_runs(client, definitions)
        await send_limits(client, definitions, lambda: self._is_stopped)
        is_done = False
        while not is_done and not self._is_stopped:
            is_done = await client.front.wait(presence.renew())
            if not any(one.newest.schedule for one in definitions):
                break  # its runs need no declaration
        # In a test, only the test's clock counts.
        presence.keep(is_due=not is_done, has_timer=not any(one.rehearsal for one in definitions))
        if self.prepare is not None:
            self.prepare(worker)
        if self._is_stopped:
            worker.stop()

    async def _leave(self) -> None:
        presence, self._presence = self._presence, None
        try:
            if presence is not None:
                with suppress(ClientClosed):
                    await self._client.front.wait(presence.leave())
        finally:
            release_threads()
            if self._around is not None:
                self._around.leave(None)

    @property
    def is_running(self) -> bool:
        """Whether the worker takes runs. Not for users."""
        return self._presence is not None and not self._is_stopped

    def renew(self) -> "Future[bool] | None":
        """Renew the worker's record now, if it runs. Not for users."""
        return None if self._presence is None else self._presence.renew()

    def redefine(self, definition: Definition, before: Definition) -> None:
        """Tell the cluster about a function that was defined again. Not for users."""
        presence = self._presence
        if presence is not None and not self._is_stopped:
            presence.redefine(definition)
            if definition.schedule is not None or definition.defaults != before.defaults:
                send_limits_again(self._client, definition, lambda: self._is_stopped)

    def stop(self) -> None:
        """Stop taking runs, and end when the current ones return, fail or sleep."""
        self._is_stopped = True
        if self._worker is not None:
            self._worker.stop()
