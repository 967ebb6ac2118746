"""The routes that only concern ended runs: statistics, and deleting."""

from typing import Any

import msgspec
from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from ritornello_api.http.calls import Call, number_in
from ritornello_api.runs import history
from ritornello_api.runs.answers import RunDeletedAnswer, StatsAnswer, StatsBucket
from ritornello_api.runs.finding import find, not_found, target_of, theme_of
from ritornello_api.runs.requests import span_in
from ritornello_api.words import requests as ask
from ritornello_api.words.identifiers import session_text, theme_number
from ritornello_api.words.problems import Refusal, refusal
from ritornello_cluster.history.rows import SLOT_MS, Count, Query
from ritornello_runs.records import KEPT_STEPS, read_as
from ritornello_runs.status import OpenRun
from ritornello_state import Phase, encode
from ritornello_state.limits import DAY_MS
from ritornello_state.operations import DeleteHistory

_BUCKETS, _BUCKETS_MAX = 48, 1000
_STEPS_MS = tuple(SLOT_MS * one for one in (1, 2, 3, 6, 12, 24, 36, 48, 72, 144))  # up to 12 hours
_entries = msgspec.json.Decoder(list[dict[str, Any]])


async def stats(call: Call) -> web.Response:
    """Count the ended runs of a function over time, with their failures and durations.

    Buckets begin at round times in UTC, so the first and the last can reach beyond your times.
    """
    given = call.options("since", "until", "buckets")
    theme, gateway = theme_of(call, call.parameters["function"]), call.front.gateway
    count = number_in(given, "buckets", _BUCKETS, 1, _BUCKETS_MAX)
    await call.catch_up()
    history.require_history(call)
    since, until = span_in(given, gateway.time_ms)
    until_ms = gateway.time_ms + 1 if until is None else until
    since_ms = max(until_ms - 7 * DAY_MS, 0) if since is None else since
    least_ms = (until_ms - since_ms - 1) // count
    step_ms = next((one for one in _STEPS_MS if one >= least_ms), -(-least_ms // DAY_MS) * DAY_MS)
    starts = range(since_ms - since_ms % step_ms, until_ms, step_ms)
    stop_ms = starts.start + len(starts) * step_ms
    found = await history.read(
        call, lambda file: file.counts(theme, starts.start, stop_ms, step_ms)
    )
    counts = {one.start_ms: one for one in found.value}
    return call.answer(
        StatsAnswer(
            function=str(gateway.state.theme_name(theme) or call.parameters["function"]),
            bucket_ms=step_ms,
            buckets=[_bucket(counts.get(one) or Count(one)) for one in starts],
            gaps=history.gaps_of(found.gaps, since_ms, stop_ms),
            note=history.note_on(call, theme),
        )
    )


def _bucket(count: Count) -> StatsBucket:
    return StatsBucket(
        from_ms=count.start_ms,
        runs=count.runs,
        failed=count.failed,
        mean_ms=count.total_ms // count.runs if count.runs else UNSET,
        max_ms=count.longest_ms if count.runs else UNSET,
    )


async def delete(call: Call) -> web.Response:
    """Delete a run that has ended: its result, its steps and its history.

    Cancel an open run first. If several ended runs have had a key, delete each one by its id.
    """
    await call.no_body()
    target, gateway = target_of(call), call.front.gateway
    found = await find(call, target)
    if isinstance(found, OpenRun):
        raise refusal("wrong_phase", f"the run is {found.phase}: cancel it first")
    id, function = found.run.id, found.run.function
    run_id = ask.session_of(id)
    if not isinstance(target, int) and gateway.knows_declarations:
        await _refuse_shared_key(call, *target, run_id)
    answer = call.fields_given = RunDeletedAnswer(id=id)
    # The history goes last, so that a repeated request finds the run.
    for one in [*reversed(_kept_steps(call, function, id)), run_id]:
        try:
            await call.submit(ask.Remove().encoded_on(one, None))
        except Refusal as error:
            if error.problem.code != "session_not_found":
                raise
    if gateway.knows_declarations:
        await call.submit(encode(DeleteHistory(run_id, gateway.history.keep_ms)))
    return call.answer(answer)


def _kept_steps(call: Call, function: str, id: str) -> list[int]:
    """The sessions with the pages of `keep_steps`. The last entry of each names the next."""
    gateway, theme = call.front.gateway, theme_number(KEPT_STEPS + function)
    pages, key = list[int](), id
    while theme and (page := gateway.session_id((theme, key.encode()))) and page not in pages:
        pages.append(page)
        entries = read_as(_entries, gateway.first_chunk(page)) or [{}]
        key = f"{id}.{entries[-1].get('number')}"
    return pages


async def delete_history(call: Call) -> web.Response:
    """Delete a run from the history of all nodes, with all its rounds so far.

    A result that is still kept stays. If several ended runs have had a key, delete each one by its
    id.
    """
    await call.no_body()
    target, gateway = target_of(call), call.front.gateway
    await call.catch_up()
    history.require_history(call)
    session = gateway.outline(target)
    if session is not None and not call.principal.may_theme(session.theme):
        session = None
    if session is not None and session.phase is Phase.DONE:
        run_id = session.session_id
    else:
        target = target if session is None else session.session_id
        row = await history.row_of(call, target)
        is_own = session is not None or call.principal.may_all_themes
        if row.value is not None:
            run_id = row.value.summary.id
            if not isinstance(target, int):
                await _refuse_shared_key(call, *target, run_id)
        elif history.gaps_of(row.gaps, None, None) and is_own and isinstance(target, int):
            run_id = target  # other nodes may have its rows
        elif session is not None:
            raise refusal("wrong_phase", "the run is open, so it has no history yet")
        else:
            raise not_found(gaps=row.gaps)
    answer = call.fields_given = RunDeletedAnswer(id=session_text(run_id))
    await call.submit(encode(DeleteHistory(run_id, gateway.history.keep_ms)))
    return call.answer(answer)


async def _refuse_shared_key(call: Call, theme: int, key: bytes, run_id: int) -> None:
    """Otherwise a repeated request would delete the next older run, too."""
    query = Query(themes=frozenset((theme,)), key=key, limit=1000)
    while True:
        page = (await history.search(call, query)).value
        if any(one.id != run_id for one in page.runs):
            raise refusal(
                "key_conflict",
                "several ended runs have this key: list them with GET /v1/runs?ended=true"
                "&function=...&key=..., and delete each one by its id",
            )
        if page.cursor is None:
            return
        query = replace(query, before=page.cursor)
