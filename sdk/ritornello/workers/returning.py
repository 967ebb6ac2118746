"""Returning means done: turns what a handler has returned into its verdict.

A value is the job's result. But a handler that has made a verdict without returning it, or whose
own verdict has failed, has meant something else. Its job is not done.
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from ritornello.common.interruptions import LaterBase
from ritornello.common.log import Log
from ritornello.common.made_verdicts import watch_verdicts
from ritornello.common.unawaited import refuse_unawaited, refuse_unawaited_async, watch_calls
from ritornello.sessions.session_base import TOLD_TO_STOP, HeldSession
from ritornello.values.encoding import NotKept, UnknownType, encode
from ritornello.values.messages import write_message
from ritornello.verdicts import Finish, Park, Remove, Store, Verdict
from ritornello.workers.postponing import store_for

_log = Log("ritornello.worker")

_REMOVE = Remove()
_RESULT = "its result"
_JSON_WORD = re.compile(r"\s*+(?:-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?|true|false|null)?\s*")
_AMBIGUOUS_TEXT = (
    "its result is text that job.result() would read as a number, a bool or None. Return the "
    "value without Finish, or add its type to the handler's return annotation"
)


@dataclass(frozen=True, slots=True)
class Keeping:
    """How the results of a handler are kept."""

    keep_s: float | None = None  # None without the option `keep`
    result_type: Any = Any
    needs_result: bool = False  # None does not fit `result_type`


class VerdictNotApplied(RuntimeError):
    """A handler has returned after its own verdict had failed."""


async def call_async(
    handle: Callable[[Any], Awaitable[object]], keeping: Keeping, session: HeldSession
) -> Verdict | None:
    """Call a handler, and return its verdict: see `verdict_for`."""
    calls = watch_calls()
    made_verdicts = watch_verdicts()
    returned = await handle(session)
    if calls:
        await refuse_unawaited_async(calls)
    return verdict_for(returned, session, made_verdicts, keeping)


def call_sync(
    handle: Callable[[Any], object], keeping: Keeping, session: HeldSession
) -> Verdict | None:
    """Like `call_async`, for a `def` handler."""
    calls = watch_calls()
    made_verdicts = watch_verdicts()
    returned = handle(session)
    if calls:
        refuse_unawaited(calls)
    return verdict_for(returned, session, made_verdicts, keeping)


def verdict_for(
    returned: object, session: HeldSession, unused: Sequence[object], keeping: Keeping
) -> Verdict | None:
    """The verdict for a returned value. None if the handler has ended the session itself.

    `unused` has the other verdicts that the handler has made. Raises `Park` if it has dropped one,
    and `VerdictNotApplied`.
    """
    if returned is not None:
        if isinstance(returned, Finish):
            return _complete_finish(returned, session, keeping)
        if isinstance(returned, Verdict):
            return returned
        if isinstance(returned, LaterBase):
            return store_for(returned, session)

    if session._core_held.is_told_to_stop and session.is_held:  # it has caught the cancellation
        return Store(None, TOLD_TO_STOP, "shutdown")
    if unused or session._has_tried_verdict or session._has_verdict:
        if not session.is_held:
            return None
        if session._has_tried_verdict:
            raise VerdictNotApplied(
                "the handler has returned, but its own verdict has failed, or its transaction was "
                "not committed. If the work is done nevertheless, return ritornello.Remove()"
            )
        for verdict in unused:
            if getattr(verdict, "__traceback__", None) is None:  # else it was raised, and caught
                raise _park_for_dropped(verdict, session)

    if returned is not None or keeping.needs_result:
        return _finish_with(returned, session, keeping)
    # Nobody can ask for such a job, and an event log would fill the memory with them.
    if session._view.key is None and not keeping.keep_s and not session._has_published:
        return _REMOVE
    return Finish(b"null", keeping.keep_s)


def _complete_finish(finish: Finish, session: HeldSession, keeping: Keeping) -> Finish | Park:
    """Apply the handler's `keep` and return annotation to its own `Finish`."""
    if finish.keep is None and keeping.keep_s is not None:
        finish = replace(finish, keep=keeping.keep_s)

    result = finish.result
    if keeping.result_type is Any or type(keeping.result_type) is UnknownType:
        # Readers of `SessionView.data` need the text unchanged, so `Job` cannot tell it from JSON.
        has_job = session._payload_type is not None
        if has_job and isinstance(result, str) and _JSON_WORD.fullmatch(result):
            return session._park_for_result(_AMBIGUOUS_TEXT)
    elif isinstance(result, str) or (isinstance(result, bytes) and result):
        with suppress(NotKept):  # it may be the JSON of a result
            return replace(finish, result=bytes(encode(result, keeping.result_type, _RESULT)))
    return finish


def _finish_with(result: object, session: HeldSession, keeping: Keeping) -> Finish | Park:
    try:
        if keeping.result_type is Any:
            data = write_message(result, _RESULT)
        else:
            data = bytes(encode(result, keeping.result_type, _RESULT))
    except NotKept as error:
        return session._park_for_result(error.reason)
    return Finish(data, keeping.keep_s)


def _park_for_dropped(verdict: object, session: HeldSession) -> Park:
    name = type(verdict).__name__
    reason = f"its handler made a {name}, but dropped it"
    _log.error(
        "%s is not done: %s. %s the %s. If the work is done, return ritornello.Remove() or "
        "ritornello.Finish(result)",
        session._log_label,
        reason,
        "Raise or return" if isinstance(verdict, Exception) else "Return",
        name,
        extra={"code": "no_verdict"},
    )
    return Park(reason)
