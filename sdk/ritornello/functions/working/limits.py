"""At the start of a worker: sends the limits of its functions, and logs what does not fit."""

import asyncio
import re
import time
from collections.abc import Callable
from concurrent.futures import Future
from math import inf
from threading import Thread

from msgspec import Struct

from ritornello import rest
from ritornello.client import Client
from ritornello.core.rest import Ask
from ritornello.errors import RitornelloError
from ritornello.functions.definition import Definition, time_text
from ritornello.functions.log import log
from ritornello.functions.schedules.planning import TIMEOUT_S
from ritornello.models import ThemePage, ThemeView
from ritornello.names import OUTBOX_THEME, theme_number

_TELL_S = 60.0
_AGAIN_S = 0.5
_AT_ONCE = 32  # requests for limits; they must leave connections for other requests
_OF_CELERY = re.compile(r"\._(bindings$|notices\.)")  # themes that need no worker
TOO_OLD = frozenset(("not_found", "unknown_operation"))  # errors until the cluster is upgraded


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
        others = [one for one in others if not _OF_CELERY.search(one.theme_name)]
        asleep = [
            f"{one.theme_name} ({one.stored})"
            for one in others
            if one.stored and not one.ready and not one.active
        ]
        if asleep:
            log.info(
                "this app has no function for the sleeping runs of %s: another app must run them. "
                "If a function was renamed, keep its old name with function(name=...)",
                ", ".join(asleep),
            )
        found = [f"{one.theme_name} ({one.ready})" for one in others if one.lacks_worker]
        if found:
            log.warning(
                "no worker takes the due runs of %s: start one. If a function was renamed, keep "
                "its old name with function(name=...)",
                ", ".join(found),
            )

    client.core.rest(rest.THEMES, ThemePage, _TELL_S).add_done_callback(told)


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
                    log.error(
                        '%s has %s="%s", but the cluster allows only %s, so its runs cannot end: '
                        "shorten the time, or raise the cluster's limit repeat_after_ms",
                        one.name,
                        name,
                        time_text(time_s),
                        time_text(most_s),
                    )

    client.core.rest(Ask("GET", "/v1/cluster/limits"), _Limits, _TELL_S).add_done_callback(told)


async def send_limits(
    client: Client, definitions: list[Definition], is_over: Callable[[], bool]
) -> None:
    """Send the limits of each function. Retries until a node answers."""
    _log_long_times(client, definitions)
    unlimited = [one for one in definitions if not one.defaults]
    removing = client.core.run(lambda: _remove_defaults(client, unlimited))
    removing.add_done_callback(lambda done: done.cancelled() or done.exception())
    for page in _pages([one for one in definitions if one.defaults]):
        await _send_defaults(client, page, is_over)


def _pages(definitions: list[Definition]) -> list[list[Definition]]:
    return [definitions[at : at + _AT_ONCE] for at in range(0, len(definitions), _AT_ONCE)]


def _put(client: Client, definition: Definition, timeout_s: float) -> Future[ThemeView]:
    ask = rest.of_theme("PUT", definition.theme, "/defaults", definition.newest.defaults)
    return client.core.rest(ask, ThemeView, timeout_s)


async def _remove_defaults(client: Client, definitions: list[Definition]) -> None:
    """Remove what earlier code may have had. Errors do not matter: the server may be older."""
    for page in _pages(definitions):
        sent = [asyncio.wrap_future(_put(client, one, _TELL_S)) for one in page]
        await asyncio.gather(*sent, return_exceptions=True)


async def _send_defaults(
    client: Client, unsent: list[Definition], is_over: Callable[[], bool]
) -> None:
    """Send the defaults of the functions' policies. No run may begin before its limits count."""
    told_s = -inf
    while unsent and not is_over():
        for one, answer in [(one, _put(client, one, TIMEOUT_S)) for one in unsent]:
            try:
                await client.front.wait(answer)
            except RitornelloError as error:
                if not error.retryable and error.code not in TOO_OLD:
                    error.detail = f"cannot set the limits of {one.name}: {error.detail}"
                    raise
                if time.monotonic() > told_s + _TELL_S:
                    told_s = time.monotonic()
                    log.warning("no run begins until the limits of %s are set: %s", one.name, error)
            else:
                unsent.remove(one)
        if unsent:
            await client.front.wait(client.core.run(lambda: asyncio.sleep(_AGAIN_S)))


def send_limits_again(client: Client, definition: Definition, is_over: Callable[[], bool]) -> None:
    """Call `send_limits` for a function that has changed while its worker runs, in a new thread."""

    def work() -> None:
        try:
            asyncio.run(send_limits(client, [definition], is_over))  # the client may be blocking
        except Exception:  # noqa: BLE001 - nothing waits for this thread
            log.exception("cannot send the new limits of %s", definition.name)

    Thread(target=work, name="ritornello-plan", daemon=True).start()
