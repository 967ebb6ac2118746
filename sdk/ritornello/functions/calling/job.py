"""Jobs of handlers and functions: wait for their results, values and output.

Apps with and without an event loop use the same coroutines. When a durable function calls them, the
calls become steps of its run.
"""

import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial, wraps
from math import inf
from typing import Any, Generic, Literal, ParamSpec, TypeVar, cast

import msgspec
from msgspec import Raw

from ritornello import limits
from ritornello.common.times import seconds_of
from ritornello.common.unawaited import note_call
from ritornello.errors import (
    DeadlineExceeded,
    RunNotFound,
    RunParked,
    SessionNotFound,
    WrongPhase,
)
from ritornello.fields import Seconds
from ritornello.functions.backend.access import Access
from ritornello.functions.backend.other_runs import linked_of
from ritornello.functions.backend.testing import VirtualTimeTest
from ritornello.functions.calling.stray_starts import check_write
from ritornello.functions.core.waits import Wait
from ritornello.functions.execution.awaited import One
from ritornello.functions.execution.context import Task, current, refuse
from ritornello.functions.execution.current import step_key
from ritornello.functions.execution.left_waits import mark_handled
from ritornello.functions.execution.operations import (
    await_runs,
    do,
    length_ms,
    step_of,
)
from ritornello.functions.job_definition import JobDefinition
from ritornello.functions.log import log
from ritornello.functions.values.arguments import arguments_of
from ritornello.models import Created, SessionView
from ritornello.runs.lines import one_line
from ritornello.runs.status import WAITS_FOR_GROUP, why_held_back
from ritornello.sessions.bulk import last_reason
from ritornello.sessions.calls import session_of
from ritornello.transport.frames import Linked, Message
from ritornello.values.encoding import decode
from ritornello.values.writers import Handle, write

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

WAIT_S = 5.0  # timeout of the first request that waits for a job, to report a missing worker early
_NAME_CHARS = 100  # the cluster's limit
LATE_S = 1.0  # added to the timeout of a request, so that its answer can arrive
_WAITS_FOR_GROUP_TEXT = "%s waits for its group: `ritornello %s list --group %s` shows the other %s"
# Journals hold JSON. So a result that is not JSON is wrapped in an object with this start.
_BYTES = b'{"$bytes":'


class CallerBase:
    """The base class of handlers, functions and their jobs."""

    def __init__(self, access: Access, definition: JobDefinition) -> None:
        self._access = access  # async or blocking, like this object
        self._definition = definition

    def _is_of_app(self, task: Task) -> bool:
        """Whether the task's function is of the same app, in either style."""
        return task.activation.definition.access.backend is self._access.backend

    def _require_await(
        self, task: Task, call: Coroutine[Any, Any, T], name: str
    ) -> Coroutine[Any, Any, T]:
        """Park the run unless it awaits the call. In a `def`, only calls to its own app count."""
        is_checked = task.activation.definition.is_async or self._is_of_app(task)
        return task.activation.awaitable(call, name) if is_checked else call


def must_await(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorator: without `await`, a function's run is parked, and a handler's attempt fails."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        task = current.get()
        owner = cast("CallerBase", args[0])
        name = f"{getattr(owner, '__name__', owner._definition.noun)}.{method.__name__}"
        if task is None:
            return note_call(method(*args, **kwargs), name)
        return owner._require_await(task, method(*args, **kwargs), name)

    return call


def _is_changed_by_decoding(data: bytes) -> bool:
    """Whether JSON is a number, bool or null in a spelling that no `return` stores, as `1.10`."""
    if data.lstrip().startswith((b"{", b"[", b'"')):
        return False
    return write(msgspec.json.decode(data)) != data


class JobBase(CallerBase, Handle):
    """The base of jobs, with and without an event loop."""

    epoch = 0
    _stays_parked = (
        "A job stays parked, even if its code changes. After a fix, continue it with "
        "`job.unpark()` or `ritornello sessions unpark`"
    )

    def __init__(
        self,
        access: Access,
        definition: JobDefinition,
        id: str,
        key: str | None,
        *,
        created: bool = False,
        revision: int = 0,
    ) -> None:
        """`TypedHandler.new` and `Function.start` make it."""
        super().__init__(access, definition)
        self.id = id
        self.key = key
        self.created = created
        self.revision = revision

    def __eq__(self, other: object) -> bool:
        # Ids repeat between clusters.
        return (
            isinstance(other, JobBase)
            and self.id == other.id
            and self._access.backend.addresses == other._access.backend.addresses
        )

    def __hash__(self) -> int:
        return hash(self.id)

    def __repr__(self) -> str:
        definition = self._definition
        return f"<{definition.noun} {one_line(self.key or self.id)} of {definition.name}>"

    def _as_data(self) -> Created | None:
        return Created(id=self.id, epoch=self.epoch, revision=self.revision, created=self.created)

    @property
    def _why_gone(self) -> str:
        definition = self._definition
        return f"{self!r} {definition.missing_with_key if self.key else definition.missing}"

    async def _wait(self, timeout: Seconds | None, value: str = "") -> Linked | SessionView:
        """Wait until the job has ended or has the value. After the timeout, returns its view."""
        client = self._access.client
        test_environment = self._access.backend.test_clock
        fields = {"op": "get", "id": self.id} | ({"value": value} if value else {})
        if test_environment is not None:
            return await self._wait_in_test(test_environment, partial(client._ask, fields), timeout)

        end_s = inf if timeout is None else time.monotonic() + seconds_of(timeout, "timeout")
        wait_max_s = WAIT_S
        while True:
            wait_s = min(max(end_s - time.monotonic(), 0.0), wait_max_s)
            wait_max_s = limits.WAIT_MAX_S
            with if_missing(self._why_gone):
                timeout_s = None if timeout is None else max(end_s - time.monotonic(), 0) + LATE_S
                view = session_of(await client._ask(fields, wait_s, timeout_s))

            state = linked_of(self.id, view)
            if state.phase != "open":
                return state
            if time.monotonic() >= end_s:
                return view

            # The job is due, but no worker has taken it. Say why, once for each theme.
            if view.phase == "ready" and not self._definition.has_warned:
                self._definition.has_warned = True
                self._log_why_waiting(view)

    def _log_why_waiting(self, view: SessionView) -> None:
        is_run = self._definition.noun == "run"
        if view.held_back == "group":
            listed = "runs" if is_run else "sessions"
            group = one_line(view.group)
            log.warning(
                _WAITS_FOR_GROUP_TEXT, self, listed, group, listed, extra={"code": "run_waiting"}
            )
        elif view.held_back:
            why = why_held_back(view.held_back, "function" if is_run else "theme")
            log.warning("%s waits: %s", self, why, extra={"code": "run_waiting"})
        else:
            log.warning(
                "%s still waits for a worker: is `ritornello run` running?",
                self,
                extra={"code": "no_workers"},
            )

    async def _was_cancelled(self) -> bool:
        """Whether a job that is gone is known to have been cancelled."""
        return False

    async def _wait_in_test(
        self,
        test_environment: VirtualTimeTest,
        ask: Callable[[], Awaitable[Message]],
        timeout: Seconds | None,
    ) -> Linked | SessionView:
        """Like `_wait`, but advances the clock of a test."""
        now_ms = test_environment._now_ms
        end_ms: int | None = None
        if timeout is not None:
            end_ms = now_ms + round(1000 * seconds_of(timeout, "timeout", now_ms / 1000))

        async def find() -> Linked | None:
            with if_missing(self._why_gone):
                state = linked_of(self.id, session_of(await ask()))
            return None if state.phase == "open" else state

        state = await advance_until(test_environment, find, end_ms)
        if state is None and timeout is None:
            raise DeadlineExceeded(
                f"{self!r} did not end and no other {self._definition.noun} is due"
            )
        return state or await self._read()

    async def _read_result(self, timeout: Seconds | None = None) -> Raw:
        """Wait for the result's JSON, outside of a function."""
        try:
            state = await self._wait(timeout)
        except RunNotFound as error:
            if await self._was_cancelled():
                raise RunNotFound({**error.fields, "detail": f"{self!r} was cancelled"}) from None
            raise
        if isinstance(state, Linked):
            try:
                return cast("Raw", await self._read_in(state))
            except RunParked as error:
                error.add_note(
                    self._stays_parked
                )  # programs expect the text to end with the reason
                raise

        summary = self._summary_of(state)
        if state.held_back == "group":
            summary = WAITS_FOR_GROUP
        raise DeadlineExceeded(f"{self!r} did not end within {_time_text(timeout)}: {summary}")

    def _summary_of(self, view: SessionView) -> str:
        reason = last_reason(view)
        return f"it is {view.phase}" + (f" (last reason: {one_line(reason)})" if reason else "")

    def _parked_error(self, view: SessionView) -> RunParked:
        reason = view.history[-1].reason if view.history else ""
        error = RunParked(f"{self!r} is parked: {reason}")
        error.error_text = reason
        return error

    async def _read_in(self, state: Linked, *, is_value: bool = False) -> Any:  # noqa: ANN401 - any JSON
        """Return a job's value, or its result as `Raw` JSON. Or else raise its error."""
        if state.phase == "removed":
            raise run_not_found(self._why_gone)
        if state.phase == "parked":
            raise self._parked_error(await self._read())
        if is_value and state.phase != "published":
            return None

        if is_value:
            return msgspec.json.decode(await self._json_in(state.data, "value"))
        return msgspec.json.decode(await self._json_in(state.data, "result"), type=Raw)

    async def _json_in(self, data: bytes, kind: Literal["result", "value"]) -> bytes:
        """The JSON of a stored result or value. `Finish` takes any bytes."""
        if not data:
            return b"null"
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            msgspec.json.decode(data.decode(), type=Raw)
            if kind == "value":
                return data
            is_text = self._definition.result_type is Any and _is_changed_by_decoding(data)
            if not is_text and not data.startswith(_BYTES):
                return data
        return write({"$bytes": data})

    def _convert_result(self, result: Raw) -> Any:  # noqa: ANN401 - any result
        """Convert a result to the annotated type."""
        what = f"the result of {self._definition.name}"
        if not bytes(result).startswith(_BYTES):
            return decode(result, self._definition.result_type, what)

        data = msgspec.json.decode(result, type=dict[str, bytes])["$bytes"]
        try:
            data.decode()
        except UnicodeDecodeError:  # so it was not given as text
            return data
        raise TypeError(
            f"{what} is data from Finish, which may be text or bytes. Let the handler return the "
            "value itself, or add its type to the return annotation. Or read client.get(id).data"
        )

    async def _read(self) -> SessionView:
        with if_missing(self._why_gone):
            return await self._access.client.get(self.id)

    async def _change(
        self, name: str, work: Callable[[], Awaitable[object]], *args: object
    ) -> None:
        """Change the job. In a function, this is a step."""
        task = current.get()
        if task is None:
            check_write(self._access.backend)
            await work()
            return

        task.activation.children.ended.pop(self, None)
        step = step_for(
            task, self._access, f"{self._definition.name}.{name}", work, (self.id, *args)
        )
        await do(step)

    async def _steer(
        self, name: str, change: Callable[[], Awaitable[object]], *args: object
    ) -> None:
        """Like `_change`. In a function, it is no error if it comes too late: retries would too."""
        harmless = () if current.get() is None else (SessionNotFound, WrongPhase)
        if name == "cancel":  # a cleanup that stops a late child need not wait for it
            mark_handled(sys.exception())

        async def work() -> None:
            with suppress(*harmless), if_missing(self._why_gone):
                await change()

        await self._change(name, work, *args)


class Job(JobBase, Generic[R]):
    """A session of a handler, or a run of a function, with its `id` and `key`.

    `created` is True if the call that returned this object has created the job. Outside of a
    function, `new` also sets `epoch` and `revision`, as in `Created`.
    """

    @must_await
    async def result(self, timeout: Seconds | None = None) -> R:
        """Wait for the return value. Raises `DeadlineExceeded` after `timeout`.

        Raises `RunParked` if the job is parked, and `RunNotFound` if it was cancelled or its result
        is not kept. A function can catch these errors. It needs no worker while it waits.

        Text or bytes from `Finish` need the handler's return annotation. Otherwise they are read as
        JSON. Other text raises TypeError, and so does a number that would change, such as `1.10`.
        """
        task = current.get()
        if task is not None:
            args = arguments_of((self.id,), {}, task.activation.known)
            awaited = One(task.activation.children, self, until_ms_of(task, timeout))
            result = await await_runs(task, f"{self._definition.name}.result", args, awaited, Raw)
        else:
            result = await self._read_result(timeout)
        typed: R = self._convert_result(result)
        return typed

    @must_await
    async def value(self, name: str, timeout: Seconds | None = None) -> Any:  # noqa: ANN401 - any JSON
        """Wait until the job has published a value with `App.publish`, and return its newest one.

        Returns None after the `timeout`, and if the job has returned without this value. With
        `timeout=0`, the call does not wait. Otherwise, it raises the same errors as `result`.
        """
        check_value_name(name)
        task = current.get()
        if task is None:
            state = await self._wait(timeout, name)
            return await self._read_in(state, is_value=True) if isinstance(state, Linked) else None

        args = arguments_of((self.id, name), {}, task.activation.known)
        awaited = One(task.activation.children, self, until_ms_of(task, timeout), name)
        return await await_runs(task, f"{self._definition.name}.value", args, awaited)

    async def follow(self, *, ended: bool = False) -> AsyncIterator[Any]:
        """Yield what the job passes to `App.emit`, until it returns, or is parked or cancelled.

        Each chunk is a plain JSON value. The output begins with the node's oldest chunk. Where
        chunks are missing, you get a `Missed` instead. With `ended`, the last item is an `Ended`.
        In a durable function, use this in a step.
        """
        if current.get() is not None:
            refuse(RuntimeError("output differs each time, so a function must follow it in a step"))
        with if_missing(self._why_gone):
            async for chunk in self._access.client.follow(self.id, ended=ended):
                yield chunk

    @must_await
    async def unpark(self) -> None:
        """Resume a parked job. Raises `WrongPhase` for any other job."""
        is_step = current.get() is not None

        async def unpark() -> None:
            key = step_key() if is_step else None
            with if_missing(self._why_gone):
                await self._access.client.unpark(self.id, idempotency_key=key)

        await self._change("unpark", unpark)

    @must_await
    async def cancel(self, *, force: bool = False) -> None:
        """Cancel the job, as `Client.cancel` does. Use `result` to wait for its end.

        Raises `WrongPhase` if the job has returned, and keeps the result. In a function, it is not
        an error if the job has returned or no longer exists.
        """
        await self._steer("cancel", partial(self._access.client.cancel, self.id, force=force))

    @must_await
    async def bring_forward(self) -> None:
        """Make a delayed or failing job due now. One that is already due keeps its place.

        Raises `WrongPhase` if the job is active, parked or done, except in a function.
        """
        await self._steer("bring_forward", partial(self._access.client.bring_forward, self.id))

    @must_await
    async def set_priority(self, priority: int) -> None:
        """Change the priority. Lower numbers are delivered first, and the due time stays.

        Raises `WrongPhase` if the job has returned, except in a function.
        """
        change = partial(self._access.client.set_priority, self.id, priority)
        await self._steer("set_priority", change, priority)


def run_not_found(why: str) -> RunNotFound:
    return RunNotFound({"code": "run_not_found", "outcome": "not_applied", "detail": why})


@contextmanager
def if_missing(why: str) -> Iterator[None]:
    """Raise `RunNotFound` with this text, instead of `SessionNotFound`."""
    try:
        yield
    except RunNotFound:
        raise
    except SessionNotFound as error:
        raise RunNotFound({**error.fields, "code": "run_not_found", "detail": why}) from None


def _time_text(time: Seconds | None) -> str:
    return f"{time:g} s" if isinstance(time, int | float) else str(time)


async def advance_until(
    test_environment: VirtualTimeTest, find: Callable[[], Awaitable[T | None]], end_ms: int | None
) -> T | None:
    """Advance the clock of a test until `find` returns a value, and return that value.

    Returns None if `find` has no value, and no other run is due until `end_ms`.
    """
    await test_environment._settle()
    goes_on = True
    while True:
        value = await find()
        if value is not None or not goes_on:
            return value
        goes_on = await test_environment._advance_to_next(end_ms)


def check_value_name(name: object) -> None:
    if not isinstance(name, str):
        raise TypeError(f"the name of a value must be text, not {type(name).__name__}")
    if not 0 < len(name) <= _NAME_CHARS:
        raise ValueError(f"the name of a value must have 1 to {_NAME_CHARS} characters")


def until_ms_of(task: Task, timeout: Seconds | None) -> int | None:
    if timeout is None:
        return None
    return task.activation.run_backend.now_ms + length_ms(task, timeout, "timeout")


def step_for(
    task: Task,
    access: Access,
    name: str,
    call: Callable[[], Awaitable[Any]],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any] | None = None,
) -> Wait:
    """Create the step for a call on runs."""
    activation = task.activation
    checksums = arguments_of(args, kwargs or {}, activation.known)
    cluster = activation.children.cluster_of(access)
    if activation.definition.is_async and not access.is_async:
        activation.has_steps = True  # a blocking call cannot wait for the note before a first step
    return step_of(task, name, checksums, call, cluster=cluster)


async def as_step(
    access: Access,
    name: str,
    call: Callable[[], Awaitable[T]],
    args: tuple[Any, ...] = (),
) -> T:
    """Await a call. In a durable function, it becomes a step with these arguments."""
    task = current.get()
    if task is None:
        return await call()
    value: T = await do(step_for(task, access, name, call, args))
    return value
