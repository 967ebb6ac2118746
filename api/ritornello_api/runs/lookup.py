"""Finds the run that a request names, among the sessions and in the history.

If the token may not use its function, a run is treated as missing.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from msgspec import UNSET

from ritornello_api.runs import history
from ritornello_api.runs.caller import Caller
from ritornello_api.runs.ended import EndedRun, add_result
from ritornello_api.runs.journals import Pacer, open_run
from ritornello_api.schemas.conversions import session_of as id_of
from ritornello_api.schemas.problems import Refusal, refusal
from ritornello_api.schemas.responses import SessionView
from ritornello_api.security import Scope
from ritornello_cluster.history import keeper
from ritornello_runs.answers import Gap
from ritornello_runs.lines import utc
from ritornello_runs.status import OpenRun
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


async def run_of(session: SessionView) -> OpenRun | EndedRun | None:
    if session.phase == "done":
        return EndedRun.of_session(session)
    return await open_run(session, Pacer())


async def find(caller: Caller, target: Target, wait_ms: int = 0) -> OpenRun | EndedRun:
    """Find a run, in the history too. Raises `Refusal`."""
    await caller.catch_up()
    target = caller.gateway.session_id(target) or target  # another run may get the key
    session = await caller.session_of(target, wait_ms)
    run = None if session is None else await run_of(session)

    # The history may know a run whose session is gone, or has no readable result.
    if session is None or (run is None and session.phase == "done"):
        return await find_ended(caller, target)
    if run is None:
        raise not_found(_NO_RUN)
    if isinstance(run, OpenRun) or wait_ms:  # a wait is answered without details
        return run
    return await _with_details(caller, run, session)


async def _with_details(caller: Caller, ended: EndedRun, session: SessionView) -> EndedRun:
    """Add what the history knows of a run whose result is kept. The result never depends on it."""
    ended_ms = session.updated_ms
    try:
        row = await history.row_of(caller, id_of(session.id), within_ms=_OPTIONAL_MS)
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
    caller: Caller, target: Target, end: int | None = None, within_ms: int | None = None
) -> EndedRun:
    """Find a run in the history, or its round with this `end`. Raises `Refusal`."""
    row = await history.row_of(caller, target, end, within_ms)
    if row.value is None:
        raise not_found(gaps=row.gaps)
    summary = row.value.summary
    ended = await EndedRun.of_row(row.value, str(caller.gateway.theme_label(summary.theme)))
    # A newer round, or a newer run with this key, may have ended in a gap.
    if end is None and (summary.is_round or not isinstance(target, int)):
        ended.run.gaps = history.gaps_of(row.gaps, summary.ended_ms, None) or UNSET
    return ended


async def find_open(caller: Caller, target: Target) -> OpenRun:
    """Find a run to change. Raises `Refusal`."""
    await caller.catch_up()
    session = await caller.session_of(target)
    run = None if session is None else await run_of(session)
    if session is None:
        with suppress(Refusal):  # the history is read only to give a better error
            run = await find_ended(caller, target, within_ms=_OPTIONAL_MS)
    if run is None:
        raise not_found() if session is None else not_found(_NO_RUN)
    if isinstance(run, EndedRun):
        if not caller.principal.may(Scope.READ):
            raise has_ended(NOT_READABLE)
        ended = run.run
        key = f", with the key {ended.key!r}" if ended.key else ""
        raise has_ended(f"{ended.summary} (run {ended.id} of {ended.function}{key})")
    return run
