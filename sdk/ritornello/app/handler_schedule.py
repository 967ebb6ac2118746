"""The schedule of a handler: a function whose rounds each enqueue one job, and wait for it."""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypedDict

from ritornello.app.client import trace_for
from ritornello.app.handler_definition import HandlerDefinition
from ritornello.app.parts import AppParts
from ritornello.errors import RunNotFound, RunParked
from ritornello.fields import Seconds
from ritornello.functions.calling.creation import First, Start
from ritornello.functions.calling.job import Job
from ritornello.functions.definition import Definition
from ritornello.functions.execution.current import current_run
from ritornello.functions.schedules.times import Missed, zone_named
from ritornello.runs.records import SCHEDULE
from ritornello.sessions.bridge import run

_NAME_CHARS = 100  # the cluster's limit
_NO_VALUE = "ritornello.never"  # a wait for it ends with the job, and does not copy the result
_EXAMPLE = datetime(2030, 1, 31, tzinfo=UTC)


class ScheduleOptions(TypedDict):
    every: Seconds | None
    cron: str | None
    zone: str | None
    missed: Missed


def schedule_for(
    handler: HandlerDefinition, parts: AppParts, options: ScheduleOptions
) -> Definition | None:
    """Define the function of a handler's schedule, if any. Raises TypeError and ValueError."""
    name = handler.schedule_name
    if any(options[option] is not None for option in ("every", "cron", "zone")):
        _limit_groups(handler)
    else:
        # A handler that is defined again, as in a notebook, ends the schedule that it has had.
        has_had = any(schedule.name == name for schedule in parts.handler_schedules)
        if options["missed"] == "once" and not has_had:
            return None
    if len(name) > _NAME_CHARS:
        raise ValueError(f"{name} has over {_NAME_CHARS} characters: choose a shorter theme")
    try:
        _payload_for(handler, _EXAMPLE)
    except TypeError:
        raise TypeError(
            f"the handler of {handler.name} has a schedule, so its payload is the scheduled time: "
            "annotate it as datetime, or leave it out"
        ) from None

    # A parked job fails its round without a retry, and the schedule continues.
    schedule = Definition(
        _round_of(handler, parts, options["zone"] or "UTC"),
        handler.access,
        parts.hooks,
        name=name,
        final=(RunParked,),
        **options,
    )
    schedule.origin = handler.origin
    return schedule


def _limit_groups(handler: HandlerDefinition) -> None:
    """Allow one active job per group, so that scheduled jobs never overlap, even if unparked."""
    if handler.defaults.get("max_active_per_group", 1) != 1:
        raise ValueError(
            f"the handler of {handler.name} has a schedule, whose jobs must not overlap: leave out "
            "max_active_per_group, or enqueue the other jobs in another theme"
        )
    handler.defaults = {**handler.defaults, "max_active_per_group": 1}


def _round_of(handler: HandlerDefinition, parts: AppParts, zone: str) -> Callable[[], Any]:
    access = handler.access

    async def enqueue_and_wait() -> None:
        scheduled = current_run().scheduled
        if scheduled is None:  # somebody has started this function by its name
            scheduled = datetime.fromtimestamp(handler.now_ms / 1000, UTC)
        local_time = scheduled.astimezone(zone_named(zone))
        first = First(None, _payload_for(handler, local_time), SCHEDULE)
        start = Start(
            access, handler, 0, None, "compare", is_one=True, trace=trace_for(parts, None)
        )
        (job,) = await start.runs([first], (), {}, partial(Job[object], access, handler))
        with suppress(RunNotFound):  # it was cancelled, or has left no record
            await job.value(_NO_VALUE)

    return enqueue_and_wait if handler.is_async else lambda: run(enqueue_and_wait())


def _payload_for(handler: HandlerDefinition, scheduled: datetime) -> bytes:
    payload_type = handler.payload_type
    return b"" if payload_type is None else payload_type.write(scheduled)
