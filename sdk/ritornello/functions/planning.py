"""Tasks of a worker at its start: send limits, plan schedules, warn of runs without a worker."""

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from threading import Thread

from msgspec import Struct

from ritornello import fields as say
from ritornello import rest
from ritornello.client import Client
from ritornello.errors import (
    DeadlineExceeded,
    NotConnected,
    RitornelloError,
    SessionNotFound,
    TxnAborted,
)
from ritornello.functions.core.journal import Journal
from ritornello.functions.definition import Definition, time_text
from ritornello.functions.schedules import KEY, Schedule
from ritornello.lines import one_line
from ritornello.models import ThemePage, ThemeView

_log = logging.getLogger("ritornello.functions")

_TELL_S = 60.0
_AGAIN_S = 0.5
_TOO_OLD = frozenset(("not_found", "unknown_operation"))  # errors until the cluster is upgraded
_TIMEOUT_S = 3.0  # short, so that a worker without a server soon logs a warning


def log_unserved_runs(client: Client, definitions: list[Definition]) -> None:
    """Log runs for which this app has no function, since a function may have been renamed.

    Due runs without a worker are logged as a warning. Sleeping runs are logged as information,
    because they may belong to another app.
    """
    own = {one.theme for one in definitions}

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


async def plan(client: Client, definitions: list[Definition], is_over: Callable[[], bool]) -> None:
    """Send the limits of each function, and plan its schedule. Retries until a node answers."""
    _log_long_times(client, definitions)
    is_told = False
    for one in definitions:
        await _send_defaults(client, one, is_over)
        while (schedule := one.newest.schedule) is not None and not is_over():
            try:
                # Another worker may have planned the same schedule meanwhile.
                with suppress(SessionNotFound, TxnAborted):
                    await _plan(client, one, schedule)
                break
            except (DeadlineExceeded, NotConnected) as error:
                if not is_told:
                    _log.warning("cannot plan the schedule of %s yet: %s", one.name, error)
                is_told = True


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
            if not error.retryable and error.code not in _TOO_OLD:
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


def plan_again(client: Client, definition: Definition, is_over: Callable[[], bool]) -> None:
    """Call `plan` for a function that has changed while its worker runs, in a new thread."""

    def work() -> None:
        try:
            asyncio.run(plan(client, [definition], is_over))  # the client may be a blocking one
        except Exception:  # noqa: BLE001 - nothing waits for this thread
            _log.exception("cannot send the new limits or schedule of %s", definition.name)

    Thread(target=work, name="ritornello-plan", daemon=True).start()


async def _plan(client: Client, definition: Definition, schedule: Schedule) -> None:
    # `Client.new(client, ...)` also works with a client without an event loop.
    now_ms = definition.now_ms
    first_ms = schedule.first_ms(now_ms)
    created = await Client.new(
        client,
        definition.theme,
        definition.planned(first_ms),
        key=KEY,
        after=(first_ms - now_ms) / 1000,
        on_conflict="return_existing",
        timeout=_TIMEOUT_S,
    )
    if created.created:
        return
    view = await Client.get(client, created.id, timeout=_TIMEOUT_S)
    journal = Journal(view.chunks)
    at_ms = journal.call.at
    if view.phase == "parked":
        _log.warning(
            "the schedule of %s is parked: %s; to continue: ritornello sessions unpark %s/%s",
            definition.name,
            one_line(view.history[-1].reason),
            definition.name,
            KEY,
        )
    if view.phase != "stored" or len(view.chunks) > 1 or at_ms is None:
        return  # the run is active or parked, or was started by hand
    if schedule.has(at_ms, now_ms):
        return
    planned = definition.planned(first_ms, journal.taken)
    change = say.change("replace", created.id, planned, view.revision)
    store = {"op": "store", "id": created.id, "repeat_after": (first_ms - now_ms) / 1000}
    # In one transaction, so that a crash of the worker cannot leave the new call with the old time.
    (answer,) = await Client.ask_all(client, [{"op": "txn", "operations": [change, store]}])
    if isinstance(answer, RitornelloError):
        raise answer
