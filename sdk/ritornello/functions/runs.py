"""Runs of functions: wait for them, cancel, read and repair them.

Apps with and without an event loop use the same coroutines. When a durable function calls them, the
calls become steps of its run.
"""

import logging
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager, suppress
from functools import partial, wraps
from math import inf
from typing import Any, Generic, ParamSpec, TypeVar

import msgspec

from ritornello import limits
from ritornello.client import Client
from ritornello.errors import (
    DeadlineExceeded,
    LeaseLost,
    RevisionMismatch,
    RunParked,
    SessionNotFound,
    WrongPhase,
)
from ritornello.fields import Seconds
from ritornello.functions.activation import WAIT_S, Activation
from ritornello.functions.arguments import arguments_of
from ritornello.functions.asking import current
from ritornello.functions.definition import Definition
from ritornello.functions.encoding import decode
from ritornello.functions.interruptions import CANCEL
from ritornello.functions.kept import forget_steps, read_steps, theme_of_steps
from ritornello.functions.large import reference_in
from ritornello.functions.rehearsal import Rehearsal
from ritornello.functions.repairs import Repair, forgetting, repair, rewinding
from ritornello.functions.timeline import RunView, StepView, status_of
from ritornello.lines import one_line
from ritornello.models import SessionView
from ritornello.times import seconds_of

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_LATE_S = 1.0  # added to the timeout of a request, so that its answer can arrive

_log = logging.getLogger("ritornello.functions")


def awaited(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorator: if a function does not `await` this method, its run is parked."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        branch = current.get()
        if branch is None:
            return method(*args, **kwargs)
        whose = getattr(args[0], "__name__", "run")
        return branch.activation.awaitable(method(*args, **kwargs), f"{whose}.{method.__name__}")

    return call


class RunBase:
    """The base of runs, with and without an event loop."""

    def __init__(self, app: Any, definition: Definition, id: str, key: str | None) -> None:  # noqa: ANN401 - of either front
        """Not for users: `Function.start` makes it."""
        self._app = app
        self._definition = definition
        self.id = id
        self.key = key

    def __eq__(self, other: object) -> bool:
        # Ids repeat between clusters.
        return (
            isinstance(other, RunBase)
            and self.id == other.id
            and (self._app is other.app or self._app.addresses == other.app.addresses)
        )

    def __hash__(self) -> int:
        return hash(self.id)

    def __repr__(self) -> str:
        return f"<run {one_line(self.key or self.id)} of {self._definition.name}>"

    @property
    def app(self) -> Any:  # noqa: ANN401 - of either front
        """The app, which names the run's cluster. Not for users."""
        return self._app

    @property
    def _gone(self) -> str:
        return f"{self!r} {self._definition.missing}"

    async def _ended(self, timeout: Seconds | None, waiter: Activation | None) -> Any:  # noqa: ANN401
        """Wait for the result."""
        client = await self._app.opened()
        end_s = inf if timeout is None else time.monotonic() + seconds_of(timeout, "timeout")
        # The first wait is short, so that a missing worker is reported early.
        most_s = WAIT_S if waiter is None else waiter.wait_s
        while True:
            wait_s = min(max(end_s - time.monotonic(), 0.0), most_s)
            most_s = limits.WAIT_MAX_S if waiter is None else waiter.wait_s
            timeout_s = None if timeout is None else wait_s + _LATE_S
            with if_missing(self._gone):
                view = await Client.get(client, self.id, wait=wait_s, timeout=timeout_s)
            if self._is_over(view):
                return await self._result_in(view)
            if time.monotonic() >= end_s:
                raise DeadlineExceeded(
                    f"{self!r} did not end within {_said(timeout)}: {status_of(view).summary}"
                )
            if waiter is not None:
                await waiter.give_way(is_blocked=view.phase == "ready" and timeout is None)
            if view.phase == "ready" and not self._definition.has_warned:
                self._definition.has_warned = True
                _log.warning("%s still waits for a worker: is `ritornello run` running?", self)

    async def _ended_by(self, rehearsal: Rehearsal, timeout: Seconds | None) -> Any:  # noqa: ANN401
        """Advance the clock of a test until the run has ended, or until the timeout."""
        now_ms = rehearsal.now_ms
        end_ms: int | None = None
        if timeout is not None:
            end_ms = now_ms + round(1000 * seconds_of(timeout, "timeout", now_ms / 1000))

        async def find() -> SessionView | None:
            view = await self._read()
            return view if self._is_over(view) else None

        found = await advance_until(rehearsal, find, end_ms)
        if found is None:
            why = "and no other run is due" if timeout is None else f"within {_said(timeout)}"
            raise DeadlineExceeded(f"{self!r} did not end {why}")
        return await self._result_in(found)

    async def _result_in(self, view: SessionView) -> Any:  # noqa: ANN401 - any JSON
        reference = reference_in(view.data)
        data = view.data if reference is None else await self._definition.large.get(reference)
        return msgspec.json.decode(data)

    def _is_over(self, view: SessionView) -> bool:
        """Whether the run has a result. Raises `RunParked`."""
        if view.phase == "parked":
            raise RunParked(f"{self!r} is parked: {view.history[-1].reason}")
        return view.phase == "done"

    async def _read(self) -> SessionView:
        client = await self._app.opened()
        with if_missing(self._gone):
            return await Client.get(client, self.id)

    async def _repair(
        self, name: str, which: int, plan: Callable[[SessionView], Repair | None]
    ) -> None:
        async def work() -> None:
            client = await self._app.opened()
            with if_missing(self._gone):
                await repair(client, self.id, plan)

        await as_step(self._app, f"{self._definition.name}.{name}", work, (self.id, which))


class Run(RunBase, Generic[R]):
    """A run of a function, with its `id` and `key`."""

    @awaited
    async def result(self, timeout: Seconds | None = None) -> R:
        """Wait for the return value of the function. Raises `DeadlineExceeded` after `timeout`.

        Raises `RunParked` if the run is parked, and `SessionNotFound` if it was cancelled or its
        result has expired.
        """
        name = self._definition.name
        branch, rehearsal = current.get(), self._definition.rehearsal
        if branch is None and rehearsal is not None:
            found = await self._ended_by(rehearsal, timeout)
        else:
            found = await as_wait(
                [self._app], f"{name}.result", [self.id], partial(self._ended, timeout), (self.id,)
            )
        kind = self._definition.result_type
        result: R = decode(msgspec.Raw(msgspec.json.encode(found)), kind, f"the result of {name}")
        return result

    async def follow(self) -> AsyncIterator[Any]:
        """Yield what the run passes to `App.emit`, until it returns, or is parked or cancelled.

        Each chunk is a plain JSON value. The output begins with the node's oldest chunk. Where
        chunks are missing, you get a `Missed` instead. In a durable function, use this in a step.
        """
        if current.get() is not None:
            raise RuntimeError("output differs each time, so a function must follow it in a step")
        with if_missing(self._gone):
            async for chunk in Client.follow(await self._app.opened(), self.id):
                yield chunk

    @awaited
    async def cancel(self, *, force: bool = False) -> None:
        """Cancel the run, and stop it on its worker. If the run has returned, delete its result.

        A function with `undo=True` is only asked to stop: it finishes its current step, and then
        gets `Cancelled`. Use `result` to wait for the end. If the run has returned, `WrongPhase` is
        raised, and the result is kept. With `force`, the run ends at once, and undoes nothing.
        """

        async def cancel() -> None:
            with if_missing(self._gone):
                client = await self._app.opened()
                if self._definition.can_undo and not force:
                    await ask_to_cancel(client, self.id)
                    return
                await remove(client, self.id)
            if self._definition.keeps_steps:
                await forget_steps(client, theme_of_steps(self._definition.name), self.id)

        await as_step(self._app, f"{self._definition.name}.cancel", cancel, (self.id,))

    @awaited
    async def status(self) -> RunView:
        """Read the state of the run: its phase, what it waits for, and its last error."""

        async def read() -> RunView:
            return status_of(await self._read())

        return await as_step(self._app, f"{self._definition.name}.status", read, (self.id,))

    @awaited
    async def steps(self) -> list[StepView]:
        """Read the timeline of the run: its steps, sleeps and messages, in order.

        The timeline is empty after the run has returned, unless the function has `keep_steps`.
        """

        async def read() -> list[StepView]:
            return await read_steps(await self._app.opened(), await self._read())

        return await as_step(self._app, f"{self._definition.name}.steps", read, (self.id,))

    @awaited
    async def rewind(self, to: int) -> None:
        """Forget everything after entry `to` of the timeline, and continue from there at once.

        With `to=0`, the run starts from the top. If a worker has the run, the worker is told to
        stop. A parked run is unparked.

        The steps after `to` are done again, with the same `step_key`. Messages that were received
        after `to` are received again. Runs that the function has started, and messages that it has
        sent, are not started or sent again, as long as the cluster remembers them.

        Raises ValueError if there is no such entry, and `WrongPhase` if the run has returned.
        """
        await self._repair("rewind", to, lambda view: rewinding(view, to))

    @awaited
    async def forget(self, message: int, *, unpark: bool = False) -> None:
        """Drop a wrong message by its number, so that the run does not receive it.

        If the run has already received the message, the run is rewound to the point before the
        message, and waits for a new one. A parked run stays parked, unless you pass `unpark=True`.

        `status` lists the messages that the run has not received yet, and `steps` the others.
        Raises ValueError if there is no such message, and `WrongPhase` if the run has returned.
        """
        await self._repair(
            "forget", message, lambda view: forgetting(view, message, unparks=unpark)
        )


async def remove(client: Client, id: str) -> None:
    """Remove a run, even if a worker has it."""
    while True:
        try:
            return await Client.remove(client, id)
        except WrongPhase as error:
            if error.phase != "active":
                raise
        try:
            epoch = (await Client.get(client, id)).epoch
            return await Client.remove(client, id, epoch=epoch)
        except LeaseLost:
            pass  # another worker has just taken the run: try again


async def ask_to_cancel(client: Client, id: str) -> None:
    """Ask a run to undo its steps. Raises `WrongPhase` if the run has returned."""
    try:
        await Client.send(client, id, CANCEL)
    except WrongPhase as error:
        error.detail = "the run has returned already, so it cannot undo its steps"
        raise
    # The message wakes only sleeping and waiting runs. Make a failed or postponed run due, too.
    with suppress(RevisionMismatch, SessionNotFound, WrongPhase):  # a worker has taken it
        view = await Client.get(client, id)
        if view.phase == "parked":
            await Client.unpark(client, id, if_revision=view.revision)
        elif view.phase == "stored":
            await Client.store(client, id, if_revision=view.revision)


@contextmanager
def if_missing(why: str) -> Iterator[None]:
    """Replace the text of a `SessionNotFound`."""
    try:
        yield
    except SessionNotFound as error:
        error.detail = why
        raise


def _said(time: Seconds | None) -> str:
    return f"{time:g} s" if isinstance(time, int | float) else str(time)


async def advance_until(
    rehearsal: Rehearsal, find: Callable[[], Awaitable[T | None]], end_ms: int | None
) -> T | None:
    """Advance the clock of a test until `find` returns a value, and return that value.

    Returns None if `find` has no value, and no other run is due until `end_ms`.
    """
    await rehearsal.settle()
    goes_on = True
    while (found := await find()) is None and goes_on:
        goes_on = await rehearsal.go_on(end_ms)
    return found


async def as_step(
    app: Any,  # noqa: ANN401 - of either front
    name: str,
    call: Callable[[], Awaitable[T]],
    args: tuple[Any, ...] = (),
) -> T:
    """Await a call. In a durable function, it becomes a step with these arguments.

    `app` names the cluster that the call uses. It is None if there are several.
    """
    branch = current.get()
    if branch is None:
        return await call()
    activation = branch.activation
    cluster = None if app is None else activation.cluster_of(app)
    checksums = arguments_of(args, {}, activation.known)
    asked = activation.ask(branch, name, checksums, cluster=cluster)
    found: T = await activation.step(branch, asked, call)
    return found


async def as_step_once(
    app: Any,  # noqa: ANN401 - of either front
    name: str,
    call: Callable[[str | None], Awaitable[T]],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any] | None = None,
) -> T:
    """Like `as_step`, for a call that must not take effect twice.

    `call` gets an idempotency key, or None outside of a durable function.
    """
    branch = current.get()
    if branch is None:
        return await call(None)
    activation = branch.activation
    checksums = arguments_of(args, kwargs or {}, activation.known)
    asked = activation.ask(branch, name, checksums, cluster=activation.cluster_of(app))

    async def once() -> T:
        return await call(asked.key)

    found: T = await activation.step(branch, asked, once)
    return found


async def as_wait(
    apps: Sequence[Any],
    name: str,
    runs: list[str],
    call: Callable[[Activation | None], Awaitable[T]],
    args: tuple[Any, ...] = (),
) -> T:
    """Wait for one of several runs of these apps. In a durable function, this becomes a step."""
    branch = current.get()
    if branch is None:
        return await call(None)
    activation = branch.activation

    async def wait() -> T:
        is_elsewhere = any(map(activation.cluster_of, apps))
        with activation.awaiting([] if is_elsewhere else runs):
            return await call(activation)

    return await as_step(apps[0] if len(apps) == 1 else None, name, wait, args)
