"""All that a library of tasks, such as Django's, may use of durable functions.

A *queue* is one durable function whose runs execute many different tasks. The library treats its
`Definition` as a handle with a `name`, a `theme` and the time `now_ms`, and does the rest through
this module. An import contract keeps it away from the other modules of this package.
"""

import sys
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from itertools import takewhile
from typing import Any

import msgspec

from ritornello.common.interruptions import found_in
from ritornello.functions.attempts.attempt import attempting
from ritornello.functions.backend.access import Access
from ritornello.functions.backend.cluster import ClusterBackend
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.backend.unsealing import Unsealer
from ritornello.functions.calling.job import as_step
from ritornello.functions.calling.parents import enqueuer
from ritornello.functions.core.ending import last_end
from ritornello.functions.core.interruptions import Later
from ritornello.functions.core.retry_budget import RetryBudget
from ritornello.functions.definition import Definition
from ritornello.functions.execution.context import current, within
from ritornello.functions.execution.current import step_key
from ritornello.functions.execution.leaks import (
    hand_back_before,
    refuse_plain_caller,
    refuse_plain_receiver,
)
from ritornello.functions.needs import hand_back_for
from ritornello.functions.options import attempts_of, delays_of, refuse_renamed, timeout_of
from ritornello.functions.schedules.times import Schedule
from ritornello.functions.values.final import checked, first_error, is_final, mark_final
from ritornello.functions.values.stored_errors import as_own, summary_of, trace_of
from ritornello.functions.views import status_of
from ritornello.limits import PAUSE_MAX_MS, PAUSE_MS
from ritornello.models import SessionView
from ritornello.runs.failures import all_failures
from ritornello.runs.records import Call
from ritornello.sessions.bridge import run
from ritornello.sessions.calls import session_of
from ritornello.sessions.session_base import TOLD_TO_STOP
from ritornello.verdicts import Park

__all__ = [
    "PAUSE_MAX_MS",
    "PAUSE_MS",
    "ActiveRun",
    "Definition",
    "HeldRun",
    "QueueReader",
    "QueuedTask",
    "Schedule",
    "allow_redefinition",
    "as_own",
    "attempts_of",
    "blocking_access",
    "checked",
    "delays_of",
    "enqueue_with",
    "first_error",
    "function_and_key",
    "has_paused",
    "is_in_function",
    "make_queue",
    "mark_final",
    "outside_of_run",
    "refuse_renamed",
    "step_key",
    "summary_of",
    "timeout_of",
]

_DEATHS_MAX = 20


# Defining a queue


class QueuedTask(ABC):
    """The task that one run executes. The library subclasses this, and sets the attributes."""

    package: str  # the top package of the task's code
    attempts: float | None  # None: an error or a timeout fails the task
    final: tuple[type[Exception], ...]
    timeout_s: float | None

    @abstractmethod
    def pause_s(self, failures: int) -> float | None:
        """The pause after this many failures in a row. None if the queue's policy decides."""

    @abstractmethod
    async def on_last_timeout(self, held: HeldRun, reason: str) -> None:
        """Called before the run is given up after a timeout."""

    async def timed_out(self, definition: Definition, run_backend: RunBackend, reason: str) -> None:
        """Called by the definition. It hides the `RunBackend` from the subclass."""
        await self.on_last_timeout(HeldRun(definition, run_backend), reason)


def make_queue(queue: Definition, load: Callable[..., Awaitable[QueuedTask]]) -> None:
    """Give each run of a function the options of its task. `load` gets the run's arguments."""

    async def for_run(*args: object, **kwargs: object) -> Definition:
        task = await load(*args, **kwargs)
        return queue.for_task(task, deaths_max=_DEATHS_MAX)

    queue.for_run = for_run
    # This limit holds before the task's module is imported, because the import may kill workers.
    queue.retry_budget = RetryBudget(same_death=_DEATHS_MAX)


def allow_redefinition(definition: Definition) -> None:
    """Let the same code define this function again, with other options."""
    definition.origin.execution = None


# Enqueuing a task


def is_in_function() -> bool:
    """Whether the caller is the body of a task or durable function, and not one of its steps."""
    return current.get() is not None


def outside_of_run() -> AbstractContextManager[object]:
    """In this block, calls become neither steps nor events of the current run."""
    return within(None)


def blocking_access(queue: Definition) -> Access:
    """The first argument of a `ritornello.sync.Function` that starts runs of the queue."""
    return queue.access.backend.sync


async def enqueue_with(
    queue: Definition,
    store: Callable[[], Awaitable[str]],
    *,
    step_name: str | None,
    step_args: tuple[Any, ...],
    is_async: bool,
) -> str:
    """Call `store`, with the checks that each start has. With a `step_name`, this is a step."""
    refuse_plain_caller(queue)
    if step_name is None:
        refuse_plain_receiver(queue)
        token = enqueuer.set(current.get())
        try:
            return await store()
        finally:
            enqueuer.reset(token)

    async def step() -> str:
        await hand_back_before(queue)
        refuse_plain_receiver(queue)
        return await store()

    return await as_step(queue.access.in_style(is_async=is_async), step_name, step, step_args)


# Running a task


def function_and_key() -> tuple[str, str]:
    """The function and the key of the current attempt's run. Both are empty outside of attempts."""
    function, _, key, _ = attempting.get() or ("", "", None, 0)
    return function, key or ""


class HeldRun:
    """The run of a task, while a worker holds it."""

    def __init__(self, definition: Definition, run_backend: RunBackend) -> None:
        self._definition = definition
        self._run_backend = run_backend
        self.is_async = definition.is_async
        # False if `ritornello check` replays it
        self.is_real = isinstance(run_backend, ClusterBackend)

    @property
    def view(self) -> SessionView:
        """The run as it was when the worker got it."""
        return self._run_backend.view

    @property
    def worker(self) -> str:
        """The name of the worker. Read it before the task's first step."""
        return self._run_backend.worker

    @property
    def now_ms(self) -> int:
        return self._definition.now_ms

    async def read_value(self, name: str) -> bytes | None:
        """Read a value that an earlier attempt has published."""
        definition = self._definition
        with within(None):
            return await _read_value(definition.access, definition.name, self.view.id, name)

    async def publish(self, name: str, data: bytes) -> None:
        """Publish a value. Unlike `App.publish`, this is no step."""
        with within(None):
            await self._run_backend.publish(name, data)

    def trace_of(self, error: BaseException, chars_max: int) -> str:
        """The traceback that may be stored, by the queue's option `errors`."""
        return trace_of(error, self._definition.errors, chars_max)

    def is_last_failure(self, error: Exception) -> bool:
        """Whether no attempt follows this error."""
        is_fatal = found_in(error, Park) is not None or is_final(error, self._definition.final)
        return is_fatal or self._run_backend.failures >= self._definition.attempts

    def continues_attempt(self, counted_attempts: int) -> bool:
        """Whether the run only goes on after a wait, or was given back between two steps."""
        if not counted_attempts:
            return False
        if has_paused(self.view):
            return True

        # If the worker has interrupted the task, a new attempt begins. The higher attempt number
        # tells the task that it may already have had effects.
        history = self.view.history
        shutdowns = takewhile(lambda end: end.cause == "shutdown", reversed(history))
        if any(shutdown.reason == TOLD_TO_STOP for shutdown in shutdowns):
            return False

        ended_attempts = max(all_failures(history), self._run_backend.failures - 1)
        return history[-1].cause == "shutdown" and counted_attempts > ended_attempts


class ActiveRun(HeldRun):
    """The run that executes the calling code. Make one only if `is_in_function`."""

    def __init__(self) -> None:
        caller = current.get()
        assert caller is not None  # noqa: S101 - narrows the type
        self._activation = caller.activation
        super().__init__(self._activation.definition, self._activation.run_backend)
        self.task = self._definition.task

    @property
    def has_records_to_replay(self) -> bool:
        return bool(self._activation.journal.unasked)

    @property
    def is_over(self) -> bool:
        """Whether the activation has ended, whatever the task now returns or raises."""
        return self._activation.scheduler.end is not None or self._run_backend.loss is not None

    @property
    def ignored_error(self) -> Exception | None:
        """The error of a failed step that the task has ignored, if this ended the activation."""
        end = self._activation.scheduler.end
        failed_step = self._activation.scheduler.failure
        has_gone_on = failed_step is not None and end is failed_step.error
        return end if isinstance(end, Exception) and has_gone_on else None

    def is_postponed_by(self, error: BaseException) -> bool:
        """Whether an error is, or contains, the request to try again `Later`, or hands back."""
        return bool(found_in(error, Later) or hand_back_for(error))

    def stay_during_timers(self) -> None:
        """Keep the run on its worker during an `asyncio.sleep` of any length."""
        self._run_backend.pace = self._run_backend.pace._replace(lone_timer_ms=sys.maxsize)

    def limit(self, seconds: float) -> None:
        """Take the run away from this worker after this time."""
        self._run_backend.limit(seconds)

    def seed_for(self, call: bytes, count: int) -> bytes:
        """Bytes that identify a call of this run, and are the same in each attempt.

        `count` tells equal calls apart: it is 1 for the first of them.
        """
        seed = msgspec.json.encode((self.view.id, self.view.created_ms, count)) + call
        seal = self._run_backend.seal
        return seed if seal is None else seal.hashed("task", seed)


# Reading a task


def has_paused(view: SessionView) -> bool:
    """Whether a run has last left its worker to wait, which does not end an attempt."""
    last = last_end(view)
    return last is not None and last.cause == "requested"


class QueueReader:
    """Reads the runs of a queue, and opens their large and sealed values. All methods block."""

    def __init__(self, queue: Definition) -> None:
        self._queue = queue
        self._access = blocking_access(queue)
        self._large = self._access.large_of(queue.name)

    def view(self, key: str) -> SessionView:
        """Read the run with this key. Raises `SessionNotFound`."""
        return run(self._access.client.get((self._queue.theme, key)))

    def result(self, view: SessionView) -> bytes:
        """The result of a run that has returned, as JSON."""
        return run(self._large.plain(view.data, "result"))

    def value(self, view: SessionView, name: str) -> bytes | None:
        """A value that the run has published."""
        return run(_read_value(self._access, self._queue.name, view.id, name))

    def trace_and_reason(self, parked: SessionView) -> tuple[str, str]:
        """The traceback of a parked run's last error, and why the run is parked."""
        view = Unsealer(self._access.backend.secrets, self._queue.name).session(parked)
        return status_of(view).trace, view.history[-1].reason

    def arguments(self, first_chunk: bytes) -> tuple[Any, ...]:
        """The positional arguments of a run."""
        call = msgspec.json.decode(first_chunk, type=Call)
        if isinstance(call.args, str):  # the arguments are large or sealed
            call = run(self._large.with_arguments(call))
        args, _ = self._queue.arguments(call)
        return args


async def _read_value(access: Access, function: str, id: str, name: str) -> bytes | None:
    value = session_of(await access.client._ask({"op": "get", "id": id, "value": name})).value
    return None if value is None else await access.large_of(function).plain(value, "value")
