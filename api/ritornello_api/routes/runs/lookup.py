"""Finds the run that a request names, among the sessions and in the history.

If the token may not use its function, a run is treated as missing.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from msgspec import UNSET

from ritornello_api.http.calls import Call, checked
from ritornello_api.routes.runs import history
from ritornello_api.runs.ended import EndedRun, add_result
from ritornello_api.runs.journals import Pacer, open_run
from ritornello_api.schemas.conversions import key_of
from ritornello_api.schemas.conversions import session_of as id_of
from ritornello_api.schemas.identifiers import A_NAME, session_number, theme_number
from ritornello_api.schemas.problems import Refusal, ResultNotKept, bad_request, refusal
from ritornello_api.schemas.responses import SessionView
from ritornello_api.security import Forbidden, Scope
from ritornello_cluster.history import keeper
from ritornello_runs.answers import Gap
from ritornello_runs.lines import utc
from ritornello_runs.status import OpenRun
from ritornello_state import Failure
from ritornello_state.operations import Target

NOT_READABLE = "your token cannot read its status"

_OPTIONAL_MS = 1000  # the timeout of a read of the history that a request can do without
_NO_RUN = "this is not a run of a function"


def not_found(detail: str = "there is no such run", gaps: Sequence[keeper.Gap] = ()) -> Refusal:
    """Make the error for a missing run, which may have ended in one of the gaps."""
    missed = [gap for gap in gaps if gap.cause == "missed"]
    if missed:
        detail += f", but this node lacks the runs that ended from {utc(missed[0].from_ms)} to "
        detail += f"{utc(missed[-1].to_ms)}: try again later, or use another node"
    if gaps and gaps[0].cause == "no_room":
        detail += f"; this node has dropped the runs that ended until {utc(gaps[0].to_ms)}: to "
        detail += "keep more, enlarge its disk, or raise history.size_bytes"

    shown_gaps = history.gaps_of(gaps, None, None)
    extra = {"gaps": shown_gaps} if shown_gaps else {}
    return Refusal(replace(refusal("run_not_found", detail).problem, extra=extra))


def has_ended(summary: str) -> Refusal:
    return refusal("run_ended", f"the run has ended: {summary}")


def theme_of(call: Call, function: str) -> int:
    """The theme of a function that the caller may use. Raises `Refusal`."""
    number = theme_number(function)
    if number is None:
        raise bad_request(f"{function[:80]!a} is not a function: write {A_NAME}")
    if not call.principal.may_theme(number):
        raise Forbidden(f"this token is not for {function}")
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


async def session_of(call: Call, target: Target, wait_ms: int = 0) -> SessionView | None:
    """This node's copy of a session, once it is done, parked or removed, or after `wait_ms`."""
    endings = call.front.endings
    gateway = call.front.gateway
    outline = gateway.outline(target)
    if outline is None or not call.principal.may_theme(outline.theme):
        return None
    if wait_ms:
        call.request.need_client()
    session: SessionView | Failure | None = await call.wait_for(
        lambda callback: endings.read(
            outline.session_id, wait_ms, lambda _, view: callback(view), is_stale=True
        ),
        leave=endings.leave,
    )
    return None if isinstance(session, ResultNotKept) else checked(session)


async def run_of(session: SessionView) -> OpenRun | EndedRun | None:
    if session.phase == "done":
        return EndedRun.of_session(session)
    return await open_run(session, Pacer())


async def find(call: Call, target: Target, wait_ms: int = 0) -> OpenRun | EndedRun:
    """Find a run, in the history too. Raises `Refusal`."""
    await call.catch_up()
    target = call.front.gateway.session_id(target) or target  # another run may get the key
    session = await session_of(call, target, wait_ms)
    run = None if session is None else await run_of(session)

    # The history may know a run whose session is gone, or has no readable result.
    if session is None or (run is None and session.phase == "done"):
        return await find_ended(call, target)
    if run is None:
        raise not_found(_NO_RUN)
    if isinstance(run, OpenRun) or wait_ms:  # a wait is answered without details
        return run
    return await _with_details(call, run, session)


async def _with_details(call: Call, ended: EndedRun, session: SessionView) -> EndedRun:
    """Add what the history knows of a run whose result is kept. The result never depends on it."""
    ended_ms = session.updated_ms
    try:
        row = await history.row_of(call, id_of(session.id), within_ms=_OPTIONAL_MS)
    except Refusal:
        gaps = [Gap(from_ms=ended_ms, to_ms=ended_ms)]
    else:
        if row.value is not None and not row.value.summary.is_round:
            detailed = await EndedRun.of_row(row.value, ended.run.function)
            add_result(detailed.run, b"".join(session.chunks or ()))
            return detailed
        gaps = history.gaps_of(row.gaps, ended_ms, ended_ms + 1)
    ended.run.has_details = False
    ended.run.gaps = gaps or UNSET
    return ended


async def find_ended(
    call: Call, target: Target, end: int | None = None, within_ms: int | None = None
) -> EndedRun:
    """Find a run in the history, or its round with this `end`. Raises `Refusal`."""
    row = await history.row_of(call, target, end, within_ms)
    if row.value is None:
        raise not_found(gaps=row.gaps)
    summary = row.value.summary
    ended = await EndedRun.of_row(row.value, str(call.front.gateway.theme_label(summary.theme)))
    # A newer round, or a newer run with this key, may have ended in a gap.
    if end is None and (summary.is_round or not isinstance(target, int)):
        ended.run.gaps = history.gaps_of(row.gaps, summary.ended_ms, None) or UNSET
    return ended


async def find_open(call: Call, target: Target) -> OpenRun:
    """Find a run to change. Raises `Refusal`."""
    await call.catch_up()
    session = await session_of(call, target)
    run = None if session is None else await run_of(session)
    if session is None:
        with suppress(Refusal):  # the history is read only to give a better error
            run = await find_ended(call, target, within_ms=_OPTIONAL_MS)
    if run is None:
        raise not_found() if session is None else not_found(_NO_RUN)
    if isinstance(run, EndedRun):
        if not call.principal.may(Scope.READ):
            raise has_ended(NOT_READABLE)
        ended = run.run
        key = f", with the key {ended.key!r}" if ended.key else ""
        raise has_ended(f"{ended.summary} (run {ended.id} of {ended.function}{key})")
    return run
