"""Reads the state of a schedule: the session with the key `schedule`, whose call has a time."""

import asyncio
import sys
from typing import Literal, NamedTuple

import msgspec
from msgspec import Struct

from ritornello_api.gateway import Gateway
from ritornello_state import Cause, Phase
from ritornello_state.limits import TIME_MAX_MS

RemovedBy = Literal["worker", "cancel"]

_ERROR_CHARS = 300
_AT_ONCE = 200  # themes to read before the event loop can do other work


class _Call(Struct):
    function: str = ""
    at: int | None = None
    failing: str = ""  # set by a round that fails, until one returns


class Plan(NamedTuple):
    """The session of a schedule, or how it was removed."""

    session_id: int = 0  # 0 if the session is missing or done
    at_ms: int | None = None
    has_begun: bool = False
    error: str = ""  # from a failure until a success
    removed_by: RemovedBy | None = None
    removed_ms: int | None = None


def plan_of(gateway: Gateway, theme: int) -> Plan:
    """The state of a function's schedule."""
    session = gateway.schedule(theme)
    if session is None:
        function = gateway.function(theme)
        removal = None if function is None else function.removal
        if removal is None:
            return Plan()
        by: RemovedBy = "worker" if removal.is_abandoned else "cancel"
        return Plan(0, _call_in(removal.call).at, removal.has_begun, "", by, removal.at_ms)
    call = _call_in(session.chunks[0] if session.chunks else b"")
    error = call.failing
    for one in session.history if call.at is not None else ():
        # Earlier rounds have ended before this one was due.
        if one.cause == Cause.FAILED and one.last_ms >= (call.at or 0):
            error = one.reason or "it has failed"
    if session.phase is Phase.PARKED and call.at is not None:
        error = session.last_reason or "it is parked"
    line = error.strip().partition("\n")[0][:_ERROR_CHARS]
    return Plan(session.session_id, call.at, len(session.chunks) > 1, line)


async def failing_schedules(gateway: Gateway) -> list[int]:
    """The themes whose schedule is failing, whether they are declared or not."""
    found: list[int] = []
    for number, theme in enumerate(gateway.some_theme_ids(sys.maxsize), 1):
        if gateway.schedule(theme) is not None and plan_of(gateway, theme).error:
            found.append(theme)
        if not number % _AT_ONCE:
            await asyncio.sleep(0)
    return found


_decode_call = msgspec.json.Decoder(_Call).decode


def _call_in(chunk: bytes) -> _Call:
    """The call of a schedule. It is empty for any other data."""
    try:
        call = _decode_call(chunk)
    except (ValueError, RecursionError):
        return _Call()
    return call if call.function and 0 <= (call.at or -1) <= TIME_MAX_MS else _Call()
