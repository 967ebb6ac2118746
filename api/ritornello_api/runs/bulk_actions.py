"""Plans and makes the changes of a bulk action, for one page of runs."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from ritornello_api.functions.declarations import is_declared_sealed
from ritornello_api.runs import cancelling, history, selection
from ritornello_api.runs.caller import Caller
from ritornello_api.runs.changes import check_time, submit
from ritornello_api.runs.erasure import IS_NEWER, partial_match
from ritornello_api.runs.journals import Pacer
from ritornello_api.schemas import conversions, requests
from ritornello_api.schemas.identifiers import key_text
from ritornello_api.schemas.problems import Refusal, refusal
from ritornello_cluster.history import rows
from ritornello_runs import cancellation, records, repairs
from ritornello_runs.answers import NO_LONGER_PASSES, Effects, Run, RunAction, RunChanges
from ritornello_runs.records import CANCEL, call_of
from ritornello_runs.repairs import RefusedError
from ritornello_runs.status import OpenRun
from ritornello_runs.values import is_sealed
from ritornello_state.limits import TIME_MAX_MS

# The function makes the change, and may raise `RefusedError`.
Change = tuple[Callable[[], Awaitable[object]], Effects]

_NOT_SEALED = (
    "the function is now sealed, but the run is not: start a new one from Python, or with "
    "`ritornello runs start`"
)
_REMEMBERED_S = 7 * 86_400  # the longest time for which an idempotency key can be remembered


class ActionFields(Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The `action`, and its `id`. `force` is for `cancel`; `to` or `step` for `rewind`.

    `bring_forward` retries failing runs. It ends sleeps and delays only if the filter has that
    `phase`. `start_again` starts a new run with the arguments, key and group of an ended one.
    `erase` applies to open and ended runs and jobs, with their descendants. `shorten_keep` reduces
    the retention of the results of a `function` to `keep_ms`. These two require the `admin` scope.
    """

    force: bool = False
    action: RunAction
    dry_run: bool = False
    id: str | None = None
    to: requests.WholeNumber | None = None
    step: Annotated[str, Meta(min_length=1)] | None = None
    keep_ms: Annotated[int, Meta(ge=0, le=TIME_MAX_MS)] | None = None

    def __post_init__(self) -> None:
        if self.id is not None and not re.fullmatch("([0-9]{1,15}-){1,2}[0-9a-f]{8}", self.id):
            raise ValueError(
                "`id` names the action, not a run: take it from a dry run's response, and "
                "select runs with a filter such as `key`"
            )
        if (self.keep_ms is not None) != (self.action == "shorten_keep"):
            raise ValueError("`shorten_keep`, and no other action, needs `keep_ms`")

        target_count = sum(target is not None for target in (self.to, self.step))
        needed_count = 1 if self.action == "rewind" else 0
        if target_count != needed_count:
            raise ValueError("a rewind, and no other action, needs either `to` or `step`")

        if self.force and self.action != "cancel":
            raise ValueError("only `cancel` takes `force`")


async def make_changes(changes: list[Change], answer: RunChanges, *, dry_run: bool) -> None:
    """Make all changes at the same time, and count them in `answer`."""
    skip_reasons = await asyncio.gather(*(_do(change, dry_run=dry_run) for change, _ in changes))
    for (_, effects), skip_reason in zip(changes, skip_reasons, strict=True):
        if skip_reason:
            answer.add(skipped={skip_reason: 1})
        else:
            answer.add(count=1, effects=effects)


async def _do(change: Callable[[], Awaitable[object]], *, dry_run: bool) -> str:
    """Change a run. Returns why that was not possible, or an empty text on success."""
    try:
        if not dry_run:
            await change()
    except RefusedError as error:
        return str(error)
    except Refusal as error:
        problem = error.problem
        if not problem.retryable and problem.outcome != "unknown":
            return problem.detail
        detail = f"some runs may be changed; repeat the request: {problem.detail}"
        raise refusal("timed_out", detail, outcome="unknown") from error
    return ""


async def plan_repair(
    caller: Caller, fields: ActionFields, filters: selection.Filters, run: OpenRun, began_ms: int
) -> Change:
    """Plan the change of an open run, and again after each conflict. Raises `RefusedError`."""
    plan = partial(_plan, caller, fields, filters, began_ms)
    first_operations, effects = plan(run)

    async def repair() -> None:
        end_s = time.monotonic() + caller.timeout_ms / 1000
        id = conversions.session_of(run.session.id)
        latest = run
        operations = first_operations
        while not await submit(caller, operations, None, is_logged=False):
            check_time(end_s)
            latest = await _read_again(caller, filters, id)
            operations, _ = plan(latest)
        if fields.action == "cancel":
            await cancelling.wake_cancelled(caller, id, latest.session, is_logged=False)

    if filters.search:
        effects = partial_match(filters, run.view(with_details=False)) | effects
    return repair, effects


async def _read_again(caller: Caller, filters: selection.Filters, id: int) -> OpenRun:
    """Read a run after a conflict. Raises `RefusedError`."""
    session = caller.gateway.open_session(id)
    is_wanted = session is not None and selection.may_pass(filters, session)
    run = await selection.passing(caller, filters, id, Pacer(), None) if is_wanted else None
    if run is None:
        raise RefusedError(NO_LONGER_PASSES)
    return run


def _plan(
    caller: Caller, fields: ActionFields, filters: selection.Filters, began_ms: int, run: OpenRun
) -> tuple[list[repairs.Operation], Effects]:
    session = run.session
    effects = Effects()
    if session.created_ms > began_ms:
        raise RefusedError(IS_NEWER)
    # A busy run changes all the time, so cancel it even if it has changed since the dry run. This
    # is safe, because a run cannot be cancelled twice. But a parked cleanup would be repeated.
    is_parked_clean_up = session.phase == "parked" and cancellation.is_cancelled(session)
    is_safe = fields.action == "cancel" and not is_parked_clean_up
    if session.updated_ms > began_ms and not is_safe:
        raise RefusedError("the run has changed since this action began")

    if fields.action == "unpark":
        operations = repairs.unpark(run)
    elif fields.action == "bring_forward":
        if run.phase != "failing" and filters.phase not in {"planned", "sleeping", "waiting"}:
            raise RefusedError(f"the run is {run.phase}, and does not wait for a retry")
        operations = repairs.bring_forward(run, caller.gateway.time_ms)
    elif fields.action == "rewind":
        if run.phase == "planned":  # a rewind would start it before its time
            raise RefusedError("the run has not begun")
        to = fields.step or fields.to or 0
        operations = repairs.rewind(run, to)
        effects = repairs.effects_of(run, to)
    else:
        if repairs.is_schedule(run) and filters.key is None:
            raise RefusedError("the run is a schedule, which is cancelled only by its key")
        operations, effects = _plan_cancellation(caller, fields, run)
    return operations, effects


def _plan_cancellation(
    caller: Caller, fields: ActionFields, run: OpenRun
) -> tuple[list[repairs.Operation], Effects]:
    session = run.session
    function_count = {run.timeline.call.function: 1}
    operations = cancelling.plan_cancellation(caller, run, force=fields.force)
    if not cancellation.is_request(operations):
        return operations, {"runs that end at once, without a cleanup": function_count}

    cancel_numbers = {
        message.number for message in session.messages or () if message.name == CANCEL
    }
    # Ignore the cancellations of a schedule's earlier rounds. Their numbers are in `received`.
    if cancel_numbers - run.timeline.received:
        if session.phase != "parked":
            raise RefusedError("the run is cancelled already")
        operations = repairs.unpark(run)
    return operations, {"runs that clean up, and cancel their children": function_count}


async def plan_new_run(
    caller: Caller, filters: selection.Filters, run: Run, began_ms: int
) -> Change:
    """Plan a new run with the arguments of an ended one. Raises `RefusedError`.

    The new run always has a key. So a repeated action finds the new run in the history, even
    after the idempotency key has expired.
    """
    gateway = caller.gateway
    idempotency_key = f"runs.again:{run.id}"
    row = (await history.row_of(caller, conversions.session_of(run.id), int(run.end or 0))).value
    if run.updated_ms > began_ms:
        raise RefusedError("the run has ended after this action began")

    old_call = _call_in(row)
    if row is None or old_call is None:
        raise RefusedError("the history no longer has the arguments of the run")
    if row.summary.is_round or old_call.at is not None:
        raise RefusedError("the run is a round of a schedule, or of a run that restarts")
    is_selected_directly = filters.id or filters.parent or filters.theme is not None
    if old_call.parent and not is_selected_directly:
        raise RefusedError("its parent may start the run too: select it by function or parent")

    # The key and the receipt show whether the run was started again. So a repeated page starts no
    # second run.
    target = row.summary.theme, row.summary.key or f"again-{run.id}".encode()
    key_holder = gateway.session_id(target)
    newest = (await history.row_of(caller, target)).value
    if key_holder == row.summary.id:
        raise RefusedError("the run has its key as long as its result is kept")
    is_replaced = newest is not None and newest.summary.id != row.summary.id
    if key_holder or is_replaced or gateway.state.has_receipt(idempotency_key.encode()):
        raise RefusedError("the run was started again already, or a newer run has its key")
    if is_declared_sealed(gateway, row.summary.theme) and not is_sealed(old_call.args):
        raise RefusedError(_NOT_SEALED)

    new_call = records.Call(
        old_call.function,
        old_call.args,
        old_call.kwargs,
        parent=old_call.parent,  # so that an erasure of the parent finds the new run
        outlives=old_call.parent,  # but a cancellation that is still going on does not end it
        context=old_call.context,
    )
    new = requests.New(
        theme=target[0],
        key=key_text(target[1]),
        data=msgspec.json.encode(new_call),
        repeat_after=0.0,
        group=run.group or None,
        idempotency_key=idempotency_key,
        remember_for=_REMEMBERED_S,
    )
    effects = {"new runs that do all steps again": {run.function: 1}}
    return partial(caller.submit, new.encoded(None), asked=new, is_logged=False), effects


def _call_in(row: rows.Run | None) -> records.Call | None:
    """The call of an ended run, if the history still has it."""
    if row and row.details and row.details.chunks:
        return call_of(row.details.chunks[0])
    return None
