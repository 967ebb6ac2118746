"""Apps and workers of durable functions, without an event loop."""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Literal, ParamSpec, TypeVar, overload

from ritornello import functions as waiting
from ritornello.client import Client as LoopClient
from ritornello.errors import RunParked, SessionNotFound
from ritornello.fields import Seconds
from ritornello.functions.app import add_handlers
from ritornello.functions.base import AppBase, WorkerShell
from ritornello.functions.calling.results import Ends, results_of
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import current
from ritornello.functions.execution.attempt import Attempt
from ritornello.functions.execution.threads import ThreadActivation
from ritornello.functions.values.final import Final
from ritornello.functions.world.rehearsal import world_of
from ritornello.handlers import WorkerBase, WorkerOptions
from ritornello.sync.client import Client
from ritornello.sync.front import blocking, iterating, run
from ritornello.sync.functions import Function, Run
from ritornello.sync.mixed import MixedWorker
from ritornello.sync.session import Session
from ritornello.sync.steps import Step
from ritornello.sync.styles import check_style, operation
from ritornello.sync.worker import Handle, Worker
from ritornello.verdicts import Verdict

P = ParamSpec("P")
R = TypeVar("R")


class App(AppBase):
    """A program's durable functions.

        app = ritornello.sync.App()

        @app.function(attempts=20)
        def ship(order: Order) -> None:
            label = app.step(carrier.label_for, order.address)
            app.sleep("2h")
            app.step(carrier.hand_over, label)

        run = ship.start(order, key="order-1")

    A run continues until its function returns. If the worker dies, or the function raises an error,
    the function runs again from the top. Completed steps are not repeated: they return their
    recorded results. So between its steps, a function must have no side effects, and must depend
    only on its arguments and on the results of its steps.

    Threads can share an app, and you can use it after a fork.
    """

    is_async = False  # Not for users
    _client_kind = Client

    @overload
    def function(self, call: Callable[P, R], /) -> Function[P, R]: ...

    @overload
    def function(
        self,
        /,
        *,
        name: str | None = None,
        attempts: int = 20,
        keep: Seconds = "1d",
        every: Seconds | None = None,
        cron: str | None = None,
        zone: str | None = None,
        missed: Literal["once", "skip"] = "once",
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
        history: Literal["summary", "keep", "full"] = "keep",
    ) -> Callable[[Callable[P, R]], Function[P, R]]: ...

    def function(self, call: Callable[..., Any] | None = None, /, **how: Any) -> Any:
        """Decorator: make a function durable.

        `name` is the theme of the function's runs, by default the function's name. A failed run is
        retried after a `pause` of 10 seconds, which doubles each time, up to `pause_max`, an hour.
        After `attempts` failures in a row, the run is parked. An attempt fails if it stays on its
        worker for longer than `timeout`. `keep` is how long the result and the key of a run are
        kept. With `keep_steps`, the run's steps are kept too, for `Run.steps`.

        `max_active`, `max_active_per_group` and `max_starts_per_minute` limit the runs over all
        workers. A worker brings these limits and the pauses to the cluster when it starts. What an
        operator sets by hand wins.

        With `every` (`"10m"`) or `cron` (`"0 6 * * mon-fri"`), the function also runs on a
        schedule, one run at a time. `zone` is the time zone of `cron`, by default UTC. If runs were
        missed because there was no worker, `missed="once"` makes up for them with a single run, and
        `"skip"` drops them. With `give_way`, a failing run is retried only until the next time.

        The cluster's history has a summary of each run that has ended. It keeps the arguments,
        steps and result for `keep`. `history="summary"` leaves out these details.
        `"full"` keeps them as long as the summary.

        `final` names the types of errors that retries cannot fix. If a step raises such an error,
        the function can catch it and continue. If the function itself raises such an error, the run
        is parked at once. With `undo`, the function gets `Cancelled` if its run is cancelled.
        `cancel_children` does the same, and first cancels the runs that the run has started.

        A run that has not ended by its `deadline` gets `Cancelled`, and is then parked. With
        `in_order`, the runs of each `group` go one at a time, in the order of their starts. Such a
        run is removed after its deadline, because it would block its group if it were parked.
        """

        def define(call: Callable[..., Any]) -> Function[..., Any]:
            if inspect.iscoroutinefunction(call):
                raise TypeError("write the function without `async`, or use @app.aio.function")
            return Function(self, self._define(call, **how))

        return define if call is None else define(call)

    step = Step()  # `app.step(charge, order)`
    sleep = operation(waiting.App.sleep)
    receive = operation(waiting.App.receive)
    publish = operation(waiting.App.publish)
    now = operation(waiting.App.now)
    uuid = operation(waiting.App.uuid)
    random = operation(waiting.App.random)
    ask = operation(waiting.App.ask)
    runs = iterating(waiting.App.runs)
    clean_large_values = blocking(waiting.App.clean_large_values)

    async def _pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - it blocks

    def as_completed(
        self, runs: Iterable[Run[R]], timeout: Seconds | None = None
    ) -> Iterator[Run[R]]:
        """Yield each run as soon as it has ended. The runs can be of different functions.

        The `result` method of a yielded run returns or raises at once. Raises `DeadlineExceeded` if
        not all runs end within `timeout`.
        """
        check_style(current.get(), "app", "as_completed")
        ends = Ends(self, runs, timeout)
        while (found := run(ends.next())) is not None:
            yield found

    def results(
        self, runs: Iterable[Run[R]], timeout: Seconds | None = None
    ) -> list[R | RunParked | SessionNotFound]:
        """Wait until all runs have ended, and return the result of each, in the order of `runs`.

        In place of a result is the error that `Run.result` would raise, if the run is parked or
        gone. Raises `DeadlineExceeded` if not all runs end within `timeout`. In a function, this
        needs one record for each 1,000 runs, so use it for large fan-outs.
        """
        check_style(current.get(), "app", "results")
        return run(results_of(self, [*runs], timeout))

    def worker(
        self, concurrency: int | None = None, options: WorkerOptions | None = None
    ) -> "FunctionWorker":
        """Create a worker for all functions of this app, with `concurrency` runs at a time.

        It runs `def` functions in threads, and `async def` functions on an event loop of its own.
        """
        return FunctionWorker(self, concurrency, options)

    def client(self) -> Client:
        """Return the app's client, which connects and closes by itself. Not for users."""
        client: Client = self._client
        return client


class FunctionWorker(WorkerShell[App]):
    """Executes runs of an app's functions, several at a time."""

    def run(self, *, handle_signals: bool = False) -> None:
        """Work until `stop` is called. Raises `RitornelloError`.

        With `handle_signals`, SIGTERM, SIGINT and SIGBREAK (on Windows) stop the worker. This works
        only in the main thread.
        """
        if any(one.is_async for one in self._app.definitions):
            if asyncio._get_running_loop() is not None:  # noqa: SLF001 - None, not an error
                raise RuntimeError("in an event loop, write `await app.aio.worker().run()`")
            asyncio.run(self._run_both(handle_signals=handle_signals))
            return
        worker = Worker(self._app.client(), concurrency=self._concurrency, options=self._options)
        for definition in self._app.definitions:
            worker.handler(definition.name)(_handle(definition, worker))
        try:
            run(self._begin(worker, self._app))
            worker.run(handle_signals=handle_signals)
        finally:
            run(self._leave())

    async def _run_both(self, *, handle_signals: bool) -> None:
        client, definitions = await self._app.aio.opened(), self._app.definitions
        worker = mixed_worker(client, definitions, self._concurrency, self._options)
        await self._work(worker, handle_signals=handle_signals)


def mixed_worker(
    client: LoopClient,
    definitions: list[Definition],
    concurrency: int | None,
    options: WorkerOptions | None,
) -> MixedWorker:
    """Create a worker for functions of both kinds, on the current event loop."""
    worker = MixedWorker(client, concurrency=concurrency, options=options)
    add_handlers(worker, [one for one in definitions if one.is_async])
    for definition in definitions:
        if not definition.is_async:
            worker.threads.handler(definition.name)(_handle(definition, worker))
    return worker


def _handle(definition: Definition, worker: WorkerBase[Any, Any]) -> Handle:
    def handle(session: Session) -> Verdict | None:
        world = world_of(session, worker, definition.newest.rehearsal)
        return run(Attempt(definition, world, ThreadActivation).work())

    return handle
