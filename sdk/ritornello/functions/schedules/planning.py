"""Plans the sessions of schedules. These coroutines run in the core's thread."""

import asyncio
import logging
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from ritornello import fields as say
from ritornello import rest
from ritornello.calls import Calls
from ritornello.core.core import Core, Intake
from ritornello.core.frames import Message
from ritornello.core.requests import Request
from ritornello.errors import RequestError, RitornelloError, SessionNotFound, TxnAborted
from ritornello.functions.core.journal import Journal
from ritornello.functions.definition import Definition
from ritornello.functions.schedules.times import HAND_BACK_S, Schedule
from ritornello.models import SessionView, ThemeView
from ritornello.runs.lines import one_line
from ritornello.runs.records import HANDED_BACK, SCHEDULE, Call

_log = logging.getLogger("ritornello.functions")

_TIMEOUT_S = 3.0  # short, so that a worker without a server soon logs a warning
_FETCH_MS = 1_000  # a restored run waits this long for the worker that has restored it
_LOOKS, _LOOK_S = 3, 0.1
_CHECK_MS = 60_000  # a wrong plan is found within this time


class Planned(Struct):
    """What the cluster tells a worker about a schedule that some live worker declares."""

    schedule: dict[str, Any]  # that of the newest declaration
    planned: bool = False  # whether its session exists
    at_ms: int | None = None  # the time in its call, also after a removal
    removed_by: str | None = None
    begun: bool = False  # whether the removed run had begun

    @property
    def dropped_ms(self) -> int | None:
        """The time of a run that a worker has removed instead of beginning it."""
        return self.at_ms if self.removed_by == "worker" and not self.begun else None


async def plan_first(
    core: Core, definition: Definition, schedule: Schedule, found: Planned | None, now_ms: int
) -> None:
    """Plan a schedule for a worker that starts, also if somebody has cancelled it."""
    at_ms = None if found is None else found.dropped_ms
    if at_ms is None or at_ms <= now_ms - HAND_BACK_S * 1000:  # or else it was ended on purpose
        at_ms = schedule.first_ms(now_ms)
    if not (await _create(core, definition, at_ms, at_ms - now_ms)).created:
        await _correct(core, definition, schedule, now_ms, is_first=True)


async def check_plan(
    core: Core,
    definition: Definition,
    schedule: Schedule,
    found: Planned,
    now_ms: int,
    intake: Intake | None,
) -> None:
    """Correct what workers with other code have done to a schedule.

    Workers of the leader get most due runs, and they may all lack the schedule. So this worker
    fetches such a run itself, if it has room for one: then `intake` is set.
    """
    if found.planned and found.at_ms is not None:
        if not schedule.has(found.at_ms, now_ms):
            await _correct(core, definition, schedule, now_ms, is_first=False)
        elif found.at_ms <= now_ms and not found.begun and intake is not None:
            await _fetch_handed_back(core, definition, intake)
    elif found.removed_by == "worker":
        at_ms = found.dropped_ms or schedule.after_ms(now_ms)
        made = await _create(core, definition, at_ms, max(at_ms - now_ms, _FETCH_MS))
        if made.created:
            _log.warning(
                "restored the schedule of %s, which a worker without it had removed",
                definition.name,
            )
            if at_ms <= now_ms and intake is not None:
                await _fetch(core, definition, intake, made.id, made.revision)


async def _fetch_handed_back(core: Core, definition: Definition, intake: Intake) -> None:
    for _ in range(_LOOKS):  # another worker may just be handing it back
        view = await _read(core, definition)
        if view is None or not view.history or view.history[-1].reason != HANDED_BACK:
            return
        if view.phase == "stored":
            await _fetch(core, definition, intake, view.id, view.revision)
            return
        await asyncio.sleep(_LOOK_S)


async def _fetch(
    core: Core, definition: Definition, intake: Intake, id: str, revision: int
) -> None:
    with suppress(RequestError):
        theme = core.rest(rest.theme(definition.theme), ThemeView, _TIMEOUT_S)
        if not (await asyncio.wrap_future(theme)).paused:  # a `take` ignores that
            take = Calls(core.options).take(id, _TIMEOUT_S)
            take.fields["if_revision"] = revision
            intake.fetch(take)


async def _read(core: Core, definition: Definition) -> SessionView | None:
    get = Calls(core.options).get((definition.theme, SCHEDULE), stale=False, timeout=_TIMEOUT_S)
    with suppress(SessionNotFound):
        return (await _ask(core, get)).session
    return None


async def _create(core: Core, definition: Definition, at_ms: int, after_ms: int) -> Message:
    """Create the session of a schedule, unless it exists."""
    calls = Calls(core.options)
    fields = calls.new(
        definition.theme,
        msgspec.json.encode(Call(definition.name, at=at_ms)),
        key=SCHEDULE,
        priority=None,
        after=max(after_ms, 0) / 1000,
        on_conflict="return_existing",
        trace=None,
        group=None,
    )
    return await _ask(core, calls.once(fields, None, _TIMEOUT_S))


async def _correct(
    core: Core, definition: Definition, schedule: Schedule, now_ms: int, *, is_first: bool
) -> None:
    """Give the planned run a new time, unless it fits the schedule."""
    view = await _read(core, definition)
    if view is None or view.phase == "done":
        return
    call = Journal(view.chunks).call
    if view.phase == "parked" and is_first:
        _log.warning(
            "the schedule of %s is parked: %s; to continue: ritornello sessions unpark %s/%s",
            definition.name,
            one_line(view.history[-1].reason),
            definition.name,
            SCHEDULE,
        )
    elif call.at is None and is_first:
        _log.error(
            "the schedule of %s is not planned, because another run has the key %s: end that "
            "run, and then restart a worker",
            definition.name,
            SCHEDULE,
        )
    if view.phase != "stored" or len(view.chunks) > 1 or call.at is None:
        return  # the run has begun, or was started by hand
    now_ms = max(now_ms, view.updated_ms)  # a run may have ended meanwhile
    if schedule.has(call.at, now_ms):
        return
    if is_first:
        at_ms = schedule.first_ms(now_ms)
    elif schedule.every_s:  # not now: a worker with other code may get each run
        at_ms = max(schedule.after_ms(view.updated_ms), now_ms)
    else:  # the right time may have passed since the wrong one was planned
        at_ms = schedule.after_ms(max(view.updated_ms, now_ms - _CHECK_MS))
    planned = msgspec.json.encode(replace(call, at=at_ms))
    change = say.change("replace", view.id, planned, view.revision)
    store = {"op": "store", "id": view.id, "repeat_after": max(at_ms - now_ms, 0) / 1000}
    # In one transaction, so that a crash cannot leave the new call with the old time.
    txn = {"op": "txn", "operations": [change, store]}
    with suppress(TxnAborted):  # another worker was quicker
        await _ask(core, Calls(core.options).once(txn, None, _TIMEOUT_S))


async def _ask(core: Core, request: Request) -> Message:
    answer: Future[Message | RitornelloError] = Future()
    answer.set_running_or_notify_cancel()  # so that it cannot be cancelled
    request.done = answer.set_result
    core.ask(request)
    found = await asyncio.wrap_future(answer)
    if isinstance(found, RitornelloError):
        raise found
    return found
