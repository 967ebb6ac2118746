"""What only earlier workers need: up to 0.6.0, a worker removes a schedule that it lacks."""

import logging

from ritornello.core.core import Intake
from ritornello.functions.schedules.planning import Planned, Planner
from ritornello.functions.schedules.times import HAND_BACK_S, Schedule

_log = logging.getLogger("ritornello.functions")

_TAKE_MS = 1_000  # a restored run waits this long for the worker that has restored it


async def restore(
    planner: Planner, schedule: Schedule, found: Planned, now_ms: int, intake: Intake | None
) -> None:
    """Plan a schedule again that a worker has removed. A run that had begun is not repeated."""
    at_ms = (None if found.begun else found.at_ms) or schedule.after_ms(now_ms)
    if planner.is_new and (found.begun or at_ms <= now_ms - HAND_BACK_S * 1000):
        return  # it was ended on purpose
    made = await planner.create(at_ms, max(at_ms - now_ms, 0 if planner.is_new else _TAKE_MS))
    if made.created:
        _log.warning("restored the schedule of %s, which a worker had removed", planner.name)
        if at_ms <= now_ms and intake is not None:
            await planner.take(intake, made.id, made.revision)
