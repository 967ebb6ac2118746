"""Durable functions, runs and jobs, without an event loop."""

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, overload

from ritornello.fields import Seconds
from ritornello.functions.calling.function import KINDS, FunctionBase
from ritornello.functions.calling.function import Function as LoopFunction
from ritornello.functions.calling.job import Job as LoopJob
from ritornello.functions.calling.job import JobBase
from ritornello.functions.calling.repeats import StartConflict
from ritornello.functions.calling.run import Run as LoopRun
from ritornello.functions.calling.run import RunBase
from ritornello.functions.calling.starter import StartBase, StarterBase
from ritornello.functions.calling.starter import Starter as LoopStarter
from ritornello.functions.calling.styles import operation
from ritornello.functions.execution.context import current, within
from ritornello.sessions import blocking_methods

A = ParamSpec("A")
P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


# Type checkers keep the type variables of a generic class only if `self` is annotated with that
# class.
@overload
def blocking(
    method: Callable[Concatenate[LoopJob[R], A], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[Job[R], A], R]: ...


@overload
def blocking(
    method: Callable[Concatenate[LoopFunction[P, R], A], Coroutine[Any, Any, LoopRun[R]]],
) -> Callable[Concatenate[Function[P, R], A], Run[R]]: ...


@overload
def blocking(
    method: Callable[Concatenate[LoopFunction[P, R], A], Coroutine[Any, Any, list[LoopRun[R]]]],
) -> Callable[Concatenate[Function[P, R], A], list[Run[R]]]: ...


@overload
def blocking(
    method: Callable[Concatenate[LoopStarter[P, R], A], Coroutine[Any, Any, LoopRun[R]]],
) -> Callable[Concatenate[Starter[P, R], A], Run[R]]: ...


def blocking(method: Callable[..., Coroutine[Any, Any, Any]]) -> Any:
    """Like `operation`. For type checkers, returned runs have this module's type `Run`."""
    return operation(method)


class Job(JobBase, Generic[R]):
    """A session of a handler, or a run of a function, with its `id` and `key`."""

    result = blocking(LoopJob[R].result)
    value = operation(LoopJob.value)
    follow = blocking_methods.iterating(LoopJob.follow)
    unpark = operation(LoopJob.unpark)
    cancel = operation(LoopJob.cancel)
    bring_forward = operation(LoopJob.bring_forward)
    set_priority = operation(LoopJob.set_priority)


class Run(RunBase, Job[R], Generic[R]):
    """A run of a function: a `Job` with a journal."""

    send = operation(LoopRun.send)
    cancel = operation(LoopRun.cancel)
    status = operation(LoopRun.status)
    steps = operation(LoopRun.steps)
    rewind = operation(LoopRun.rewind)
    forget = operation(LoopRun.forget)
    unpark = operation(LoopRun.unpark)
    bring_forward = operation(LoopRun.bring_forward)
    delete = operation(LoopRun.delete)
    erase = operation(LoopRun.erase)


class Starter(StarterBase[P], Generic[P, R]):
    """A durable function with options for its runs."""

    start = blocking(LoopStarter[P, R].start)


class Function(FunctionBase, StartBase[P, Run[R]], Generic[P, R]):
    """A durable function. A direct call runs the function in this process, without a server."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function like any other: no run starts, and no server is needed.

        If a run's own code calls it, its steps and sleeps belong to that run. Elsewhere, they are
        not recorded. The determinism checks warn about such a call in a step. Outside tests, they
        also warn in `app.working()` or `app.lifespan`, where `start` is easy to forget.
        """
        self._check_direct_call()
        with within(current.get()):  # so that `check_thread` accepts this thread
            returned: R = self.__wrapped__(*args, **kwargs)
            return returned

    @property
    def aio(self) -> LoopFunction[P, R]:
        """This function for callers with an event loop: `await ship.aio.start(order)`."""
        return LoopFunction(self._access.backend.aio, self._definition)

    @property
    def sync(self) -> Function[P, R]:
        """This function for callers without an event loop: `ship.sync.start(order)`."""
        return self

    def _run(self, id: str, key: str | None, **answer: Any) -> Run[R]:  # noqa: ANN401
        return Run(self._access, self._definition, id, key, **answer)

    def options(
        self,
        *,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | None = None,
        on_conflict: StartConflict = "compare",
    ) -> Starter[P, R]:
        """Pass the options of `start` separately, so that type checkers check all arguments.

            run = ship.options(key="order-1", after="1h").start(order)

        The function's own parameters can then have these names too.
        """
        return Starter(
            self._access, self._definition, self._run, key, after, priority, group, on_conflict
        )

    start_many = blocking(LoopFunction[P, R].start_many)
    get = blocking(LoopFunction[P, R].get)
    runs = blocking_methods.iterating(LoopFunction.runs)
    run_now = operation(LoopFunction.run_now)
    cancel_all = operation(LoopFunction.cancel_all)
    send = operation(LoopFunction.send)


KINDS[False] = Function
