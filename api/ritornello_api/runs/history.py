"""Reads the history of this node for a request. A caller gets only rows of its own functions."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from ritornello_api.runs.caller import Caller
from ritornello_api.schemas.problems import Refusal, refusal
from ritornello_cluster.history import keeper, rows
from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.history.keeper import Found, HistoryUnavailableError
from ritornello_runs.answers import Gap, Run, Unsearched, summed
from ritornello_runs.calls import Argument
from ritornello_runs.causes import Failure, cause_in
from ritornello_state.operations import Target

Search = Callable[[Caller, rows.Query], Awaitable[Found[rows.Page]]]

_THEMES_MAX = 256  # a query names the token's themes only if there are at most this many


def note_on(caller: Caller, theme: int | None) -> str | UnsetType:
    """A hint if a function has no history, since an empty answer would look like good news."""
    if theme is None or caller.gateway.state.history_of(theme):
        return UNSET
    return "this function has no history: no worker has declared it, or its policy turns it off"


async def read[T](caller: Caller, work: Callable[[HistoryFile], T]) -> Found[T]:
    """Do some work with the file, in its thread. Raises `Refusal`."""
    try:
        return await caller.gateway.history.read(work)
    except HistoryUnavailableError as error:
        raise _unavailable(str(error)) from error


def _unavailable(why: str) -> Refusal:
    detail = f"{why}: try again, or use another node"
    return refusal("history_unavailable", detail, retry_after_ms=1000)


async def failures_of(caller: Caller, runs: Sequence[Run]) -> list[Failure]:
    """The last failure of each ended run. Only details have its message. Raises `Refusal`."""
    now_ms = caller.gateway.time_ms
    unread = [int(run.end or 0) for run in runs if run.error]
    noted: dict[int, Failure | None] = {}
    while unread:
        noted |= (
            await read(caller, partial(HistoryFile.failures, ends=unread, now_ms=now_ms))
        ).value
        unread = [end for end in unread if end not in noted]

    failures = []
    for run in runs:
        error = run.error or ""
        failures.append(noted.get(int(run.end or 0)) or Failure(cause_in(error), error))
    return failures


def gaps_of(gaps: Iterable[keeper.Gap], since_ms: int | None, until_ms: int | None) -> list[Gap]:
    """The gaps that overlap a span of time.

    The gap of expired runs is left out, unless `since_ms` or `until_ms` reaches into it.
    """
    named_ms = until_ms if since_ms is None else since_ms
    overlapping: list[Gap] = []
    for gap in gaps:
        is_earlier = since_ms is not None and gap.to_ms < since_ms
        is_later = until_ms is not None and gap.from_ms >= until_ms
        if is_earlier or is_later:
            continue
        is_named = named_ms is not None and named_ms <= gap.to_ms
        if gap.cause != "expired" or is_named:
            overlapping.append(Gap(from_ms=gap.from_ms, to_ms=gap.to_ms))
    return overlapping


def themes_of(caller: Caller) -> frozenset[int] | None:
    """The caller's themes for a query; None if they are too many."""
    themes = caller.principal.themes
    ranges = [] if themes is None else [range(first, last + 1) for first, last in themes.ranges]
    if themes is None or sum(map(len, ranges)) > _THEMES_MAX:
        return None
    return frozenset(theme for theme_range in ranges for theme in theme_range)


def plain_themes(caller: Caller) -> frozenset[int]:
    """The themes without a function whose policy has a `history`."""
    gateway = caller.gateway
    with_history = {theme.theme_id for theme in gateway.state.themes() if theme.policy.history}
    return frozenset(theme for theme in with_history if not gateway.is_declared(theme))


async def row_of(
    caller: Caller, target: Target, end: int | None = None, within_ms: int | None = None
) -> Found[rows.Run | None]:
    """The newest row of a run, or the one with this end. Raises `Refusal`."""
    gateway = caller.gateway
    if isinstance(target, int) and gateway.is_unused_id(target):
        return Found(None, ())

    try:
        async with asyncio.timeout((within_ms or caller.timeout_ms) / 1000):
            if not isinstance(target, int):
                newest = await _newest(caller, *target, end)
                if newest.value is None:
                    return Found(None, newest.gaps)
                target = newest.value.id
                end = newest.value.end
            run_id = target
            now_ms = gateway.time_ms
            row = await read(caller, lambda file: file.read(run_id, end, now_ms=now_ms))
    except TimeoutError:
        raise _unavailable("the history of this node is too slow") from None

    # A run of a function that the caller may not use is treated as missing.
    if row.value is None or caller.principal.may_theme(row.value.summary.theme):
        return row
    return Found(None, row.gaps)


async def _newest(
    caller: Caller, theme: int, key: bytes, end: int | None
) -> Found[rows.Summary | None]:
    before = None if end is None else end + 1
    query = rows.Query(themes=frozenset((theme,)), key=key, before=before, limit=1)
    while True:
        reading = await search(caller, query)
        page = reading.value
        if page.runs or page.cursor is None:
            return Found(
                next((run for run in page.runs if end in {None, run.end}), None), reading.gaps
            )
        query = replace(query, before=page.cursor)


async def search(caller: Caller, query: rows.Query) -> Found[rows.Page]:
    """A page of rows. Raises `Refusal`."""
    return _only_allowed(caller, await read(caller, lambda file: file.search(query)))


async def search_calls(
    caller: Caller, query: rows.Query, argument: Argument
) -> tuple[Found[rows.Page], list[Unsearched]]:
    """Like `search`, for the runs with an argument. Also says which could not be searched."""
    gateway = caller.gateway
    now_ms = gateway.time_ms
    reading = await read(caller, lambda file: file.search_calls(query, argument, now_ms))
    page, unread = reading.value
    unsearched = summed(
        Unsearched(str(gateway.theme_label(part.theme)), part.reason, part.count, part.ended_ms)
        for part in unread
        if caller.principal.may_theme(part.theme)
    )
    return _only_allowed(caller, Found(page, reading.gaps)), unsearched


async def search_all(
    caller: Caller, query: rows.Query, *, of_all_functions: bool = False
) -> Found[rows.Page]:
    """Like `search`, with the rows that only other nodes have."""
    try:
        reading = await caller.history_search.search(query)
    except HistoryUnavailableError as error:
        raise _unavailable(str(error)) from error
    return reading if of_all_functions else _only_allowed(caller, reading)


def _only_allowed(caller: Caller, reading: Found[rows.Page]) -> Found[rows.Page]:
    allowed_runs = [run for run in reading.value.runs if caller.principal.may_theme(run.theme)]
    return Found(replace(reading.value, runs=allowed_runs), reading.gaps)
