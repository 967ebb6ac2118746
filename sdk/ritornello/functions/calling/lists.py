"""Lists open and ended runs."""

from collections.abc import AsyncIterator, Mapping
from datetime import datetime, timedelta
from typing import TypedDict, get_args
from uuid import UUID

from msgspec import Struct, to_builtins

from ritornello.functions.backend.routes import Routes, parsed
from ritornello.functions.execution.context import current, refuse
from ritornello.runs.answers import EndedPhase, OpenPhase, RunPhase
from ritornello.system.times import duration_s


class RunFilter(TypedDict, total=False):
    """Selects runs. A run must match all given filters.

    With `ended`, you get only ended runs, or only open ones. `failed` selects the runs that have
    had a failure. `parent` is the id of the run that has started them. `since` and `until` are
    aware datetimes or relative times, such as `"2h"` or `"yesterday"`. An ended run matches by its
    end time, and an open one by the period from its start to its last change.

    `cause` is a cause from `App.count_runs`, or just an error type. Three filters apply only to
    open runs: the failed `step`, a substring of the last `reason`, and `older_than`, the time for
    which a run has not changed.

    `argument` matches a whole string, number or key in the arguments, at any depth. Only lists and
    counts accept it.
    """

    ended: bool | None
    phase: RunPhase | None
    failed: bool | None
    key: str | None
    group: str | None
    argument: str | int | UUID | None
    parent: str | None
    since: str | datetime | timedelta | None
    until: str | datetime | timedelta | None
    cause: str | None
    step: str | None
    reason: str | None
    older_than: str | timedelta | None


class RunSummary(Struct, frozen=True, kw_only=True):
    """A run in a list, with fields as in `RunView`. `Function.get` finds the run by its `id`.

    `call` is a human-readable string, such as `invoice(541)`.
    """

    id: str
    function: str
    key: str | None = None
    group: str = ""
    parent: str = ""  # id of the run that has started this one
    phase: str
    summary: str
    created_ms: int
    due_ms: int | None = None
    ended_ms: int | None = None
    failures: int
    error: str = ""
    failed_step: str = ""
    call: str = ""


def queries_of(filters: Mapping[str, object]) -> dict[str, dict[str, str]]:
    """The queries for the `open` and the `ended` runs, if these can pass the filters."""
    query = {name: _text(name, value) for name, value in filters.items() if value is not None}
    phase = query.get("phase")
    ended = query.get("ended")
    if ended is None and query.keys() & {"step", "reason", "older_than"}:
        ended = "false"  # these filters exist only for open runs

    kinds = (("open", "false", OpenPhase), ("ended", "true", EndedPhase))
    queries = {
        kind: query | {"ended": is_ended}
        for kind, is_ended, phases in kinds
        if ended in {None, is_ended} and phase in {None, *get_args(phases)}
    }
    if queries:
        return queries

    if phase in get_args(RunPhase):
        raise ValueError(f"a run that is {phase} is not {'ended' if ended == 'true' else 'open'}")
    raise ValueError(f"phase is {phase!r}; use one of {', '.join(get_args(RunPhase))}")


def _text(name: str, value: object) -> str:
    """The value of a filter as the server takes it. Raises TypeError and ValueError."""
    if name in {"ended", "failed"}:
        return "true" if value else "false"
    if name == "argument":
        if isinstance(value, bool) or not isinstance(value, str | int | UUID):
            raise TypeError(f"argument must be text, an int or a UUID, not {type(value).__name__}")
        return str(to_builtins(value))  # an enum is stored as its value

    if isinstance(value, timedelta):
        return f"{value.total_seconds():.3f}s"
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise ValueError(f"{name} has no time zone: add one, such as tzinfo=UTC")
        return value.isoformat()

    if not isinstance(value, str):
        raise TypeError(f"{name} must be text, not {type(value).__name__}")
    if name == "older_than":
        duration_s(value)  # raises ValueError for `6M`, which can mean months
    return value


def checked_queries(function: str | None, filters: RunFilter) -> list[dict[str, str]]:
    """Check a user's filters, and return their queries. Open runs come before ended ones."""
    if current.get() is not None:
        refuse(RuntimeError("a list differs each time, so a function must read it in a step"))
    if unknown := filters.keys() - RunFilter.__optional_keys__:
        filter_names = ", ".join(RunFilter.__annotations__)
        raise TypeError(f"there is no filter {min(unknown)}; use {filter_names}")
    return [*queries_of({**filters, "function": function}).values()]


async def list_runs(
    routes: Routes, function: str | None, filters: RunFilter
) -> AsyncIterator[RunSummary]:
    """The open runs, and then the ended ones."""
    for query in checked_queries(function, filters):
        async for raw_run in routes.listed("/v1/runs", "runs", query | {"limit": "500"}):
            yield parsed(raw_run, RunSummary)
