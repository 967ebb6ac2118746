"""Gives a task the same number in each replay, where asyncio's own tasks would differ.

`as_completed` makes its tasks in the order of a set. `wait_for` made one in Python 3.11, and
runs that began there still count it.
"""

import asyncio
from collections.abc import Callable, Collection, KeysView
from collections.abc import Set as AbstractSet
from types import FrameType
from typing import Any

from ritornello.functions.core.journal import Diverged
from ritornello.functions.event_loop.internals import is_inline_wait_for
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import Task, current


def listed_in(awaitables: object) -> list[Any] | None:
    """The coroutines of an `as_completed` in their order. None for a set or an iterator."""
    if not isinstance(awaitables, Collection):
        return None

    is_set = isinstance(awaitables, AbstractSet) and not isinstance(awaitables, KeysView)
    calls = [call for call in dict.fromkeys(awaitables) if not asyncio.isfuture(call)]
    is_unclear = (is_set and len(calls) > 1) or not all(map(asyncio.iscoroutine, calls))
    return None if is_unclear else calls


def counts_as_task(activation: Activation) -> bool:
    """Whether the run numbers the operations in `wait_for` as those of a task.

    An old journal does not say, and its writer may have had Python 3.11.
    So while such a journal does not fit, each second attempt tries the other way.
    """
    journal = activation.journal
    if not journal.wait_for:
        has_diverged = journal.trouble and journal.trouble.error.startswith(Diverged.__name__)
        is_other = bool(
            has_diverged and journal.unasked and activation.run_backend.failures % 2 == 0
        )
        activation.scheduler.chose("task" if is_other else "inline")
    return journal.wait_for == "task"


def enter_wait_for(parent: Task, caller: FrameType) -> Callable[[], None] | None:
    """If a timer is of a `wait_for` that has no task but counts as one, begin that task.

    Returns a function that ends it. `caller` has started the timer.
    """
    if not is_inline_wait_for(caller) or not counts_as_task(parent.activation):
        return None
    child = Task(parent.activation, parent)
    parent.activation.scheduler.task_begun()
    current.set(child)

    def end() -> None:
        if current.get() is child:  # the garbage collector may call this anywhere
            current.set(parent)

    return end
