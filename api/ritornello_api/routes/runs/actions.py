"""Applies an action to the runs that pass a filter, one page for each request.

The client asks for the pages, so it sets the pace, and any node can answer any page. The id of an
action has the time at which it began. A run that has changed since then is left alone. So a
repeated page changes no run twice, although no node remembers the action.
"""

import asyncio
import secrets
from hashlib import sha256
from typing import get_args

import msgspec
from aiohttp import web

from ritornello_api.http.calls import Call, flag_in
from ritornello_api.http.cursors import cursor_in, cursor_text
from ritornello_api.routes.runs import lists, retention
from ritornello_api.routes.runs.requests import fields_of
from ritornello_api.runs import selection
from ritornello_api.runs.bulk_actions import (
    ActionFields,
    Change,
    make_changes,
    plan_new_run,
    plan_repair,
)
from ritornello_api.runs.cancelling import cancel_descendants
from ritornello_api.runs.erasure import Erasure
from ritornello_api.schemas import conversions, requests
from ritornello_api.schemas.problems import bad_request
from ritornello_runs.answers import FOR_ENDED, EndedPhase, Run, RunChanges
from ritornello_runs.calls import NO_ACTION_BY_ARGUMENT
from ritornello_runs.repairs import RefusedError
from ritornello_runs.status import OpenRun

_PERSONAL = ("key", "group", "search", "cause", "reason")  # an erasure does not log these filters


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
        page = await selection.ended_page(call, filters, before)
        before = page.before
        runs = page.runs
        answer.gaps = page.gaps
    else:
        runs, before = await selection.open_page(call, filters, before)
    answer.found = len(runs)
    answer.cursor = cursor_text(before) if before else None

    changes: list[Change] = []
    for run in runs:
        await call.front.gateway.turns.pause()
        try:
            if isinstance(run, Run):
                changes.append(await plan_new_run(call, filters, run, began_ms))
            else:
                changes.append(await plan_repair(call, fields, filters, run, began_ms))
        except RefusedError as error:
            answer.add(skipped={str(error): 1})

    if changes and not fields.dry_run:
        await _log_once(call, fields, filter_options)
        await _wait_past_dry_run(call, began_ms)
    await make_changes(changes, answer, dry_run=fields.dry_run)
    if fields.action == "cancel" and not fields.dry_run:
        # A repeated page skips the runs that it has cancelled, but not their descendants.
        ids = [conversions.session_of(run.session.id) for run in runs if isinstance(run, OpenRun)]
        await cancel_descendants(call, ids, is_logged=False)
    return call.answer(answer)


async def _wait_past_dry_run(call: Call, began_ms: int) -> None:
    gateway = call.front.gateway
    # The state's clock moves in ticks. A change in the same tick as the dry run would not count as
    # later than the dry run, so wait for the next tick.
    while gateway.now_ms <= began_ms < gateway.time_ms:
        await asyncio.sleep(0.02)
        await call.update_time()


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
        call.audit(f"runs_{fields.action}_all", details)
        await call.submit(requests.Txn(operations=[], idempotency_key=key).encoded(None))
