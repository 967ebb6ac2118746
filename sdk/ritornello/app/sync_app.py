"""Apps and their workers, without an event loop."""

import asyncio
import threading  # no `from threading import`: gevent may replace the classes after this import
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, Unpack, overload

from ritornello.app import background
from ritornello.app.async_app import App as LoopApp
from ritornello.app.async_app import add_async_work
from ritornello.app.base import AppBase
from ritornello.app.client import AppClientBase
from ritornello.app.handler_attempt import handle_for
from ritornello.app.worker import WorkerShell
from ritornello.common import forks
from ritornello.errors import RunParked, SessionNotFound
from ritornello.fields import Seconds
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.backend.testing import run_backend_of
from ritornello.functions.calling.results import Ends, results_of
from ritornello.functions.calling.styles import check_style, operation
from ritornello.functions.calling.sync_functions import Function, Job
from ritornello.functions.definition import Definition
from ritornello.functions.execution.blocking import ThreadActivation
from ritornello.functions.execution.context import current
from ritornello.functions.execution.unrecorded import expecting_runs
from ritornello.functions.options import FunctionOptions
from ritornello.functions.sync_steps import Step
from ritornello.models import Created
from ritornello.sessions.blocking_methods import blocking, iterating
from ritornello.sessions.bridge import POLL_S, run, running_loop
from ritornello.sessions.sync_client import Client
from ritornello.sessions.sync_session import Session
from ritornello.values.encoding import set_type_of_answer
from ritornello.verdicts import Verdict
from ritornello.workers.base import WorkerBase, WorkerOptions
from ritornello.workers.ctrl_c import reporting_ctrl_c
from ritornello.workers.mixed_worker import MixedWorker
from ritornello.workers.sigterm import sigterm
from ritornello.workers.sync_worker import Handle, Worker

P = ParamSpec("P")
R = TypeVar("R")
J = TypeVar("J", bound=Job[Any])


class AppClient(AppClientBase[Session], Client):
    """The client of a `sync.App`."""


set_type_of_answer(Client.new, Created)  # a step cannot return a held session


class App(AppBase):
    """A program's session handlers and durable functions.

        app = ritornello.sync.App()

        @app.function(max_attempts=20)
        def ship(order: Order) -> None:
            label = app.step(carrier.label_for, order.address)
            app.sleep("2h")
            app.step(carrier.hand_over, label)

        run = ship.start(order, key="order-1")

    A durable function is a workflow, and a run is one call of it. A run continues until its
    function returns. If the worker dies or the function raises an error, the run is replayed: the
    function runs again from the top, and completed steps return their recorded results without
    being repeated. The code between steps must therefore be deterministic: it must have no side
    effects, and depend only on the arguments and step results.

    Threads can share an app, and you can use it after a fork.
    """

    _is_async = False

    if TYPE_CHECKING:  # only the types differ between the styles

        @overload  # type: ignore[override]
        def function(self, call: Callable[P, R], /) -> Function[P, R]: ...

        @overload
        def function(
            self, /, **options: Unpack[FunctionOptions]
        ) -> Callable[[Callable[P, R]], Function[P, R]]: ...

        def function(self, *args: Any, **kwargs: Any) -> Any: ...

    step = Step()  # `app.step(charge, order)`
    sleep = operation(LoopApp.sleep)
    receive = operation(LoopApp.receive)
    publish = operation(LoopApp.publish)
    now = operation(LoopApp.now)
    uuid = operation(LoopApp.uuid)
    random = operation(LoopApp.random)
    ask = operation(LoopApp.ask)
    runs = iterating(LoopApp.runs)
    count_runs = blocking(LoopApp.count_runs)
    change_runs = blocking(LoopApp.change_runs)
    clean_large_values = blocking(LoopApp.clean_large_values)

    async def _pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - this style blocks on purpose

    def as_completed(self, runs: Iterable[J], timeout: Seconds | None = None) -> Iterator[J]:
        """Yield each run or job as soon as it has ended. They can belong to different themes.

        A yielded run's `result` method returns or raises immediately. Raises `DeadlineExceeded` if
        not all runs end within `timeout`.
        """
        check_style(current.get(), "app", "as_completed")
        ends = Ends(self._parts, runs, timeout)
        while (ended := run(ends.next())) is not None:
            yield ended

    def results(
        self, runs: Iterable[Job[R]], timeout: Seconds | None = None
    ) -> list[R | RunParked | SessionNotFound]:
        """Wait until all runs or jobs have ended, and return the result of each, in their order.

        If a run is parked or no longer exists, its entry is the error that `Run.result` would
        raise. Raises `DeadlineExceeded` if not all runs end within `timeout`. In a function, this
        needs one record per 1,000 runs, so use it for large fan-outs.
        """
        check_style(current.get(), "app", "results")
        return run(results_of(self._parts, [*runs], timeout))

    def worker(
        self, concurrency: int | None = None, options: WorkerOptions | None = None
    ) -> FunctionWorker:
        """Create a worker for this app's handlers and functions, `concurrency` calls at a time.

        It runs `def` functions in threads, and `async def` functions on an event loop of its own.
        """
        return FunctionWorker(self, self._parts, concurrency, options)

    @contextmanager
    def working(self, concurrency: int | None = None, *, prefetch: int = 0) -> Iterator[None]:
        """Run a worker during a `with` block. On exit, wait for work in progress.

        `WorkerOptions` explains `prefetch`.
        """
        worker = self.worker(concurrency, background.options_for(prefetch))
        errors: list[BaseException] = []

        def work() -> None:
            try:
                if self._parts.test_environment is None:  # a test has its own worker
                    with background.watched(self._parts, self._parts.noun):
                        worker.run()
            except BaseException as error:  # noqa: BLE001 - raised in the caller
                errors.append(error)

        forks.warn_in_master()  # the new thread may not get to warn before the fork
        thread = threading.Thread(target=work, name="ritornello-working", daemon=True)
        with sigterm.delayed(worker.stop, lambda: not thread.is_alive()):
            thread.start()
            try:
                with reporting_ctrl_c(), expecting_runs(self._parts):
                    yield
            finally:
                worker.stop()
                while thread.is_alive():
                    thread.join(POLL_S)  # a signal does not always interrupt `join`
        if errors:
            raise errors[0]

    def client(self) -> Client:
        """Return a client for the app's cluster. You can create it at the top of a module.

        It shares the app's connections, so it follows `ritornello --url` and a test's server. It
        needs no `close`, and a `with` block leaves the connections open. In a durable function,
        write with it only inside steps.
        """
        return AppClient(self._parts)

    async def _opened(self) -> Client:
        """Return the client that owns the app's connections."""
        return Client._beside(self._parts.client(is_async=False))


class FunctionWorker(WorkerShell[App]):
    """Executes an app's handlers and functions concurrently."""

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

        client = run(self._app._opened())
        worker = Worker(client, concurrency=self._concurrency, options=self._options)
        self._add_sync_work(worker, worker)
        try:
            run(self._begin(worker, self._parts.sync))
            worker.run(handle_signals=handle_signals)
        finally:
            run(self._leave())

    async def _run_both(self, *, handle_signals: bool) -> None:
        await self._work(self._create_mixed_worker(), handle_signals=handle_signals)

    def _create_mixed_worker(self) -> MixedWorker:
        """Create a worker for both kinds of functions, on the current event loop."""
        client = self._parts.aio.client
        worker = MixedWorker(client, concurrency=self._concurrency, options=self._options)
        add_async_work(worker, self._parts)
        self._add_sync_work(worker.threads, worker)
        return worker

    def _add_sync_work(self, threads: Worker, worker: WorkerBase[Any, Any]) -> None:
        """Let the threads of a worker run the `def` handlers and functions."""
        parts = self._parts
        for definition in parts.served:
            if definition.is_async:
                continue
            if isinstance(definition, Definition):
                threads.handler(definition.name)(_handle(definition, worker))
            elif definition.batching is None:
                threads.handler(definition.name)(handle_for(definition, parts, parts.hooks, worker))


def _handle(definition: Definition, worker: WorkerBase[Any, Any]) -> Handle:
    def handle(session: Session) -> Verdict | None:
        run_backend = run_backend_of(session, worker, definition.access.backend.test_environment)
        return run(Attempt(definition, run_backend, ThreadActivation).work())

    return handle
