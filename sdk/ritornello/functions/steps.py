"""Steps of functions, with and without an event loop."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext
from functools import partial
from typing import Any, Never, ParamSpec, Self, TypeVar, overload

from ritornello.fields import Seconds
from ritornello.functions.event_loop.thread_steps import InThread, may_block
from ritornello.functions.execution.context import Task, current, refuse
from ritornello.functions.execution.operations import do, step_of
from ritornello.functions.execution.own_thread import refuse_elsewhere
from ritornello.functions.execution.tries import ONCE, Tries
from ritornello.functions.execution.unrecorded import warn_of_plain_call
from ritornello.functions.options import attempts_of, number_of, refuse_unknown, timeout_of
from ritornello.functions.values.arguments import arguments_of, captured_by
from ritornello.models import Milliseconds
from ritornello.values.encoding import name_of
from ritornello.values.writers import MakesHandles
from ritornello.verdicts import Park

P = ParamSpec("P")
R = TypeVar("R")

_OPTIONS = ("name", "max_attempts", "repeat_ms", "timeout", "thread", "always")


def bind_call(call: Any, /, *args: Any, **kwargs: Any) -> partial[Any]:  # noqa: ANN401 - any step
    """Bind the arguments of a step. Parks the run if `call` is not a function."""
    if callable(call):
        return partial(call, *args, **kwargs)
    if inspect.iscoroutine(call):
        call.close()  # prevents Python's warning that it was never awaited
    reason = (
        f"a step takes a function and its arguments, not {type(call).__name__}: "
        "write app.step(charge, order), not app.step(charge(order))"
    )
    return refuse(Park(reason))


def check_timeout(task: Task | None, work: partial[Any]) -> None:
    """Park the run if a timeout could not interrupt this step."""
    can_kill = task is not None and task.activation.run_backend.can_kill
    if not can_kill and not inspect.iscoroutinefunction(work.func):
        reason = (
            f"the step {name_of(work)} cannot have a timeout, because it is not an `async def`: "
            "use a timeout of the library that it calls, or `ritornello run --isolate`"
        )
        refuse(Park(reason))


def is_on(option: object, name: str, *, default: bool) -> bool:
    """Read an option that is True, False or None. Anything else, like "false", raises TypeError."""
    if option is not None and not isinstance(option, bool):
        raise TypeError(f"{name} is {option!r}; it must be True or False")
    return default if option is None else option


def _check_name(name: object) -> None:
    if name is not None and not isinstance(name, str):
        raise TypeError(f"the name of a step must be text, not {type(name).__name__}")
    if name == "":
        raise ValueError("the name of a step must not be empty")


async def _as_handle(step: Awaitable[object], owner: MakesHandles, work: partial[Any]) -> object:
    """`app.step(ship.new, order)` records plain data, and returns a job."""
    return owner._handle_for(await step, work.keywords)


class StepBase:
    """The base of `App.step`, with and without an event loop."""

    def __init__(self, name: str | None = None, tries: Tries = ONCE) -> None:
        """`options` makes it."""
        self._name = name
        self._tries = tries

    def _do(self, task: Task, work: partial[Any]) -> Coroutine[Any, Any, Any]:
        """Number a step that a function calls, and return the coroutine that does it."""
        args = arguments_of(work.args, work.keywords, task.activation.known, captured_by(work.func))
        step = do(step_of(task, name_of(work.func), args, work, name=self._name, tries=self._tries))
        owner = getattr(work.func, "__self__", None)
        return _as_handle(step, owner, work) if isinstance(owner, MakesHandles) else step

    def options(
        self,
        *,
        name: str | None = None,
        max_attempts: int | None = None,
        repeat_ms: Milliseconds = 1000,
        timeout: Seconds | None = None,
        thread: bool | None = None,
        always: bool = False,
        **unknown: Never,
    ) -> Self:
        """Set a step's name, retries or timeout, or run it in a thread.

        The `name` must be unique in its run. The run recognises the step by its name alone, so you
        can move the step in the code, or call such steps in any order, as in a loop over a set:

            for customer in customers:
                await app.step.options(name=f"charge {customer}")(charge, customer)

        With `max_attempts`, a failed step is retried with exponential backoff: the delay starts at
        `repeat_ms`, and doubles up to a minute. 0 attempts means no limit. After the last attempt,
        the step raises `StepFailed`, which the function can catch:

            try:
                await app.step.options(max_attempts=5)(charge, order)
            except StepFailed:
                await app.step(refund, order)

        The run stays on its worker meanwhile. If the worker stops or dies, the next one continues
        the count. It calls at once, and that call counts only if the delay is over. An interrupted
        call does not count, so even `max_attempts=1` can call twice. If the run fails or is
        parked before the step ends, the count restarts.

        `timeout` ends an attempt of an `async def` with a `TimeoutError`. For a `def`, it needs
        `ritornello run --isolate`, which kills the process. If the function is called directly,
        without a run, only `timeout` and `thread` apply.

        In an `async def` function, `thread=True` executes a `def` step in a thread, so that it does
        not block other runs. `False` executes it on the event loop. The default is the app's
        `thread_steps`.

        With `always`, the step executes even if the run is cancelled. A step in `finally`, in
        `except`, or at the exit of a context manager does not need it.
        """
        try:
            if unknown:
                refuse_unknown("app.step.options", unknown, _OPTIONS)
            _check_name(name)
            attempts = None if max_attempts is None else attempts_of(max_attempts)
            in_thread = is_on(thread, "thread", default=self._tries.in_thread)
            always = is_on(always, "always", default=False)
            pause_s = number_of("repeat_ms", repeat_ms) / 1000
            tries = Tries(attempts, pause_s, timeout_of(timeout), in_thread, always)
        except (TypeError, ValueError) as error:
            # The values may come from the run's data, so the function may catch this error.
            if (task := current.get()) is not None:
                task.activation.warn_of_refusal(error)
            raise
        return type(self)(name, tries)


class Step(StepBase):
    """Calls functions, records their results, and does not repeat a call that is recorded."""

    @overload
    def __call__(
        self, call: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...

    @overload
    def __call__(
        self, call: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...

    def __call__(
        self, call: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Coroutine[Any, Any, Any]:
        """Call a function, and record its result, so that the call is not repeated.

        If the worker dies before the result is recorded, the function is called again. If the
        function raises an error, the run fails, and the next attempt calls the function again,
        unless the error is `final`: see `App.function`. The result gets the type of the function's
        return annotation. To run steps concurrently, use `asyncio.gather` or a task group.
        """
        work = bind_call(call, *args, **kwargs)
        task = current.get()
        if self._tries.timeout_s is not None:
            check_timeout(task, work)

        if task is None:
            refuse_elsewhere()
            warn_of_plain_call("app.step")
            return _do_without_run(work, self._tries)
        return task.activation.awaitable(self._do(task, work), "app.step")


IN_THREADS = Step(None, Tries(in_thread=True))  # `App.step` with `thread_steps`


async def _do_without_run(work: Callable[[], Any], tries: Tries) -> Any:  # noqa: ANN401 - any result
    """Do a step outside of a run: the function was called directly."""
    if tries.in_thread and may_block(work):
        return await InThread(work, nullcontext()).result(())

    async with asyncio.timeout(tries.timeout_s):
        returned = work()
        return await returned if inspect.isawaitable(returned) else returned
