"""Changes the runs that pass a filter. The server does one page for each request."""

import asyncio
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec

from ritornello.functions.backend.routes import Routes
from ritornello.runs.answers import FOR_ENDED, RunChanges

_PAGE = 200


def query_for(action: str, queries: list[dict[str, str]]) -> dict[str, str]:
    """Choose between the queries for open and for ended runs. An erasure takes both at once."""
    if len(queries) == 1:
        return queries[0]

    open_query, ended_query = queries
    if action == "erase":
        return {name: value for name, value in open_query.items() if name != "ended"}
    return ended_query if action in FOR_ENDED else open_query


async def change_runs(
    routes: Routes,
    query: Mapping[str, str],
    fields: Mapping[str, Any],
    per_second: float | None = None,
    progress: Callable[[RunChanges], object] | None = None,
) -> RunChanges:
    """Do all pages of an action, with the `fields` of its request. Returns the sums."""
    if per_second is not None and not per_second > 0:
        raise ValueError(f"per_second is {per_second}, but must be above 0")
    client = routes.client
    per_second = None if fields["dry_run"] else per_second

    # Pauses come only between pages. So a page has the runs of one second at most, but never none.
    runs_max = min(per_second or _PAGE, _PAGE)
    page_size = max(int(runs_max), 1)
    query = {**query, "limit": str(page_size)}

    async def ask(**more: object) -> RunChanges:
        body = msgspec.json.encode({**fields, **more})
        return await routes.post("/v1/run_actions", RunChanges, body, query=query)

    # All pages share the action's id. If the caller has none, a dry run provides it.
    total = RunChanges(fields["id"] or (await ask(dry_run=True)).id)
    while True:
        begin_s = time.monotonic()
        page = await ask(id=total.id)
        total.found += page.found
        total.gaps = page.gaps
        total.cursor = page.cursor
        total.add(page.count, page.skipped, page.effects)
        if progress is not None:
            progress(total)
        if page.cursor is None:
            return total

        query["cursor"] = page.cursor
        if per_second:
            pause_s = begin_s + page.count / per_second - time.monotonic()
            await client._bridge.wait(client._core.run(partial(asyncio.sleep, pause_s)))
