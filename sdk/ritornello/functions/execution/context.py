"""Tells the calling code which task or step of a function it is in, if any."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NoReturn
from zlib import crc32

import msgspec
from msgspec.structs import replace

from ritornello.errors import DeadlineExceeded, RunParked
from ritornello.functions.core.interruptions import Cancelled, follows
from ritornello.functions.core.waits import (
    Branch,
)
from ritornello.functions.definition import Definition
from ritornello.functions.execution.clean_ups import may_catch, works_for_clean_up
from ritornello.functions.execution.frames import handled_by_callers
from ritornello.functions.execution.left_waits import leaves_runs, mark_handled
from ritornello.functions.execution.tries import Tries
from ritornello.functions.log import log
from ritornello.functions.values.exact import exact_checksums
from ritornello.functions.values.mutations import (
    Contents,
    surroundings_in,
)
from ritornello.functions.values.stored_errors import OwnNote, as_own
from ritornello.runs.checksums import call_key
from ritornello.runs.records import Record
from ritornello.verdicts import Park

if TYPE_CHECKING:
    from ritornello.functions.execution.activation import Activation

_OTHER_KEY = (
    "%s of run %s has other arguments than in its failed attempt, so it gets a new key. To keep "
    "the key, give the step a name, with app.step.options(name=...)"
)
_SAME_KEY = (
    "%s of run %s keeps its key after the rewind, although a new id, a time or the state of an "
    "object differs. If such a value must count, let a step return it, and pass it as an argument"
)
_CLEAN_UP_PUT_OFF = (
    "the cleanup has not run, because the awaited run can still do its work. Let that run end, or "
    "cancel this one. To give up at once, catch this error, and cancel the awaited run"
)
_UNORDERED = (
    "asyncio.as_completed got a set or an iterator of coroutines, so a replay could mix up their "
    "results: give it a list, as in as_completed([work(one) for one in items])"
)


class Left(BaseException):
    """Interrupts a function. Not an `Exception`, so that the function does not catch it."""


class Task(Branch):
    """A task of a function, in an activation."""

    __slots__ = ("activation", "began_undoing", "has_operations", "is_unordered")

    def __init__(self, activation: Activation, parent: Task | None = None) -> None:
        super().__init__(parent)
        self.activation = activation
        self.has_operations = False
        self.is_unordered = False  # whether the task may have another number in a replay
        self.began_undoing = parent is not None and parent.is_undoing()
        if parent is not None:
            self.undoes = self.began_undoing
            self.is_aside = parent.is_aside or (self.undoes and parent.parent is None)
            self.is_unordered = parent.is_unordered

    def begin(self) -> None:
        """Call this for each operation. Raises RuntimeError in another thread."""
        if threading.get_ident() != self.activation.thread:
            self.activation.refuse_thread(self.activation.program_line())
        self.has_operations = True
        if (error := sys.exception()) is not None and leaves_runs(error):
            self._put_off_clean_up(error)
            mark_handled(error)

    def _put_off_clean_up(self, error: BaseException) -> None:
        """End the attempt instead of undoing steps for a child that is late or parked."""
        activation = self.activation
        cancel_ms = activation.scheduler.cancel_ms
        is_cancelled = cancel_ms is not None and cancel_ms <= activation.clock_ms
        if is_cancelled or activation.scheduler.is_replaying:
            return
        if not isinstance(error, Exception) or isinstance(error, activation.definition.final):
            return
        # A function that names the error's class has decided what to do about the child.
        kinds = (RunParked,) if follows(error, RunParked) else (DeadlineExceeded, TimeoutError)
        if works_for_clean_up() and not any(map(may_catch, (*kinds, type(error)))):
            error.add_note(OwnNote(_CLEAN_UP_PUT_OFF))
            activation.scheduler.drop_timeouts()
            activation.stop(error)

    def count(self) -> int:
        """Like `begin`, and return the number of the operation."""
        self.begin()
        if self.is_unordered:
            self.activation.park(_UNORDERED)
        self.asked += 1
        while (self.path, self.asked) in self.activation.journal.claimed:
            self.asked += 1
        return self.asked

    def is_undoing(self) -> bool:
        """Whether a step or sleep that the function calls now must not raise `Cancelled`.

        While the function handles any exception, its steps may be undoing others.
        """
        return self.handles_error() or self.is_undoing_for_cancel()

    def is_undoing_for_cancel(self) -> bool:
        """Whether the task is in `except Cancelled`, or began in an `except` block."""
        self.handles_error()
        if self.began_undoing or not self.undoes:
            return self.began_undoing
        return any(follows(error, Cancelled) for error in (sys.exception(), *handled_by_callers()))

    def handles_error(self) -> bool:
        """Whether the task is in an `except` block. If that is for `Cancelled`, sets `undoes`.

        If a wait ends with an exception, Python hides the `except` blocks of the callers until the
        task waits again. So call this before such waits too.
        """
        error = sys.exception()
        if error is None or error is self.activation.outer_error:
            return False
        self.undoes = self.undoes or follows(error, Cancelled)
        return True


class Work(msgspec.Struct, eq=False):
    """What a step does."""

    activation: Activation
    call: Callable[[], Any]
    tries: Tries
    kind: Any  # the annotated type of the result
    record: Record = Record()  # set when the step begins; the step may add to its record
    # For a step that starts runs: returns their function and keys, given the step's key
    starts: Callable[[str], tuple[Definition, list[str]]] | None = None
    before: dict[str, Contents] | None = None  # a snapshot of what the step may change
    # All arguments, or none if the record's checksums cover them
    values: tuple[Any, ...] = ()
    attempt: int = 0  # only counted if the step has `max_attempts` of its own
    _is_doubtful: bool = False  # whether the step keeps its key after a rewind despite other values
    _key: str = ""

    def compare(self) -> None:
        """Add the `variant` to the record. Call this before the step can change its arguments."""
        record = self.record
        activation = self.activation
        if record.name is not None or record.variant is not None:
            return

        if self.values or self.before:
            state = surroundings_in(self.before or {})
            checksums = exact_checksums(self.values, state, activation.known)
            number, self._is_doubtful = activation.journal.variant_of(record, checksums)
            self.record = replace(record, variant=(*checksums, number))

    @property
    def key(self) -> str:
        """An idempotency key, which stays the same even if the step moves in the code."""
        if not self._key:
            self.compare()
            self._key = self._new_key()
            if self._is_doubtful:
                log.warning(
                    _SAME_KEY,
                    self.record,
                    self.activation.run_backend.view.id,
                    extra={"code": "step_key_kept"},
                )

            # Warn if the step at the same position had another key when it failed.
            trouble = self.activation.journal.trouble
            new_key = self.used_key
            old_key = trouble.key if trouble and trouble.step == self.record.step else None
            if old_key and new_key and old_key[:2] == new_key[:2] and old_key != new_key:
                log.warning(
                    _OTHER_KEY,
                    self.record,
                    self.activation.run_backend.view.id,
                    extra={"code": "step_key_changed"},
                )
        return self._key

    @property
    def used_key(self) -> tuple[str, int, int] | None:
        """`Trouble.key`, for a step without a name that has asked for its key."""
        record = self.record
        if not record.n or not self._key:
            return None
        return record.task, record.n, crc32(self._key.encode())

    def _new_key(self) -> str:
        view = self.activation.run_backend.view
        journal = self.activation.journal
        record = self.record
        step = record.name or (call_key(record), record.times)
        parts: tuple[object, ...] = view.created_ms, journal.call.at, journal.anew, step

        if record.name is None and journal.has_other_amounts(record):
            parts = (*parts, record.amounts)
        if record.variant and record.variant[2]:
            parts = (*parts, "variant", record.variant[2])
        # Nodes may see this key, for example as the key of a child. So hash it with the secret.
        if (seal := self.activation.run_backend.seal) is not None:
            parts = (seal.hashed("key", parts),)
        return f"{view.id}-{blake2b(msgspec.json.encode(parts), digest_size=10).hexdigest()}"


current: ContextVar[Task | None] = ContextVar("ritornello_task", default=None)
"""The current task. None outside a run, and inside a step."""

current_step: ContextVar[Work | None] = ContextVar("ritornello_step", default=None)
"""The current step."""


@contextmanager
def within(task: Task | None) -> Iterator[None]:
    token = current.set(task)
    try:
        yield
    finally:
        current.reset(token)


def refuse(error: Exception) -> NoReturn:
    """Refuse a call that can never work. End the attempt, so that no `except` can hide that."""
    task = current.get()
    if task is None:
        raise error

    # An old journal may go on after a caught refusal, so a replay must be able to catch it too.
    activation = task.activation
    if threading.get_ident() != activation.thread or not activation.scheduler.is_new:
        activation.warn_of_refusal(error)
        raise error
    if isinstance(error, Park):
        activation.park(error.reason)
    line = activation.program_line()
    error.add_note(OwnNote(f"in {line.file}, line {line.number}"))
    activation.own_refusal = activation.own_refusal or as_own(error)
    activation.stop(activation.own_refusal)
