"""The activity of the last hour, for the plots of a dashboard."""

from collections.abc import Sequence
from functools import partial
from operator import eq
from typing import Any

from aiohttp import web
from msgspec import UNSET, Struct, UnsetType

from ritornello_api.http.calls import Call
from ritornello_api.schemas.problems import bad_request
from ritornello_api.telemetry.activity import STEP_MS, Step, Tally
from ritornello_state.limits import NAME_CHARS_MAX

Counts = list[int | None]

_TASK_FIELDS = ("begun_attempts", "ended_attempts", "failed_attempts", "waited_ms", "worked_ms")


class Series(Struct, kw_only=True):
    """One value for each interval, oldest first; null for intervals that this node missed.

    `ready`, `active` and fields with `now` in their names are the number of sessions at the end of
    the interval. `requests`, `p50_ms` and `p99_ms` are the number of requests to this node, and
    their latency, excluding long polls. All other fields count events in the whole cluster.

    Fields with `attempts` in their names count only runs of functions. `waited_ms` is the total
    time that started attempts waited for a worker, and `worked_ms` the total duration of ended
    attempts. For a `task`, all other fields have only nulls.

    If a single theme was requested, `requests`, `p50_ms`, `p99_ms` and `operations` are missing.
    `operations` is also missing if the token is limited to some themes.
    """

    created: Counts
    acquired: Counts
    stored: Counts
    failed: Counts
    parked: Counts
    done: Counts
    removed: Counts
    begun_attempts: Counts
    ended_attempts: Counts
    failed_attempts: Counts
    waited_ms: Counts
    worked_ms: Counts
    operations: Counts | UnsetType = UNSET
    ready: Counts
    active: Counts
    parked_now: Counts
    stored_now: Counts
    done_now: Counts
    requests: Counts | UnsetType = UNSET
    p50_ms: list[float | None] | UnsetType = UNSET
    p99_ms: list[float | None] | UnsetType = UNSET


class ActivityAnswer(Struct, kw_only=True):
    """The activity of the last hour, as counted by this node since it started."""

    node: str
    step_s: int
    end_ms: int  # when the last step ended; 0 if there is no step yet
    series: Series


async def show_activity(call: Call) -> web.Response:
    """Read the activity of the last hour, in intervals of 10 seconds."""
    front = call.front
    principal = call.principal
    options = call.options("theme", "task")
    text = options.get("theme")
    task = options.get("task")
    theme = None if text is None else front.names.number(text)
    includes = None if principal.may_all_themes else principal.may_theme
    if theme is not None:
        principal.require_themes(theme)
        includes = partial(eq, theme)

    steps = front.activity.steps()
    if task is None:
        tallies = [None if step is None else step.tally(includes) for step in steps]
    else:
        tallies = _task_tallies(call, steps, theme, task)

    series = {name: _column(tallies, name) for name in Tally._fields}
    if task is not None:
        series |= {name: [None] * len(steps) for name in series if name not in _TASK_FIELDS}

    # Operations and requests are not counted by theme.
    if includes is None:
        series["operations"] = _column(steps, "operations")
    if theme is None:
        for name in ("requests", "p50_ms", "p99_ms"):
            series[name] = _column(steps, name)

    last = steps[-1] if steps else None
    return call.answer(
        ActivityAnswer(
            node=front.node_id,
            step_s=STEP_MS // 1000,
            end_ms=0 if last is None else last.end_ms,
            series=Series(**series),
        )
    )


def _task_tallies(
    call: Call, steps: list[Step | None], theme: int | None, task: str
) -> list[Tally | None]:
    """The tally of a Django task in each step; None where it is unknown. Raises `Refusal`."""
    if theme is None:
        raise bad_request("task needs a theme, such as tasks.default")
    if not 0 < len(task) <= NAME_CHARS_MAX:
        raise bad_request(f"task needs 1 to {NAME_CHARS_MAX} characters; omit it to get all tasks")

    unseen = Tally() if call.front.metrics.functions.counts_task(theme, task) else None
    return [None if step is None else step.tasks.get((theme, task), unseen) for step in steps]


def _column(rows: Sequence[Step | Tally | None], field: str) -> list[Any]:
    return [None if row is None else getattr(row, field) for row in rows]
