"""Cancels a run, and passes the cancellation on to its descendants."""

import asyncio
import time
from collections.abc import Iterable

from ritornello_api.functions.declarations import declared
from ritornello_api.node.gateway import Gateway
from ritornello_api.runs.caller import Caller
from ritornello_api.runs.changes import check_time, submit
from ritornello_api.runs.children import Children
from ritornello_api.schemas import requests
from ritornello_api.schemas.identifiers import session_text
from ritornello_api.schemas.problems import Refusal, refusal
from ritornello_runs import cancellation, records, repairs
from ritornello_runs.repairs import Operation
from ritornello_runs.sessions import Session
from ritornello_runs.status import OpenRun
from ritornello_state.operations import Target
from ritornello_state.parents import follows_parent

_CONCURRENT_CANCELS = 100


def plan_cancellation(caller: Caller, run: OpenRun, *, force: bool) -> list[Operation]:
    """Raises `RefusedError` for a schedule that its workers would only bring back."""
    session = run.session
    declarations = declared(caller.gateway, session.theme)
    if not repairs.is_schedule(run) or declarations is None or declarations.schedule is None:
        return cancellation.cancellation(session, force=force)

    if repairs.awaits_round(run):
        raise repairs.RefusedError(
            "the schedule's next run has not begun, and a live worker declares the schedule. To "
            f"stop it, run `ritornello themes pause {run.timeline.call.function}`",
            "wrong_phase",
        )
    if force:
        return cancellation.cancellation(session, force=True)
    return cancellation.request(session)


async def wake_cancelled(
    caller: Caller, target: Target, before: Session | None, *, is_logged: bool = True
) -> None:
    """Wake a run that was stored or parked between the read of `before` and its cancellation."""
    if before is not None and cancellation.is_at_rest(before):
        return  # the cancellation itself has woken the run
    session = caller.gateway.view(target)
    if session is None or not cancellation.is_at_rest(session):
        return
    if not cancellation.is_cancelled(session):
        return  # this is a later run with the same key

    try:
        await submit(caller, [repairs.waking(session)], None, is_logged=is_logged)
    except Refusal as error:
        raise _incomplete("may not be awake", error) from error


async def cancel_descendants(caller: Caller, ids: Iterable[int], *, is_logged: bool = True) -> None:
    """Pass the cancellations of these runs on now, because they may get a worker only much later.

    A run's worker repeats this, for children that are in other clusters or start meanwhile.
    """
    gateway = caller.gateway
    index = Children(gateway)
    families = await _families(gateway, index, ids)
    while families:
        page = families[-_CONCURRENT_CANCELS:]
        del families[-_CONCURRENT_CANCELS:]
        children = [child for parent, child in page if _follows(gateway, child, parent)]

        try:
            await asyncio.gather(
                *(_cancel_child(caller, id, is_logged=is_logged) for id in children)
            )
        except Refusal as error:
            raise _incomplete("some of its descendants may not be", error) from error

        families += await _families(gateway, index, children)
        await gateway.turns.pause()  # a page may have needed no change


async def _families(gateway: Gateway, index: Children, ids: Iterable[int]) -> list[tuple[int, int]]:
    """Pair each cancelled one of these runs with each session that may be its child."""
    families = []
    for id in ids:
        # After a repeated request, the key or the schedule may belong to a later run.
        session = gateway.view(id)
        if session is None or not cancellation.is_cancelled(session):
            continue

        child_ids = gateway.state.linked_ids(id)
        call = _call_of_open(gateway, id)
        # A restart ends the links. The children of a schedule's earlier rounds are spared.
        if call is not None and call.restarted and call.at is None:
            await index.read(id)
            child_ids = sorted({*child_ids, *(child.id for child in index.of(id))})
        families += [(id, child_id) for child_id in child_ids]
    return families


def _follows(gateway: Gateway, id: int, parent_id: int) -> bool:
    """Whether an open run or job was created to be cancelled together with this parent."""
    session = gateway.open_session(id)
    if session is None:
        return False
    # A job that 0.12.0 has stored has `follows` only in its link, and not in its trace.
    if follows_parent(session.trace, parent_id) or gateway.state.follows(id, parent_id):
        return True
    call = _call_of_open(gateway, id)
    return call is not None and call.follows and call.parent == session_text(parent_id)


def _call_of_open(gateway: Gateway, id: int) -> records.Call | None:
    session = gateway.open_session(id)
    return records.call_of(session.chunks[0]) if session and session.chunks else None


async def _cancel_child(caller: Caller, id: int, *, is_logged: bool) -> None:
    """Cancel a child, even of a theme that the caller may not use: the parent's theme decides."""
    gateway = caller.gateway
    child_call = _call_of_open(gateway, id)
    if child_call is None or not child_call.follows:
        await _cancel_job(caller, id, is_logged=is_logged)
        return

    end_s = time.monotonic() + caller.timeout_ms / 1000
    while (child := gateway.view(id)) and child.phase != "done":
        if cancellation.is_cancelled(child):
            return
        operations = cancellation.cancellation(child, force=False)
        if await submit(caller, operations, None, is_logged=is_logged):
            await wake_cancelled(caller, id, child, is_logged=is_logged)
            return
        check_time(end_s)


async def _cancel_job(caller: Caller, id: int, *, is_logged: bool) -> None:
    """Like `_cancel_child`, for the job of a handler. It may end meanwhile."""
    if caller.gateway.open_session(id) is None:
        return
    request = requests.Cancel(id=session_text(id))
    try:
        await caller.submit(
            request.encoded(None), is_ending=True, asked=request, is_logged=is_logged
        )
    except Refusal as error:
        if error.problem.code not in {"session_not_found", "wrong_phase"}:
            raise


def _incomplete(what: str, error: Refusal) -> Refusal:
    """The refusal after a cancellation is stored, when the outcome is no longer `not_applied`."""
    detail = f"the run is cancelled, but {what}: {error.problem.detail}"
    return refusal("timed_out", detail, outcome="unknown")
