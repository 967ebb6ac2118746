"""The current task and step of a function, as context variables."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from inspect import iscoroutine
from typing import TYPE_CHECKING, Any

import msgspec

from ritornello.functions.interruptions import follows_cancel
from ritornello.functions.journal import Record, call_key
from ritornello.verdicts import Park

if TYPE_CHECKING:
    from ritornello.functions.activation import Activation


class Branch:
    """A task of a function. The task's operations run one after another."""

    __slots__ = ("activation", "asked", "begun", "failure", "parent", "path", "spared", "undoes")

    def __init__(
        self, activation: "Activation", parent: "Branch | None" = None, path: str = ""
    ) -> None:
        self.activation = activation
        self.parent = parent
        self.path = path
        self.asked = 0  # number of operations
        self.begun = 0  # number of child tasks
        # The failed step of this task or of a child task, with its error. After a failure, the task
        # may not begin another operation, because the next attempt repeats the failed step.
        self.failure: tuple[str, BaseException] | None = None if parent is None else parent.failure
        self.undoes = False  # whether no later operation of this task raises `Cancelled`
        self.spared: set[int] = set()  # numbers of the operations that do not raise it

    def is_undoing(self) -> bool:
        """Whether a call that the function makes now must not raise `Cancelled`.

        While the function handles any exception, its steps may be undoing others.
        """
        error = sys.exception()
        if error is None or error is self.activation.outer_error:
            return self.undoes
        self.undoes = self.undoes or follows_cancel(error)
        return True

    def child(self) -> "Branch":
        """Create the branch of a new child task."""
        self.begun += 1
        self.activation.has_tasks = True
        path = f"{self.path}.{self.begun}" if self.path else str(self.begun)
        child = Branch(self.activation, self, path)
        child.undoes = self.activation.can_undo and self.is_undoing()
        return child

    def has_failed(self, step: str, error: BaseException) -> None:
        activation = self.activation
        if isinstance(error, Exception) and activation.failure is None:  # no cancellation
            activation.failure, activation.failed_step = error, step
        branch: Branch | None = self
        while branch is not None:
            branch.failure = branch.failure or (step, error)
            branch = branch.parent


current: ContextVar[Branch | None] = ContextVar("ritornello_branch", default=None)
"""The current task. None outside a run, and inside a step."""


@dataclass(slots=True, eq=False)
class Asked:
    """A step that a function has called."""

    activation: "Activation"
    record: Record
    undoes: bool = False  # whether the step may undo others, so it does not raise `Cancelled`

    @property
    def key(self) -> str:
        """An idempotency key, which stays the same even if the step moves in the code."""
        session, journal = self.activation.session, self.activation.journal
        record = self.record
        step = record.name or (call_key(record), record.times)
        parts = session.created_ms, journal.call.at, journal.anew, step
        return f"{session.id}-{blake2b(msgspec.json.encode(parts), digest_size=10).hexdigest()}"


doing: ContextVar[Asked | None] = ContextVar("ritornello_step", default=None)
"""The current step."""


def step_key() -> str:
    """Return an idempotency key for the current step. A repeated step has the same key.

    Pass the key to a payment provider, for example. Then a customer is not charged twice if the
    worker dies after the charge, but before the result is recorded.
    """
    asked = doing.get()
    if asked is None:
        raise RuntimeError("step_key() works only in a function that app.step() calls")
    return asked.key


def bind_call(call: Any, /, *args: Any, **kwargs: Any) -> partial[Any]:  # noqa: ANN401 - of any step
    """Bind the arguments of a step. Raises `Park` if `call` is not a function."""
    if callable(call):
        return partial(call, *args, **kwargs)
    if iscoroutine(call):
        call.close()
    raise Park(
        f"a step takes a function and its arguments, not {type(call).__name__}: "
        "write app.step(charge, order), not app.step(charge(order))"
    )


def exit_error(error: SystemExit) -> RuntimeError:
    """Turn a `SystemExit` into an error: otherwise each attempt would end another worker."""
    return RuntimeError(f"a function must not call exit({error}): return, or raise an error")


@contextmanager
def within(branch: Branch | None) -> Iterator[None]:
    """Set the current task for the calls in this block."""
    token = current.set(branch)
    try:
        yield
    finally:
        current.reset(token)
