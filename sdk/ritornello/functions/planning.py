"""Tasks of a worker besides its runs: send limits, plan schedules, warn of runs without worker."""

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from threading import Thread
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from ritornello import fields as say
from ritornello import rest
from ritornello.calls import Calls
from ritornello.client import Client
from ritornello.core.core import Core, Intake
from ritornello.core.frames import Message
from ritornello.core.requests import Request
from ritornello.errors import RequestError, RitornelloError, SessionNotFound, TxnAborted
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.records import Call
from ritornello.functions.definition import Definition, time_text
from ritornello.functions.schedules import HAND_BACK_S, HANDED_BACK, KEY, Schedule
from ritornello.lines import one_line
from ritornello.models import SessionView, ThemePage, ThemeView
from ritornello.names import OUTBOX_THEME, theme_number

_log = logging.getLogger("ritornello.functions")

_TELL_S = 60.0
_AGAIN_S = 0.5
TOO_OLD = frozenset(("not_found", "unknown_operation"))  # errors until the cluster is upgraded
_TIMEOUT_S = 3.0  # short, so that a worker without a server soon logs a warning
_FETCH_MS = 1_000  # a restored run waits this long for the worker that has restored it
_LOOKS, _LOOK_S = 3, 0.1
_CHECK_MS = 60_000  # a wrong plan is found within this time


def log_unserved_runs(client: Client, definitions: list[Definition]) -> None:
    """Log runs for which this app has no function, since a function may have been renamed.

    Due runs without a worker are logged as a warning. Sleeping runs are logged as information,
    because they may belong to another app.
    """
    own = {theme_number(OUTBOX_THEME), *(one.theme for one in definitions)}

    def told(answer: Future[ThemePage]) -> None:
        if answer.cancelled() or answer.exception() is not None:
            return  # for example, the worker's token does not allow it to list themes
        others = [one for one in answer.result().themes if one.theme_name and one.theme not in own]
        asleep = [
            f"{one.theme_name} ({one.stored})"
            for one in others
            if one.stored and not one.ready and not one.active
        ]
        if asleep:
            _log.info(
                "this app has no function for the sleeping runs of %s: another app must run them. "
                "If a function was renamed, keep its old name with function(name=...)",
                ", ".join(asleep),
            )
        found = [f"{one.theme_name} ({one.ready})" for one in others if one.lacks_worker]
        if found:
            _log.warning(
                "no worker takes the due runs of %s: start one. If a function was renamed, keep "
                "its old name with function(name=...)",
                ", ".join(found),
            )

    client.core.rest(rest.themes(None), ThemePage, _TELL_S).add_done_callback(told)


class _Limits(Struct):
    limits: dict[str, int]


def _log_long_times(client: Client, definitions: list[Definition]) -> None:
    """Log times that the cluster would refuse only at the end of a run."""

    def told(answer: Future[_Limits]) -> None:
        if answer.cancelled() or answer.exception() is not None:
            return  # the runs still fail with the cause
        most_s = answer.result().limits.get("repeat_after_ms", inf) / 1000
        for one in definitions:
            schedule = one.newest.schedule
            times_s = {"keep": one.newest.keep_s, "every": schedule.every_s if schedule else 0}
            for name, time_s in times_s.items():
                if time_s > most_s:
                    _log.error(
                        '%s has %s="%s", but the cluster allows only %s, so its runs cannot end: '
                        "shorten the time, or raise the cluster's limit repeat_after_ms",
                        one.name,
                        name,
                        time_text(time_s),
                        time_text(most_s),
                    )

    client.core.rest(rest.LIMITS, _Limits, _TELL_S).add_done_callback(told)


async def send_limits(
    client: Client, definitions: list[Definition], is_over: Callable[[], bool]
) -> None:
    """Send the limits of each function. Retries until a node answers."""
    _log_long_times(client, definitions)
    for one in definitions:
        await _send_defaults(client, one, is_over)


async def _send_defaults(
    client: Client, definition: Definition, is_over: Callable[[], bool]
) -> None:
    """Send the defaults of a function's policy. No run may begin before its limits count."""
    ask = rest.defaults(definition.theme, definition.defaults)
    if not definition.defaults:
        # Earlier code may have had some. Errors do not matter: the server may be an older one.
        removing = client.core.rest(ask, ThemeView, _TELL_S)
        removing.add_done_callback(lambda done: done.cancelled() or done.exception())
        return
    told_s = -inf
    while not is_over():
        try:
            await client.front.wait(client.core.rest(ask, ThemeView, _TIMEOUT_S))
        except RitornelloError as error:
            if not error.retryable and error.code not in TOO_OLD:
                error.detail = f"cannot set the limits of {definition.name}: {error.detail}"
                raise
            if time.monotonic() > told_s + _TELL_S:
                told_s = time.monotonic()
                _log.warning(
                    "no run begins until the limits of %s are set: %s", definition.name, error
                )
            await client.front.wait(client.core.run(lambda: asyncio.sleep(_AGAIN_S)))
        else:
            return


def send_limits_again(client: Client, definition: Definition, is_over: Callable[[], bool]) -> None:
    """Call `send_limits` for a function that has changed while its worker runs, in a new thread."""

    def work() -> None:
        try:
            asyncio.run(send_limits(client, [definition], is_over))  # the client may be blocking
        except Exception:  # noqa: BLE001 - nothing waits for this thread
            _log.exception("cannot send the new limits of %s", definition.name)

    Thread(target=work, name="ritornello-plan", daemon=True).start()


# Schedules. These coroutines run in the core's thread.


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
    get = Calls(core.options).get((definition.theme, KEY), stale=False, timeout=_TIMEOUT_S)
    with suppress(SessionNotFound):
        return (await _ask(core, get)).session
    return None


async def _create(core: Core, definition: Definition, at_ms: int, after_ms: int) -> Message:
    """Create the session of a schedule, unless it exists."""
    calls = Calls(core.options)
    fields = calls.new(
        definition.theme,
        msgspec.json.encode(Call(definition.name, at=at_ms)),
        key=KEY,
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
            KEY,
        )
    elif call.at is None and is_first:
        _log.error(
            "the schedule of %s is not planned, because another run has the key %s: end that "
            "run, and then restart a worker",
            definition.name,
            KEY,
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
