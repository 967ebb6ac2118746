"""Poison isolation: a session that kills its process must park only itself.

When a worker dies, all its sessions fail, and are redelivered together. One death says little, and
after the loss of a machine, its sessions should not have to go one by one. So a session becomes a
*suspect* at the second failure in a row, or if it has only one attempt left. A suspect shares its
process with no other session whose worker has died. Those are handed back.

Handlers, durable functions and Celery's tasks all use this module.
"""

import asyncio
import threading
from contextlib import suppress
from typing import NamedTuple

from ritornello import rest
from ritornello.bridge import Front
from ritornello.core.clock import now_s
from ritornello.core.requests import Held, Stage
from ritornello.errors import RitornelloError
from ritornello.held import HeldSession
from ritornello.models import SessionView, ThemeView
from ritornello.runs.failures import failures_in_a_row, is_death
from ritornello.runs.records import KEPT_APART

SUSPECT_ATTEMPT = 3
HAND_BACK_S = 1.0
HAND_BACK_REASON = "it waits for a process without another session whose worker has died"

_PAUSE_S = 0.25
_POLICY_TIMEOUT_S = 5.0
# A handler may never end. So it keeps others out, and stays out itself, only for this long.
_WAIT_MAX_MS = 600_000


class _Entry(NamedTuple):
    is_suspect: bool
    has_handler: bool


_here: dict[Held, _Entry] = {}  # the sessions of this process whose last worker died
_lock = threading.Lock()


def has_lost_worker(view: SessionView) -> bool:
    """Whether the session's last attempt has ended with the death of its worker."""
    for end in reversed(view.history):
        if end.cause != "shutdown":  # a hand-back is no attempt
            return is_death(end.cause, end.reason)
    return False


def attempt_of(view: SessionView) -> int:
    """The number of failures in a row, if the current attempt fails too."""
    # Unparking resets `attempts`, but not the history.
    return min(failures_in_a_row(view.history, view.attempts), view.attempts)


def enter(held: Held, view: SessionView, *, is_suspect: bool, has_handler: bool = False) -> bool:
    """Add a session that has lost its worker to this process, until its verdict or loss.

    Returns False if it must stay out. It can enter again, if it turns out to be a suspect.
    """
    has_waited_long = _waited_ms(view) >= _WAIT_MAX_MS
    with _lock:
        for other in [*_here]:
            if other is held or not _is_in_progress(other):
                del _here[other]

        for entry in _here.values():
            if has_waited_long and (has_handler or entry.has_handler):
                continue
            if is_suspect or entry.is_suspect:
                return False
        _here[held] = _Entry(is_suspect, has_handler)
        return True


async def pause(front: Front) -> None:
    """Wait until the sessions that must stay out are handed back, before the process may die."""
    await front.wait(front.core.run(lambda: asyncio.sleep(_PAUSE_S)))


async def admit_to_handler(session: HeldSession, *, only_last_attempts: bool) -> bool:
    """Whether the handler of a session that has lost its worker may begin in this process now."""
    held = session.core_held
    view = session.view
    attempt = attempt_of(view)
    is_suspect = attempt >= SUSPECT_ATTEMPT and not only_last_attempts
    if not enter(held, view, is_suspect=is_suspect, has_handler=True):
        return False

    if not is_suspect:
        max_attempts = await _read_max_attempts(session)
        if not max_attempts:
            return True
        if not enter(held, view, is_suspect=attempt >= max_attempts, has_handler=True):
            return False

    # Also if this is no suspect, because its neighbours need time to learn that they are.
    await pause(session.front)
    return True


async def _read_max_attempts(session: HeldSession) -> int:
    """Ask the cluster, because an administrator may have changed it. 0 if there is no response."""
    front = session.front
    with suppress(RitornelloError):
        request = rest.of_theme("GET", session.theme)
        theme = await front.wait(front.core.rest(request, ThemeView, _POLICY_TIMEOUT_S))
        return theme.policy.max_attempts
    return 0


def _is_in_progress(held: Held) -> bool:
    # The lease also ends the entries that a fork has inherited.
    return held.stage is Stage.HELD and now_s() < held.expires_s


def _waited_ms(view: SessionView) -> int:
    """For how long a session has been handed back by this module."""
    last = view.history[-1]
    return last.last_ms - last.first_ms if last.reason in {HAND_BACK_REASON, KEPT_APART} else 0
