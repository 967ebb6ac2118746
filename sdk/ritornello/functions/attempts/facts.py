"""Finds out what `core.admission` and `core.ending` must know. Most of it can cost a request."""

from contextlib import suppress

from ritornello.errors import (
    RitornelloError,
)
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.core.ending import longest_pause_ms
from ritornello.functions.core.interruptions import is_cancel_in
from ritornello.functions.core.journal import Diverged
from ritornello.functions.core.reports import Misfit, Report
from ritornello.functions.definition import Definition, time_text
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.clean_ups import has_passed_cancel_handler, is_from_clean_up
from ritornello.models import Policy, SessionMessage
from ritornello.runs.records import (
    CANCEL,
)

_UNKNOWN_PATCH = "the run has the patch {!r}. Start a worker with the code that has this patch"


async def others_for(
    report: Report, run_backend: RunBackend, activation: Activation | None
) -> int | None:
    """Decline a run that does not fit, and count the live workers that may do better.

    Returns None if the cluster cannot tell. Adds advice to the text of the report's error.
    """
    error = report.error
    if report.misfit is Misfit.UNKNOWN_NAME and activation is not None:
        return int(await activation.hands_back())

    if isinstance(error, Diverged) and activation is not None:
        patches = [name for kind, name in activation.journal.unknown if kind == "patch"]
        if patches:
            error.args = (f"{error.what}: {_UNKNOWN_PATCH.format(patches[-1])}",)

    others = await run_backend.decline()
    if error is not None and others == 0 and report.misfit in {Misfit.CODE, Misfit.TYPES}:
        error.args = (f"{error} (no live worker has code that fits)",)
    return others


async def has_cancel(activation: Activation) -> bool:
    """Whether a message cancels the run."""
    run_backend = activation.run_backend
    has_messages = run_backend.view.messages or activation.inbox or run_backend.has_mail
    if not has_messages or run_backend.loss is not None:
        return False
    return is_cancel_in(await _messages_of(activation), activation.journal.taken)


async def _messages_of(activation: Activation) -> tuple[SessionMessage, ...]:
    run_backend = activation.run_backend
    messages = await activation.read_messages() if run_backend.has_mail else activation.messages
    return *run_backend.view.messages, *messages


async def has_missed_cancel(activation: Activation | None, error: Exception | None) -> bool:
    """Whether the run is cancelled, and its function has stopped without skipping a cleanup.

    This is false if a step has failed or has raised `Park`, if a cleanup has failed, or if the code
    does not fit the journal. Then a retry or a repair lets the function clean up.
    """
    if activation is None or not await has_cancel(activation):
        return False

    scheduler = activation.scheduler
    if scheduler.has_raised_cancelled or scheduler.failure is not None or scheduler.is_replaying:
        return False
    if activation.skips_clean_up or (error is not None and _leaves_clean_up(activation, error)):
        return False
    return scheduler.end is None or scheduler.end is activation.own_refusal


def _leaves_clean_up(activation: Activation, error: Exception) -> bool:
    """Whether an error comes from a cleanup, or may have skipped an `except Cancelled`."""
    step = activation.step_with(error)
    if step is not None and step.is_spared:
        return True
    if is_from_clean_up(error) or has_passed_cancel_handler(error):
        return True
    members = error.exceptions if isinstance(error, ExceptionGroup) else ()
    return any(_leaves_clean_up(activation, member) for member in members)


def why_overdue(activation: Activation) -> str:
    """Explain which deadline has caused `Cancelled`. Empty if somebody has cancelled the run."""
    if CANCEL in activation.heard:
        return ""
    deadline_s = activation.definition.deadline_s
    if deadline_s is not None and activation.is_late:
        return f"it has not ended within its deadline of {time_text(deadline_s)}"
    return "it has undone its steps at an earlier deadline: rewind it to before that"


async def is_in_order(definition: Definition) -> bool:
    """Whether the runs of a group wait for each other. An operator may have set that."""
    policy = await _policy_of(definition)
    return bool(definition.defaults.get("in_order") if policy is None else policy.in_order)


async def retry_ms(definition: Definition, run_backend: RunBackend) -> int:
    """The latest time at which a run that fails now is retried. Now, if that is unknown."""
    policy = await _policy_of(definition) if run_backend.loss is None else None
    return run_backend.now_ms + (
        0 if policy is None else longest_pause_ms(policy, run_backend.failures)
    )


async def _policy_of(definition: Definition) -> Policy | None:
    with suppress(RitornelloError):
        return (await definition.access.client.theme(definition.theme)).policy
    return None
