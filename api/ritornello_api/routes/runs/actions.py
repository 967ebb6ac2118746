"""Applies an action to the runs that pass a filter, one page for each request.

The client asks for the pages, so it sets the pace, and any node can answer any page. The id of an
action has the time at which it began. A run that has changed since then is left alone. So a
repeated page changes no run twice, although no node remembers the action.
"""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256
from typing import get_args

import msgspec
from aiohttp import web

from ritornello_api.functions.declarations import is_declared_sealed
from ritornello_api.http.calls import Call, flag_in
from ritornello_api.http.cursors import cursor_in, cursor_text
from ritornello_api.routes.runs import cancel_and_repair, history, lists, retention
from ritornello_api.routes.runs.erasing import IS_NEWER, Erasure, partial_match
from ritornello_api.routes.runs.requests import ActionFields, fields_of
from ritornello_api.runs.journals import Pacer
from ritornello_api.schemas import conversions, requests
from ritornello_api.schemas.identifiers import key_text
from ritornello_api.schemas.problems import Refusal, bad_request, refusal
from ritornello_api.telemetry.audit import DONE
from ritornello_cluster.history import rows
from ritornello_runs import cancellation, records, repairs
from ritornello_runs.answers import (
    FOR_ENDED,
    NO_LONGER_PASSES,
    Effects,
    EndedPhase,
    Run,
    RunChanges,
)
from ritornello_runs.calls import NO_ACTION_BY_ARGUMENT
from ritornello_runs.records import CANCEL, call_of
from ritornello_runs.repairs import RefusedError
from ritornello_runs.status import OpenRun
from ritornello_runs.values import is_sealed

# The function makes the change, and may raise `RefusedError`.
Change = tuple[Callable[[], Awaitable[object]], Effects]

_NOT_SEALED = (
    "the function is now sealed, but the run is not: start a new one from Python, or with "
    "`ritornello runs start`"
)
_PERSONAL = ("key", "group", "search", "cause", "reason")  # an erasure does not log these filters
_REMEMBERED_S = 7 * 86_400  # the longest time for which an idempotency key can be remembered


async def act(call: Call) -> web.Response:
    """Apply an action, such as `unpark` or `erase`, to one page of the runs that match a filter.

    Begin with a `dry_run`, which changes nothing and returns an `id`. Send that id with each later
    request. Retrying with the same id never changes a run twice.
    """
    if "argument" in call.query:
        raise bad_request(NO_ACTION_BY_ARGUMENT)
    option_names = (*lists.FILTERS, "limit", "cursor")
    fields = await fields_of(call, ActionFields, *option_names)
    options = call.options(*option_names)
    filter_options = {name: options[name] for name in lists.FILTERS if name in options}
    is_ended = fields.action in FOR_ENDED
    _check_filters(filter_options)
    _check_request(fields, options, is_ended=is_ended)

    await call.update_time()
    gateway = call.front.gateway
    answer = RunChanges(fields.id or f"{gateway.now_ms}-{gateway.time_ms}-{secrets.token_hex(4)}")
    *times_ms, _ = answer.id.split("-")
    began_ms = int(times_ms[0])
    # Times such as `2h` count from the dry run. Otherwise the action would select more runs than
    # the dry run has shown.
    now_ms = int(times_ms[-1])

    if fields.action == "erase":
        await _erase(call, fields, options, answer, began_ms, now_ms)
        return call.answer(answer)
    if fields.action == "shorten_keep":
        await retention.shorten(call, fields, options, answer, began_ms)
        return call.answer(answer)

    (before,) = cursor_in(options, 0)
    filters = lists.filters_in(call, options, is_ended=is_ended, now_ms=now_ms)
    runs: list[Run] | list[OpenRun]
    if is_ended:
        page, before = await lists.ended_page(call, filters, before)
        runs = page.runs
        answer.gaps = page.gaps
    else:
        runs, before = await lists.open_page(call, filters, before)
    answer.found = len(runs)
    answer.cursor = cursor_text(before) if before else None

    changes: list[Change] = []
    for run in runs:
        await asyncio.sleep(0)
        try:
            if isinstance(run, Run):
                changes.append(await _plan_new_run(call, filters, run, began_ms))
            else:
                changes.append(await _plan_repair(call, fields, filters, run, began_ms))
        except RefusedError as error:
            answer.add(skipped={str(error): 1})

    if changes and not fields.dry_run:
        await _log_once(call, fields, filter_options)
        await _wait_past_dry_run(call, began_ms)
    await _make_changes(changes, answer, dry_run=fields.dry_run)
    if fields.action == "cancel" and not fields.dry_run:
        # A repeated page skips the runs that it has cancelled, but not their descendants.
        ids = [conversions.session_of(run.session.id) for run in runs if isinstance(run, OpenRun)]
        await cancel_and_repair.cancel_descendants(call, ids, is_logged=False)
    return call.answer(answer)


async def _wait_past_dry_run(call: Call, began_ms: int) -> None:
    gateway = call.front.gateway
    # The state's clock moves in ticks. A change in the same tick as the dry run would not count as
    # later than the dry run, so wait for the next tick.
    while gateway.now_ms <= began_ms < gateway.time_ms:
        await asyncio.sleep(0.02)
        await call.update_time()


async def _make_changes(changes: list[Change], answer: RunChanges, *, dry_run: bool) -> None:
    """Make all changes at the same time, and count them in `answer`."""
    skip_reasons = await asyncio.gather(*(_do(change, dry_run=dry_run) for change, _ in changes))
    for (_, effects), skip_reason in zip(changes, skip_reasons, strict=True):
        if skip_reason:
            answer.add(skipped={skip_reason: 1})
        else:
            answer.add(count=1, effects=effects)


def _check_filters(filter_options: dict[str, str]) -> None:
    """Raise `Refusal` if the filters could select all runs by mistake."""
    for name, text in filter_options.items():
        if not text.strip():  # as a `reason`, a space would match most runs
            raise bad_request(f"{name} is empty: give it a value, or leave this filter out")
    if not filter_options.keys() - {"ended"}:
        raise bad_request("say which runs to change, for example with a `function`")


def _check_request(fields: ActionFields, options: dict[str, str], *, is_ended: bool) -> None:
    """Raise `Refusal` if the filter `ended` does not fit the action, or no dry run came first."""
    if fields.action != "erase" and flag_in(options, "ended") not in {None, is_ended}:
        raise bad_request(f"{fields.action} is for {'ended' if is_ended else 'open'} runs")
    if fields.id is None and ("cursor" in options or not fields.dry_run):
        raise bad_request("begin with a `dry_run`, and send its response's `id` from then on")


async def _erase(
    call: Call,
    fields: ActionFields,
    options: dict[str, str],
    answer: RunChanges,
    began_ms: int,
    now_ms: int,
) -> None:
    """Erase a page. Unless the filter says otherwise, it is for open and for ended runs."""
    kept_children = call.front.kept_children
    erasure_key = (answer.id, fields.dry_run)
    erasure = Erasure(call, answer, kept_children.take(erasure_key))
    ended = flag_in(options, "ended")

    # A phase, or a filter that only open runs have, decides between open and ended runs.
    if ended is None and options.keys() & {"phase", *lists.ONLY_OPEN}:
        ended = options.get("phase") in get_args(EndedPhase)
    filters = lists.filters_in(call, options, is_ended=bool(ended), now_ms=now_ms)

    names = [name for name in lists.FILTERS if name in options]
    if names == ["id"]:
        await erasure.select_id(filters.id or 0)
    else:
        position = await erasure.select_page(
            filters, cursor_in(options, 0, 0), began_ms, ended=ended
        )
        answer.cursor = cursor_text(*position) if position else None
    await erasure.add_descendants()

    if not fields.dry_run:
        filter_options = {
            name: "(erased)" if name in _PERSONAL else options[name] for name in names
        }
        await _log_once(call, fields, filter_options)
        await erasure.submit()
    if answer.cursor:
        kept_children.keep(erasure_key, erasure.children)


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


async def _log_once(call: Call, fields: ActionFields, filter_options: dict[str, str]) -> None:
    """Write the audit log before the action's first change.

    An idempotency key tells all nodes that the action has been logged.
    """
    parameters = {
        name: value for name, value in msgspec.to_builtins(fields).items() if name != "action"
    }
    details = {**parameters, "filter": filter_options}
    identity = ascii((call.principal.name, fields.action, details))
    key = f"runs.action:{sha256(identity.encode()).hexdigest()}"
    if not call.front.gateway.state.has_receipt(key.encode()):
        call.front.audit.write(call.actor, f"runs_{fields.action}_all", DONE, details)
        await call.submit(requests.Txn(operations=[], idempotency_key=key).encoded(None))


async def _plan_repair(
    call: Call, fields: ActionFields, filters: lists.Filters, run: OpenRun, began_ms: int
) -> Change:
    """Plan the change of an open run, and again after each conflict. Raises `RefusedError`."""
    plan = partial(_plan, call, fields, filters, began_ms)
    first_operations, effects = plan(run)

    async def repair() -> None:
        end_s = time.monotonic() + call.timeout_ms / 1000
        id = conversions.session_of(run.session.id)
        latest = run
        operations = first_operations
        while not await cancel_and_repair.submit(call, operations, None, is_logged=False):
            cancel_and_repair.check_time(end_s)
            latest = await _read_again(call, filters, id)
            operations, _ = plan(latest)
        if fields.action == "cancel":
            await cancel_and_repair.wake_cancelled(call, id, latest.session, is_logged=False)

    if filters.search:
        effects = partial_match(filters, run.view(with_details=False)) | effects
    return repair, effects


async def _read_again(call: Call, filters: lists.Filters, id: int) -> OpenRun:
    """Read a run after a conflict. Raises `RefusedError`."""
    session = call.front.gateway.open_session(id)
    is_wanted = session is not None and lists.may_pass(filters, session)
    run = await lists.passing(call, filters, id, Pacer(), None) if is_wanted else None
    if run is None:
        raise RefusedError(NO_LONGER_PASSES)
    return run


def _plan(
    call: Call, fields: ActionFields, filters: lists.Filters, began_ms: int, run: OpenRun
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
        operations = repairs.bring_forward(run, call.front.gateway.time_ms)
    elif fields.action == "rewind":
        if run.phase == "planned":  # a rewind would start it before its time
            raise RefusedError("the run has not begun")
        to = fields.step or fields.to or 0
        operations = repairs.rewind(run, to)
        effects = repairs.effects_of(run, to)
    else:
        if repairs.is_schedule(run) and filters.key is None:
            raise RefusedError("the run is a schedule, which is cancelled only by its key")
        operations, effects = _plan_cancellation(call, fields, run)
    return operations, effects


def _plan_cancellation(
    call: Call, fields: ActionFields, run: OpenRun
) -> tuple[list[repairs.Operation], Effects]:
    session = run.session
    function_count = {run.timeline.call.function: 1}
    operations = cancel_and_repair.plan_cancellation(call, run, force=fields.force)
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


async def _plan_new_run(call: Call, filters: lists.Filters, run: Run, began_ms: int) -> Change:
    """Plan a new run with the arguments of an ended one. Raises `RefusedError`.

    The new run always has a key. So a repeated action finds the new run in the history, even
    after the idempotency key has expired.
    """
    gateway = call.front.gateway
    idempotency_key = f"runs.again:{run.id}"
    row = (await history.row_of(call, conversions.session_of(run.id), int(run.end or 0))).value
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
    newest = (await history.row_of(call, target)).value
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
    return partial(call.submit, new.encoded(None), asked=new, is_logged=False), effects


def _call_in(row: rows.Run | None) -> records.Call | None:
    """The call of an ended run, if the history still has it."""
    if row and row.details and row.details.chunks:
        return call_of(row.details.chunks[0])
    return None
