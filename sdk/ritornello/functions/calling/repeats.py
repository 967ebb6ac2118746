"""Refuses a start whose key belongs to a job with other arguments, or another payload.

The answer to a start lacks the arguments, so they must be read. A start is refused only if they are
known to differ.
"""

from typing import Literal, get_args

from ritornello.common.log import Log
from ritornello.errors import KeyConflict, Outcome, SessionNotFound
from ritornello.functions.backend.routes import Answer, path_of
from ritornello.functions.backend.unsealing import Unsealer
from ritornello.functions.job_definition import JobDefinition
from ritornello.models import SessionView
from ritornello.runs.records import CANCEL, Call, call_of
from ritornello.sessions.client import Client
from ritornello.transport.rest import Ask
from ritornello.values.payload_checksums import are_repeats

StartConflict = Literal["compare", "return_existing"]

_START_CONFLICTS = get_args(StartConflict)

_log = Log("ritornello")


def check_on_conflict(on_conflict: StartConflict) -> None:
    if on_conflict not in _START_CONFLICTS:
        raise ValueError(f'on_conflict is {on_conflict!r}; use "compare" or "return_existing"')


async def refuse_other_arguments(
    definition: JobDefinition, view: SessionView, call: Call | bytes, client: Client
) -> None:
    """Raise `KeyConflict` if the job in `view` has other input than this call or payload."""
    if isinstance(call, bytes):
        path = _payload_difference(definition, view, call)
    else:
        opener = Unsealer(definition.access.backend.secrets, definition.name)
        first = await first_call(client, opener, view)
        path = None if first is None else definition.difference(first, call)
    if not path:
        return

    noun = definition.noun
    if any(message.name == CANCEL for message in view.messages):
        # The key is about to be free, so callers treat this like the cluster's refusal.
        phase = "cancelled"
        detail = (
            f"{noun} {view.id} is cancelled, and has the key until its cleanup has ended: start "
            "again after that, or use another key"
        )
    else:
        phase = view.phase
        other = "another payload" if isinstance(call, bytes) else "other arguments"
        detail = (
            f"{noun} {view.id} of {definition.name} has this key, and {other}: {path} differs. "
            f'Use another key, or pass on_conflict="return_existing" to get that {noun}'
        )
    fields = {"detail": detail, "holder": view.id, "phase": phase}
    raise KeyConflict({"code": "key_conflict", "outcome": Outcome.NOT_APPLIED.value, **fields})


def _payload_difference(definition: JobDefinition, view: SessionView, payload: bytes) -> str | None:
    if _has_first_payload(view):
        return definition.difference(view.chunks[0], payload)

    is_repeat = are_repeats(view.checksum, definition.checksum_of(payload))
    if is_repeat is None and not definition.has_warned_of_repeat:
        definition.has_warned_of_repeat = True
        _log.warning(
            "a job of %s counts as a repeat of job %s by its key alone. Their payloads cannot be "
            "compared, because that job was enqueued with another payload type, or without a "
            "checksum",
            definition.name,
            view.id,
            extra={"code": "repeat_not_compared"},
        )
    return "its checksum" if is_repeat is False else None


def _has_first_payload(view: SessionView) -> bool:
    """Whether a job is known to have the payload with which it was enqueued.

    Each delivery, its end, and each chunk add a revision. Any other may be from `replace`.
    """
    if view.phase == "done" or not view.chunks:
        return False
    ended_attempts = view.attempts - 1 if view.phase == "active" else view.attempts
    return view.revision == view.attempts + ended_attempts + len(view.chunks)


async def first_call(client: Client, opener: Unsealer, view: SessionView) -> Call | None:
    """The call that has started a run. None if it is unknown."""
    if view.phase != "done":
        call = call_of(opener.session(view).chunks[0]) if view.chunks else None
        return None if call is None or call.restarted else call

    # The result has replaced the call, so only the run's history can still have it.
    try:
        ask = Ask("GET", path_of(view.id), is_json=True)
        ended = opener.answer(await client._rest(ask, Answer, None))
    except SessionNotFound:
        return None
    if not isinstance(ended.args, list) or ended.restarted:
        return None
    return Call(ended.function, ended.args, ended.kwargs or {})
