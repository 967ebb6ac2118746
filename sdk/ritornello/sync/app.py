"""Apps and workers of durable functions, without an event loop."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from threading import Thread
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, Unpack, overload

from ritornello import functions as waiting
from ritornello.core import forks
from ritornello.errors import RunParked, SessionNotFound
from ritornello.fields import Seconds
from ritornello.front import LOOK_S, run, running_loop
from ritornello.functions.app import add_handlers
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.base import AppBase
from ritornello.functions.calling.results import Ends, results_of
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import current
from ritornello.functions.execution.blocking import ThreadActivation
from ritornello.functions.execution.unrecorded import expecting_runs
from ritornello.functions.options import FunctionOptions
from ritornello.functions.working import background
from ritornello.functions.working.ctrl_c import reporting_ctrl_c
from ritornello.functions.working.shell import WorkerShell
from ritornello.functions.world.rehearsal import world_of
from ritornello.handlers import WorkerBase, WorkerOptions
from ritornello.sync.client import Client
from ritornello.sync.front import blocking, iterating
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

    if TYPE_CHECKING:  # only the types differ between the styles

        @overload  # type: ignore[override]
        def function(self, call: Callable[P, R], /) -> Function[P, R]: ...

        @overload
        def function(
            self, /, **options: Unpack[FunctionOptions]
        ) -> Callable[[Callable[P, R]], Function[P, R]]: ...

        def function(self, *args: Any, **kwargs: Any) -> Any: ...

    step = Step()  # `app.step(charge, order)`
    sleep = operation(waiting.App.sleep)
    receive = operation(waiting.App.receive)
    publish = operation(waiting.App.publish)
    now = operation(waiting.App.now)
    uuid = operation(waiting.App.uuid)
    random = operation(waiting.App.random)
    ask = operation(waiting.App.ask)
    runs = iterating(waiting.App.runs)
    count_runs = blocking(waiting.App.count_runs)
    change_runs = blocking(waiting.App.change_runs)
    clean_large_values = blocking(waiting.App.clean_large_values)

    async def _pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - this style blocks on purpose

    def as_completed(
        self, runs: Iterable[Run[R]], timeout: Seconds | None = None
    ) -> Iterator[Run[R]]:
        """Yield each run as soon as it has ended. The runs can be of different functions.

        The `result` method of a yielded run returns or raises at once. Raises `DeadlineExceeded` if
        not all runs end within `timeout`.
        """
        check_style(current.get(), "app", "as_completed")
        ends = Ends(self.parts, runs, timeout)
        while (ended := run(ends.next())) is not None:
            yield ended

    def results(
        self, runs: Iterable[Run[R]], timeout: Seconds | None = None
    ) -> list[R | RunParked | SessionNotFound]:
        """Wait until all runs have ended, and return the result of each, in the order of `runs`.

        In place of a result is the error that `Run.result` would raise, if the run is parked or
        gone. Raises `DeadlineExceeded` if not all runs end within `timeout`. In a function, this
        needs one record for each 1,000 runs, so use it for large fan-outs.
        """
        check_style(current.get(), "app", "results")
        return run(results_of(self.parts, [*runs], timeout))

    def worker(
        self, concurrency: int | None = None, options: WorkerOptions | None = None
    ) -> "FunctionWorker":
        """Create a worker for all functions of this app, with `concurrency` runs at a time.

        It runs `def` functions in threads, and `async def` functions on an event loop of its own.
        """
        return FunctionWorker(self, self.parts, concurrency, options)

    @contextmanager
    def working(self, concurrency: int | None = None) -> Iterator[None]:
        """Run a worker during a `with` block. Its end waits for steps in progress."""
        worker = self.worker(concurrency, background.OPTIONS)
        errors: list[BaseException] = []

        def work() -> None:
            try:
                if self.parts.rehearsal is None:  # a test has its own worker
                    with background.watched(self.parts):
                        worker.run()
            except BaseException as error:  # noqa: BLE001 - raised in the caller
                errors.append(error)

        forks.warn_in_master()  # the new thread may not get to warn before the fork
        thread = Thread(target=work, name="ritornello-working", daemon=True)
        thread.start()
        try:
            with reporting_ctrl_c(), expecting_runs(self.parts):
                yield
        finally:
            worker.stop()
            while thread.is_alive():
                thread.join(LOOK_S)  # a signal does not always interrupt `join`
        if errors:
            raise errors[0]

    def client(self) -> Client:
        """Return the app's client, which connects and closes by itself. Not for users."""
        return Client.beside(self.parts.client(is_async=False))

    async def opened(self) -> Client:
        """The same as `client`, for code that serves both styles. Not for users."""
        return self.client()


class FunctionWorker(WorkerShell[App]):
    """Executes runs of an app's functions, several at a time."""

    def run(self, *, handle_signals: bool = False) -> None:
        """Work until `stop` is called. Raises `RitornelloError`.

        With `handle_signals`, SIGTERM, SIGINT and SIGBREAK (on Windows) stop the worker. This works
        only in the main thread.
        """
        if any(definition.is_async for definition in self._parts.served):
            if running_loop() is not None:
                raise RuntimeError("in an event loop, write `await app.aio.worker().run()`")
            asyncio.run(self._run_both(handle_signals=handle_signals))
            return

        worker = Worker(self._app.client(), concurrency=self._concurrency, options=self._options)
        for definition in self._parts.served:
            worker.handler(definition.name)(_handle(definition, worker))
        try:
            run(self._begin(worker, self._parts.sync))
            worker.run(handle_signals=handle_signals)
        finally:
            run(self._leave())

    async def _run_both(self, *, handle_signals: bool) -> None:
        await self._work(self.mixed(), handle_signals=handle_signals)

    def mixed(self) -> MixedWorker:
        """Create a worker for both kinds of functions, on the current event loop. Not for users."""
        client = self._parts.aio.client
        definitions = self._parts.served
        worker = MixedWorker(client, concurrency=self._concurrency, options=self._options)
        add_handlers(worker, [definition for definition in definitions if definition.is_async])
        for definition in definitions:
            if not definition.is_async:
                worker.threads.handler(definition.name)(_handle(definition, worker))
        return worker


def _handle(definition: Definition, worker: WorkerBase[Any, Any]) -> Handle:
    def handle(session: Session) -> Verdict | None:
        world = world_of(session, worker, definition.access.backend.rehearsal)
        return run(Attempt(definition, world, ThreadActivation).work())

    return handle
