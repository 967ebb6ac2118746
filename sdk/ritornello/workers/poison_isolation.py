"""Poison isolation: a session that kills its process must park only itself.

When a worker dies, all its sessions fail, and are redelivered together. One death says little, and
after the loss of a machine, its sessions should not have to go one by one. So a session becomes a
*suspect* at the second failure in a row, or if it has only one attempt left. A suspect shares its
process with no other session whose worker has died. The other sessions are handed back unstarted:
see `transport.kept_out` for their return.

Handlers, durable functions and Celery's tasks all use this module.
"""

import asyncio
import threading
from contextlib import suppress
from itertools import takewhile
from typing import NamedTuple

from ritornello.common.clock import now_s
from ritornello.errors import RitornelloError
from ritornello.models import Cause, SessionView, ThemeView
from ritornello.runs.failures import failures_in_a_row, is_death, is_unstarted
from ritornello.runs.records import CONTINUES_LATER, ISOLATED, KEPT_APART, UNSTARTED
from ritornello.sessions import rest_calls
from ritornello.sessions.session_base import HeldSession
from ritornello.transport.requests import Held, Stage
from ritornello.verdicts import Store

SUSPECT_ATTEMPT = 3

# With the reasons that earlier workers send
_REASONS = frozenset((ISOLATED, ISOLATED.removeprefix(f"{UNSTARTED}: "), KEPT_APART))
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
        if end.reason.startswith(CONTINUES_LATER):  # the handler has run, and its worker survived
            return False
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

    held.consumer.kept_out.discard(held)
    return True


def hand_back(held: Held, view: SessionView) -> Store:
    """The verdict for a session that must stay out."""
    held.is_isolating = False
    return Store(held.consumer.kept_out.add(held, view.theme, now_s()), ISOLATED, "shutdown")


async def pause(session: HeldSession) -> None:
    """Wait until the sessions that must stay out are handed back, before the process may die.

    When this session ends, its worker recalls one of them. Celery does neither, because most of its
    tasks still run after their sessions have ended.
    """
    held = session.core_held
    held.is_isolating = True
    bridge = session.bridge
    if pause_s := held.consumer.kept_out.pause_s(held, now_s()):
        await bridge.wait(bridge.core.run(lambda: asyncio.sleep(pause_s)))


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
    await pause(session)
    return True


async def _read_max_attempts(session: HeldSession) -> int:
    """Ask the cluster, because an administrator may have changed it. 0 if there is no response."""
    bridge = session.bridge
    with suppress(RitornelloError):
        request = rest_calls.of_theme("GET", session.theme)
        theme = await bridge.wait(bridge.core.rest(request, ThemeView, _POLICY_TIMEOUT_S))
        return theme.policy.max_attempts
    return 0


def _is_in_progress(held: Held) -> bool:
    # The lease also ends the entries that a fork has inherited.
    return held.stage is Stage.HELD and now_s() < held.expires_s


def hand_backs_of(view: SessionView) -> list[Cause]:
    """The hand-backs of this module since the session's last attempt, newest first."""
    shutdowns = takewhile(
        lambda end: is_unstarted(end) or end.reason in _REASONS, reversed(view.history)
    )
    return [end for end in shutdowns if end.reason in _REASONS]


def _waited_ms(view: SessionView) -> int:
    ends = hand_backs_of(view)
    return ends[0].last_ms - ends[-1].first_ms if ends else 0
