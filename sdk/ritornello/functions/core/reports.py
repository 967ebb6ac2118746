"""Describes how an attempt has gone, for `ending`."""

from enum import auto

from msgspec import Struct, ValidationError

from ritornello.errors import SecretMissing
from ritornello.functions.core.event_scheduler import EventScheduler
from ritornello.functions.core.interruptions import Cancelled
from ritornello.functions.core.journal import Diverged, Journal
from ritornello.functions.values.stored_errors import as_own
from ritornello.runs.choices import Choices
from ritornello.verdicts import Park, Store


class Misfit(Choices):
    """Why another worker may do better with a run."""

    SECRET = auto()  # this worker lacks a secret
    CODE = auto()  # its code cannot begin the run, or takes another path than the journal
    TASK = auto()  # its code lacks the run's task, or the task does not take the arguments
    TYPES = auto()  # the run is new, and an argument has the wrong type
    EARLY_ERROR = auto()  # the function fails where other code has come further
    UNKNOWN_NAME = auto()  # the run has a patch or a named step that the code has not asked for


class Report(Struct, frozen=True):
    """How an attempt has gone. An empty report means that the function has returned."""

    error: Exception | None = None  # raised by the function, by a step, or by the worker
    misfit: Misfit | None = None
    verdict: Store | Park | None = None  # the function waits, or its result was not stored
    spent: str = ""  # how the run has used up its attempts before this one
    restarts: bool = False
    has_raised_cancelled: bool = False  # an operation has raised `Cancelled`
    is_cancelled: bool = False  # the function has let `Cancelled` pass
    has_new_cancel: bool = False  # the run was cancelled while the function failed
    overdue: str = ""  # the reason, if a deadline has caused `Cancelled`


RETURNED = Report()


def report_of(
    scheduler: EventScheduler, raised: BaseException | None, leaves: Store | None, *, restarts: bool
) -> Report:
    """Describe an activation that has stopped. Raises errors such as `KeyboardInterrupt`."""
    # `Cancelled` is no failure, but the other errors in its exception group are.
    is_cancelled = isinstance(raised, Cancelled)
    if is_cancelled:
        raised = None
    elif isinstance(raised, BaseExceptionGroup):
        cancels, others = raised.split(Cancelled)
        if cancels is not None:
            is_cancelled = True
            raised = others

    error = scheduler.unawaited if raised is None else raised  # an error can be false
    if isinstance(scheduler.end, BaseException):
        error = scheduler.end
    if error is not None and not isinstance(error, Exception):
        raise error

    has_left = error is None and leaves is not None
    return Report(
        error,
        None if has_left else _misfit_of(scheduler, error),
        leaves,
        restarts=restarts,
        has_raised_cancelled=scheduler.has_raised_cancelled,
        is_cancelled=is_cancelled,
    )


def _misfit_of(scheduler: EventScheduler, error: Exception | None) -> Misfit | None:
    if isinstance(error, Diverged):
        return Misfit.CODE
    if error is not None and scheduler.failure is None:  # no step has failed
        # The worker could not open a message or a result.
        if isinstance(error, SecretMissing) and error is scheduler.end:
            return Misfit.SECRET
        if scheduler.journal.unasked:
            return Misfit.EARLY_ERROR
    return Misfit.UNKNOWN_NAME if scheduler.journal.unknown else None


def unreadable(error: TypeError | SecretMissing, journal: Journal | None) -> Report:
    """Describe an attempt that cannot read the journal of its run, or the arguments in it."""
    if isinstance(error, SecretMissing):
        return Report(error, Misfit.SECRET)
    is_new = journal is not None and not journal.has_operations
    is_wrong_type = isinstance(error.__cause__, ValidationError)
    return Report(as_own(error), Misfit.TYPES if is_new and is_wrong_type else Misfit.CODE)
