"""What only earlier workers and servers need.

Up to 0.6.0, a worker removes a schedule that it lacks. Earlier servers do not give a
handed-back run to a worker with its schedule.
"""

import asyncio
from contextlib import suppress

from ritornello.errors import RequestError
from ritornello.functions.core.ending import HAND_BACK_S
from ritornello.functions.log import log
from ritornello.functions.schedules.planning import TIMEOUT_S, Planned, Planner
from ritornello.functions.schedules.times import Schedule
from ritornello.models import ThemeView
from ritornello.runs.records import HANDED_BACK
from ritornello.sessions import rest_calls
from ritornello.sessions.calls import Calls
from ritornello.transport.core import Intake

_TAKE_MS = 1_000  # a restored run waits this long for the worker that has restored it


async def restore(
    planner: Planner, schedule: Schedule, status: Planned, now_ms: int, intake: Intake | None
) -> None:
    """Plan a schedule again that a worker has removed. A run that had begun is not repeated."""
    at_ms = (None if status.begun else status.at_ms) or schedule.after_ms(now_ms)
    if planner.is_new and (status.begun or at_ms <= now_ms - HAND_BACK_S * 1000):
        return  # the schedule was ended on purpose

    answer = await planner.create(at_ms, max(at_ms - now_ms, 0 if planner.is_new else _TAKE_MS))
    if answer.created:
        log.warning(
            "restored the schedule of %s, which a worker had removed",
            planner.name,
            extra={"code": "schedule_restored"},
        )
        if at_ms <= now_ms and intake is not None:
            await fetch(planner, intake, is_restored=True)


async def fetch(planner: Planner, intake: Intake, *, is_restored: bool = False) -> None:
    """Take a run that is due, because workers without the schedule may get it again and again."""
    with suppress(RequestError):  # another worker was quicker
        view = await planner.read()
        if view and (view.history[-1].reason == HANDED_BACK if view.history else is_restored):
            theme = planner.core.rest(rest_calls.of_theme("GET", view.theme), ThemeView, TIMEOUT_S)
            if not (await asyncio.wrap_future(theme)).paused:  # a `take` would ignore the pause
                take = Calls(planner.core.options).take(view.id, TIMEOUT_S)
                take.fields["if_revision"] = view.revision
                intake.fetch(take)
