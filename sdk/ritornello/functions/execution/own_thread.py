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
from typing import Any
from weakref import ref

from ritornello.functions.execution.activation import OWN_THREAD, current, doing, within

_UNSET = object()

# In a thread of a function: tells whether the thread still works for the function.
_is_elsewhere: ContextVar[Callable[[], bool]] = ContextVar("ritornello_thread", default=bool)

blocking: set[object] = set()
"""The activations of `def` functions in this process."""


def refuse_elsewhere() -> None:
    """Call this outside of a run. Raises RuntimeError if a function has started this thread."""
    if _is_elsewhere.get()() and doing.get() is None:
        raise RuntimeError(OWN_THREAD)


def check_thread() -> None:
    """Like `refuse_elsewhere`. While a `def` function runs, it refuses older threads too."""
    refuse_elsewhere()
    if blocking and current.get(_UNSET) is _UNSET:
        raise RuntimeError(OWN_THREAD)


@cache
def watch_threads() -> None:
    """From now on, mark the threads and the jobs for pools that functions start."""
    start = threading.Thread.start
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_marked(self: threading.Thread) -> None:
        if (task := current.get()) is not None:
            # The thread of a library may outlive the function, and then work for other code.
            activation = ref(task.activation)
            is_open = lambda: (found := activation()) is not None and found.is_open  # noqa: E731
            vars(self)["run"] = partial(_marked, is_open, self.run)
        start(self)

    @wraps(submit)
    def submit_marked(self: Any, fn: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:  # noqa: ANN401
        if current.get() is None:
            return submit(self, fn, *args, **kwargs)
        with within(None):  # the threads of the pool are not the function's
            if any(one.__name__ == "InterpreterPoolExecutor" for one in type(self).__mro__):
                return submit(self, fn, *args, **kwargs)  # a mark cannot leave this interpreter
            return submit(self, _marked, lambda: True, partial(fn, *args, **kwargs))

    threading.Thread.start = start_marked  # type: ignore[method-assign]
    ThreadPoolExecutor.submit = submit_marked  # type: ignore[method-assign]


def _marked(is_elsewhere: Callable[[], bool], call: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any job
    token = _is_elsewhere.set(is_elsewhere)
    try:
        return call()
    finally:
        _is_elsewhere.reset(token)
