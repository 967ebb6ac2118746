"""Refuses the operations of a run in threads that its function has started.

Such a thread does not have the function's context. So a step there would be an ordinary call, and
each replay would repeat it. Python does not record a thread's starter. Therefore this module
wraps the two methods that hand work to one. For other callers, they do the same as before.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, partial, wraps
from types import MethodType
from typing import Any, NamedTuple
from weakref import ref

from ritornello.functions.execution.activation import OWN_THREAD, Activation
from ritornello.functions.execution.context import current, current_step, within
from ritornello.functions.execution.frames import Line, callers, module_of
from ritornello.functions.log import handled_session
from ritornello.functions.values.stored_errors import as_own

_UNSET = object()

# In a thread that a function has started, this holds a check. The check raises an error as long as
# the thread works for the function.
_refuse: ContextVar[Callable[[], object]] = ContextVar("ritornello_thread", default=bool)

blocking: set[object] = set()
"""The activations of `def` functions in this process."""


class Job(NamedTuple):
    """Where a function has given work to a pool of threads."""

    activation: Activation
    line: Line
    modules: list[str]  # those of the calling frames


class _ThisThread(threading.local):
    # No context variable, because a job of `asyncio.to_thread` brings its own context.
    job: Job | None = None


this_thread = _ThisThread()


def refuse_elsewhere() -> None:
    """Call this outside of a run. Raises RuntimeError if a function has started this thread."""
    if current_step.get() is None:
        _refuse.get()()


def check_thread() -> None:
    """Like `refuse_elsewhere`. While a `def` function runs, it refuses older threads too.

    The thread of a handler belongs to no function.
    """
    refuse_elsewhere()
    if blocking and current.get(_UNSET) is _UNSET and handled_session.get() is None:
        raise as_own(RuntimeError(OWN_THREAD))


@cache
def watch_threads() -> None:
    """From now on, mark the threads and the jobs for pools that functions start."""
    start = threading.Thread.start
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_marked(self: threading.Thread) -> None:
        if (task := current.get()) is not None:
            refuse = partial(_refuse_if_open, ref(task.activation), task.activation.program_line())
            run = self.run
            # It must stay a method: Sentry calls its `__func__` with the thread.
            vars(self)["run"] = MethodType(lambda _: _call_marked(refuse, run), self)
        start(self)

    @wraps(submit)
    def submit_marked(self: Any, fn: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:  # noqa: ANN401
        if (task := current.get()) is None:
            return submit(self, fn, *args, **kwargs)
        line = task.activation.program_line()
        refuse = partial(task.activation.refuse_thread, line)
        job = Job(task.activation, line, [module_of(frame) for frame in callers()])
        with within(None):  # the threads of the pool are not the function's
            if any(base.__name__ == "InterpreterPoolExecutor" for base in type(self).__mro__):
                return submit(self, fn, *args, **kwargs)  # a mark cannot leave this interpreter
            return submit(self, _call_marked, refuse, partial(fn, *args, **kwargs), job)

    threading.Thread.start = start_marked  # type: ignore[method-assign]
    ThreadPoolExecutor.submit = submit_marked  # type: ignore[method-assign]


def _refuse_if_open(reference: ref[Activation], line: Line) -> None:
    """Refuse only while the function runs. A library's thread may later work for other code."""
    activation = reference()
    if activation is not None and activation.is_open:
        activation.refuse_thread(line)


def _call_marked(
    refuse: Callable[[], None], call: Callable[[], Any], job: Job | None = None
) -> Any:  # noqa: ANN401 - a job may return anything
    token = _refuse.set(refuse)
    this_thread.job = job
    try:
        return call()
    finally:
        this_thread.job = None
        _refuse.reset(token)
