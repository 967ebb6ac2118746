"""Finds the run that a request names, among the sessions.

A run of a function that the token may not use is not found, like one that does not exist.
"""

from ritornello_api.http.calls import Call, checked
from ritornello_api.runs.ended import EndedRun
from ritornello_api.runs.status import OpenRun
from ritornello_api.runs.timeline import Turns
from ritornello_api.words.answers import SessionView
from ritornello_api.words.identifiers import A_THEME, session_number, theme_number
from ritornello_api.words.problems import Refusal, refusal
from ritornello_api.words.requests import key_of
from ritornello_state import Failure
from ritornello_state.operations import Target


def not_found(detail: str = "there is no such run") -> Refusal:
    return refusal(404, "run_not_found", detail)


def has_ended(summary: str) -> Refusal:
    return refusal(409, "run_ended", f"the run has ended: {summary}")


def theme_of(call: Call, function: str) -> int:
    """The theme of a function that the caller may use. Raises `Refusal`."""
    number = theme_number(function)
    if number is None:
        raise refusal(404, "not_found", f"{function[:80]!a} is not a function: {A_THEME}")
    call.principal.require_themes(number)
    return call.front.names.number(function)


def target_of(call: Call) -> Target:
    """The run in the path, by id or by function and key. Raises `Refusal`."""
    key = call.parameters.get("key")
    if key is not None:
        return theme_of(call, call.parameters["function"]), key_of(key)
    number = session_number(call.parameters["id"])
    if number is None:
        raise not_found()
    return number


async def session_of(
    call: Call, target: Target, wait_ms: int = 0, *, is_stale: bool = False
) -> SessionView | None:
    """Read a run's session, once it is done, parked or removed, or after `wait_ms`."""
    endings, gateway = call.front.endings, call.front.gateway
    if not is_stale:
        await call.catch_up()
    outline = gateway.outline(target)
    if outline is None or not call.principal.may_theme(outline.theme):
        return None
    if wait_ms:
        call.request.need_client()
    found: SessionView | Failure | None = await call.wait_for(
        lambda callback: endings.read(
            outline.session_id, wait_ms, lambda _, view: callback(view), is_stale=True
        ),
        leave=endings.leave,
    )
    return checked(found)


async def run_of(session: SessionView) -> OpenRun | EndedRun:
    """The run in a session. Raises `Refusal` if there is none."""
    if session.phase == "done":
        found: OpenRun | EndedRun | None = EndedRun.of_session(session)
    else:
        found = await OpenRun.read(session, Turns())
    if found is None:
        raise not_found("this session is not a run of a function")
    return found


async def find(
    call: Call, target: Target, wait_ms: int = 0, end: str | None = None
) -> OpenRun | EndedRun:
    """Find a run, or its round with this `end`. Raises `Refusal`."""
    session = await session_of(call, target, wait_ms)
    if session is None or end is not None:
        raise not_found()
    return await run_of(session)


async def find_open(call: Call, target: Target) -> OpenRun:
    """Find a run to change. Raises `Refusal`."""
    found = await find(call, target)
    if isinstance(found, EndedRun):
        raise has_ended(found.run.summary)
    return found
