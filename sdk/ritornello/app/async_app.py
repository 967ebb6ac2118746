"""Apps and their workers, with an event loop."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from random import random
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, Unpack, overload
from uuid import UUID, uuid4

from msgspec import UNSET, UnsetType

from ritornello.app import background
from ritornello.app.base import AppBase
from ritornello.app.client import AppClient
from ritornello.app.handler_attempt import handle_for
from ritornello.app.parts import AppParts
from ritornello.app.worker import WorkerShell
from ritornello.common.filters import refuse_empty, value_or_none
from ritornello.common.times import duration_of, seconds_of
from ritornello.common.unawaited import note_call
from ritornello.errors import RunParked, SessionNotFound
from ritornello.fields import Seconds
from ritornello.functions.attempts import open_questions
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.backend.large_values import Cleaned
from ritornello.functions.backend.output import publish_in, session_of_handler
from ritornello.functions.backend.routes import Routes
from ritornello.functions.backend.testing import run_backend_of
from ritornello.functions.calling.actions import change_runs, query_for
from ritornello.functions.calling.function import Function
from ritornello.functions.calling.job import Job, as_step, check_value_name, step_for, until_ms_of
from ritornello.functions.calling.lists import RunFilter, RunSummary, checked_queries, list_runs
from ritornello.functions.calling.results import Ends, results_of
from ritornello.functions.calling.stray_starts import check_write
from ritornello.functions.core.interruptions import Cancelled
from ritornello.functions.definition import Definition
from ritornello.functions.event_loop.loop import WatchedLoop
from ritornello.functions.event_loop.tasks import TaskActivation
from ritornello.functions.execution import operations
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import Task, current, current_step
from ritornello.functions.execution.current import step_key
from ritornello.functions.execution.own_thread import check_thread, refuse_elsewhere
from ritornello.functions.execution.unrecorded import (
    expecting_runs,
    refuse_without_run,
    warn_of_plain_call,
)
from ritornello.functions.messages import receive
from ritornello.functions.options import FunctionOptions
from ritornello.functions.steps import Step
from ritornello.functions.values.arguments import Arguments
from ritornello.runs import questions
from ritornello.runs.answers import RunAction, RunChanges, RunCounts
from ritornello.runs.calls import NO_ACTION_BY_ARGUMENT
from ritornello.sessions.bridge import ThreadBridge
from ritornello.sessions.client import Client
from ritornello.sessions.session import Session
from ritornello.values.encoding import write_plain
from ritornello.verdicts import Verdict
from ritornello.workers.async_worker import Handle, Worker
from ritornello.workers.base import WorkerOptions
from ritornello.workers.ctrl_c import reporting_ctrl_c
from ritornello.workers.sigterm import sigterm

P = ParamSpec("P")
R = TypeVar("R")
J = TypeVar("J", bound=Job[Any])


class App(AppBase):
    """A program's session handlers and durable functions.

        app = ritornello.App()

        @app.function(max_attempts=20)
        async def ship(order: Order) -> None:
            label = await app.step(carrier.label_for, order.address)
            await app.sleep("2h")
            await app.step(carrier.hand_over, label)

        run = await ship.start(order, key="order-1")

    A durable function is a workflow, and a run is one call of it. A run continues until its
    function returns. If the worker dies or the function raises an error, the run is replayed: the
    function runs again from the top, and completed steps return their recorded results without
    being repeated. The code between steps must therefore be deterministic: it must have no side
    effects, and depend only on the arguments and step results.
    """

    _is_async = True

    if TYPE_CHECKING:  # only the types differ between the styles

        @overload  # type: ignore[override]
        def function(self, call: Callable[P, Coroutine[Any, Any, R]], /) -> Function[P, R]: ...

        @overload
        def function(
            self, /, **options: Unpack[FunctionOptions]
        ) -> Callable[[Callable[P, Coroutine[Any, Any, R]]], Function[P, R]]: ...

        def function(self, *args: Any, **kwargs: Any) -> Any: ...

    step = Step()  # `await app.step(charge, order)`

    def sleep(self, time: Seconds) -> Coroutine[Any, Any, None]:
        """Sleep for a number of seconds, a duration like `"1h30m"`, or until an aware datetime.

        This is a durable timer: the run needs no worker while it sleeps. After a sleep of more than
        a second, the function is replayed from the top, and completed steps return their recorded
        results.
        """
        task = current.get()
        if task is None:
            refuse_elsewhere()
            warn_of_plain_call("app.sleep")
            return self._pause(seconds_of(time, "time"))
        return task.activation.awaitable(operations.sleep(task, time), "app.sleep")

    def receive(
        self,
        name: str | Iterable[str] | Mapping[str, Any],
        timeout: Seconds | None = None,
        *,
        type: Any = Any,  # noqa: A002, ANN401 - any type
    ) -> Coroutine[Any, Any, Any]:
        """Wait for the next message with this name, and return its data.

        Returns None after the `timeout`. The run needs no worker while it waits. `Function.send`
        sends messages.

        With a list of names, returns a `Message`: the oldest with one of these names. The data is
        decoded as `type`, or by default as plain JSON values. A dict maps each name to its own
        type. If the data does not match the type, the message counts as received, and
        `InvalidMessage` is raised.
        """
        task = current.get()
        if task is None:
            refuse_without_run("receive messages")
        return task.activation.awaitable(receive(task, name, timeout, type), "app.receive")

    def publish(self, name: str, value: Any) -> Coroutine[Any, Any, None]:  # noqa: ANN401 - any JSON
        """Set a named value of the job, which others read or wait for with `Job.value`.

        It replaces an earlier value with this name, and is kept as long as the job or its result.
        Readers get plain JSON values. In a function, this is a step. A step or a handler can call
        it too. Outside a job, it does nothing. In a batch handler, it raises RuntimeError.
        """
        check_value_name(name)
        data = write_plain(value, f"the value {name}")
        task = current.get()
        caller = task or current_step.get()
        if caller is None:
            if (session := session_of_handler("app.publish")) is not None:
                # An `async def` handler may call `app.sync` in a thread.
                bridge = session._bridge if self._is_async else ThreadBridge(session._bridge.core)
                return note_call(publish_in(session, bridge, name, data), "app.publish")
            check_thread()

        async def publish() -> None:
            if caller is not None:
                await caller.activation.publish(name, data)

        if task is None:
            return publish()
        access = task.activation.definition.access
        step = step_for(task, access, "app.publish", publish, (name,))
        return task.activation.awaitable(operations.do(step), "app.publish")

    def now(self) -> Coroutine[Any, Any, datetime]:
        """Return the cluster's time, in UTC. In a function, this is a step.

        Each replay therefore gets the same time. Outside a run, it is this machine's time. In a
        test, it is always the time of the test's clock.
        """
        return _call_as_step("app.now", self._cluster_time)

    def uuid(self) -> Coroutine[Any, Any, UUID]:
        """Return a random UUID. In a function, this is a step, so replays get the same value."""
        return _call_as_step("app.uuid", uuid4)

    def random(self) -> Coroutine[Any, Any, float]:
        """Like `random.random`. In a function, this is a step, so replays get the same value."""
        return _call_as_step("app.random", random)

    def ask(
        self, text: str, choices: Iterable[str] = ("yes", "no"), timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, str | None]:
        """Ask a human a question, such as an approval, and return the first answer's choice.

        Returns None after the `timeout`. The run needs no worker while it waits. The console shows
        the question with a button for each choice; programs use `Client.questions` and
        `Client.answer`.
        """
        task = current.get()
        if task is None:
            refuse_without_run("ask questions")
        answer = _ask(self, task, text, questions.checked(text, choices), timeout)
        return task.activation.awaitable(answer, "app.ask")

    async def as_completed(
        self,
        runs: Iterable[J],
        timeout: Seconds | None = None,
    ) -> AsyncIterator[J]:
        """Yield each run or job as soon as it has ended. They can belong to different themes.

        A yielded run's `result` method returns or raises immediately. Raises `DeadlineExceeded` if
        not all runs end within `timeout`.
        """
        ends = Ends(self._parts, runs, timeout)
        while (run := await ends.next()) is not None:
            yield run

    def results(
        self, runs: Iterable[Job[R]], timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, list[R | RunParked | SessionNotFound]]:
        """Wait until all runs or jobs have ended, and return the result of each, in their order.

        If a run is parked or no longer exists, its entry is the error that `Run.result` would
        raise. Raises `DeadlineExceeded` if not all runs end within `timeout`. In a function, this
        needs one record per 1,000 runs, so use it for large fan-outs.
        """
        task = current.get()
        results = results_of(self._parts, [*runs], timeout)
        return results if task is None else task.activation.awaitable(results, "app.results")

    async def runs(
        self, function: str | None = None, **filters: Unpack[RunFilter]
    ) -> AsyncIterator[RunSummary]:
        """Yield open runs, then ended runs, each newest first.

            async for one in app.runs("ship", failed=True, since="1d"):
                print(one.key, one.summary)

        Without a `function`, this covers all functions in the cluster. See `RunFilter` for the
        filters. A warning is logged if the history does not cover the whole period. Another one
        follows the last page if some runs could not be searched for an `argument`.
        """
        async for summary in list_runs(Routes(self._access.client), function, filters):
            yield summary

    async def count_runs(
        self,
        function: str | None = None,
        *,
        by: Literal["cause", "group"] = "cause",
        **filters: Unpack[RunFilter],
    ) -> RunCounts:
        """Count the open runs by cause or by group. The filters can select ended runs instead."""
        query = checked_queries(function, filters)[0] | {"by": by}
        return await Routes(self._access.client).get("/v1/run_counts", RunCounts, query)

    async def change_runs(
        self,
        action: RunAction,
        function: str | UnsetType = UNSET,
        *,
        to: int | str | None = None,
        keep: Seconds | None = None,
        force: bool = False,
        dry_run: bool = False,
        id: str | None = None,
        per_second: float | None = None,
        progress: Callable[[RunChanges], object] | None = None,
        **filters: Unpack[RunFilter],
    ) -> RunChanges:
        """Unpark, bring forward, cancel, rewind, start again or erase all matching runs.

        A `dry_run` only reports what would happen. Pass the `id` of its result to skip runs that
        have changed since. With that id, you can also repeat the call after an interruption. `to`
        is as in `Run.rewind`, and `force` as in `Run.cancel`. `progress` is called with the running
        totals. The action `shorten_keep` gives the existing results of a function a shorter `keep`.
        `erase` also takes the jobs with the given `group`, `key` or theme.

        Leave out the filters that you do not need, and `function` to cover all functions. One that
        is None or empty raises ValueError.
        """
        if "argument" in filters:
            raise ValueError(NO_ACTION_BY_ARGUMENT)
        refuse_empty({"function": function, **filters})

        query = query_for(action, checked_queries(value_or_none(function), filters))
        target_field = "step" if isinstance(to, str) else "to"
        fields = {"action": action, target_field: to, "force": force, "dry_run": dry_run, "id": id}
        if keep is not None:
            fields["keep_ms"] = round(duration_of(keep, "keep") * 1000)
        if not dry_run:
            check_write(self._parts)
        routes = Routes(self._access.client)
        return await change_runs(routes, query, fields, per_second, progress)

    async def clean_large_values(self, keep: Seconds = "7d") -> Cleaned:
        """Garbage-collect this app's large values that no run or result references.

        The first call that finds a value unused only sets it aside. A later call deletes it once
        `keep` has passed, so choose a `keep` longer than the retention of your cluster backups.

        Raises ValueError if another cluster has written to the store.
        """
        keep_s = duration_of(keep, "keep")
        client = self._access.client
        counts = [
            await self._access.large_of(definition.name).clean(client, keep_s)
            for definition in self._definitions
        ]

        # Add up each column. The row of zeros is for an app without functions.
        return Cleaned(*map(sum, zip(Cleaned(0, 0, 0), *counts, strict=True)))

    def worker(
        self, concurrency: int | None = None, options: WorkerOptions | None = None
    ) -> FunctionWorker:
        """Create a worker for this app's handlers and functions, `concurrency` calls at a time.

        It runs `async def` functions on the caller's event loop, and `def` functions in threads.
        """
        return FunctionWorker(self, self._parts, concurrency, options)

    @asynccontextmanager
    async def working(
        self, concurrency: int | None = None, *, prefetch: int = 0
    ) -> AsyncIterator[None]:
        """Run a worker during an `async with` block. On exit, wait for work in progress.

        `WorkerOptions` explains `prefetch`.
        """
        worker = self.worker(concurrency, background.options_for(prefetch))

        async def work() -> None:
            if self._parts.test_environment is None:  # a test has its own worker
                with background.watched(self._parts, self._parts.noun):
                    await worker.run()

        task = asyncio.create_task(work())
        stop = partial(task.get_loop().call_soon_threadsafe, worker.stop)
        with sigterm.delayed(stop, task.done):
            try:
                with reporting_ctrl_c(), expecting_runs(self._parts):
                    yield
            finally:
                worker.stop()
                await task

    def client(self) -> Client:
        """Return a client for the app's cluster. You can create it at the top of a module.

        It shares the app's connections, so it follows `ritornello --url` and a test's server. It
        needs no `close`, and a `with` block leaves the connections open. In a durable function,
        write with it only inside steps.
        """
        return AppClient(self._parts)

    async def _opened(self) -> Client:
        """Return the client that owns the app's connections."""
        return self._access.client

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def _call_as_step(name: str, make: Callable[[], R]) -> Coroutine[Any, Any, R]:
    """Call `make`. In a function, the call is a step with this name."""
    task = current.get()
    if task is not None:
        step = operations.step_of(task, name, Arguments({}), make)
        return task.activation.awaitable(operations.do(step), name)
    if current_step.get() is None:
        check_thread()

    async def fresh() -> R:
        return make()

    return fresh()


async def _ask(
    app: App, task: Task, text: str, choices: list[str], timeout: Seconds | None
) -> str | None:
    """Post a question in a step, and wait for its answer. Returns None after the timeout."""
    activation = task.activation
    until_ms = until_ms_of(task, timeout)

    async def post() -> dict[str, Any]:
        return await open_questions.post(activation, step_key(), text, choices, until_ms)

    while True:
        question = await as_step(
            activation.definition.access, questions.ASK, post, (text, *choices)
        )

        # Use the deadline that was recorded with the question, so that a replay does not extend it.
        number = question["question"]
        until_ms = question["until"]
        choice = await _wait_for_choice(app, activation, number, until_ms)
        # An old run may hold an answer that was not offered. Ask again, unless it has acted on it.
        if choice is None or choice in choices or _has_acted_on_answer(current.get() or task):
            return choice


def _has_acted_on_answer(task: Task) -> bool:
    """Whether the task's next operation is recorded, and is not a question."""
    following = task.activation.journal.record_at((task.path, task.asked + 1))
    return following is not None and following.step != questions.ASK


async def _wait_for_choice(
    app: App, activation: Activation, number: int, until_ms: int | None
) -> str | None:
    """Wait for the answer to a question. After the timeout, close the question in a step."""
    left_s = None if until_ms is None else max(until_ms - activation.run_backend.now_ms, 0) / 1000
    try:
        answer = await App.receive(app, questions.answer_name(number), left_s)
        if answer is not None:
            return questions.choice_in(answer)
        close = partial(open_questions.close, activation, number)
        return await as_step(activation.definition.access, questions.CLOSE, close, (number,))
    except asyncio.CancelledError, Cancelled:
        if activation.is_open and activation.scheduler.failure is None:
            activation.questions.discard(number)
        raise


class FunctionWorker(WorkerShell[App]):
    """Executes an app's handlers and functions concurrently."""

    async def run(self, *, handle_signals: bool = False) -> None:
        """Work until `stop` is called, or the task is cancelled. Raises `RitornelloError`.

        With `handle_signals`, SIGTERM, SIGINT and SIGBREAK (on Windows) stop the worker. This works
        only in the main thread.
        """
        if all(definition.is_async for definition in self._parts.served):
            client = self._parts.aio.client
            worker = Worker(client, concurrency=self._concurrency, options=self._options)
            add_async_work(worker, self._parts)
        else:
            # `def` functions need threads, which only the worker of `app.sync` has.
            worker = self._app.sync.worker(self._concurrency, self._options)._create_mixed_worker()
        await self._work(worker, handle_signals=handle_signals)


def add_async_work(worker: Worker, parts: AppParts) -> None:
    """Let a worker run the `async def` handlers and functions on the current event loop."""
    if parts.served_functions:
        WatchedLoop.of(asyncio.get_running_loop())  # this installs the stand-ins of its methods
    for definition in parts.served:
        if not definition.is_async:
            continue
        if isinstance(definition, Definition):
            worker.handler(definition.name)(_handler_for(definition, worker))
        elif definition.batching is None:
            worker.handler(definition.name)(handle_for(definition, parts, parts.hooks, worker))


def _handler_for(definition: Definition, worker: Worker) -> Handle:
    async def handle(session: Session) -> Verdict | None:
        run_backend = run_backend_of(session, worker, definition.access.backend.test_environment)
        return await Attempt(definition, run_backend, TaskActivation).work()

    return handle
