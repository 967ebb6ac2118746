"""Finds stalled themes: they have work to do, but no session has advanced for a while.

The rule starts from this symptom, so it needs no list of causes. `stall_causes` explains a stall.

A session *advances* when its holder ends an attempt with a verdict, or works on it during an
attempt. A delivery is no progress, and neither is a *setback*: a failure, an interruption or a
hand-back. A handler's `Later` is a setback too, unless its delay is as long as a stall: then the
program has planned that standstill.

The age of a stall comes from the replicated state, so a restart or a new leader does not reset it.
A restart only forgets how long an attempt was silent before its setback.
The state is never scanned: a check reads each theme's counters, and a few of its sessions.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from ritornello_api.node.gateway import SETBACKS, Gateway
from ritornello_api.node.readonly import Session, Theme
from ritornello_api.node.views import is_group_free
from ritornello_api.warnings.attempts import Attempt, observe
from ritornello_api.warnings.stall_causes import STALLED_MS, Stall, interruptions_in, is_later
from ritornello_state import Phase
from ritornello_state.limits import HOUR_MS, MINUTE_MS, SECOND_MS
from ritornello_state.operations import SHUTDOWNS
from ritornello_state.records import ID_MASK, HistoryEntry

_INTERRUPTIONS_MIN = 10  # so many in a row are a stall, however short
# While its theme advances, a silent session may only be waiting in a worker's prefetch buffer.
_OVERTAKEN_MS = HOUR_MS
_UNTRIED_MS = 10 * MINUTE_MS  # longer than a supervisor's backoff between restarts of a worker
_CHECK_MS = 10 * SECOND_MS  # time between two checks, while no theme is stalled
_WARM_UP_MS = 30 * SECOND_MS  # after a node's start, so that workers can reconnect
_HELD_MAX = 200  # sessions to read per consumer, the longest held first
_THEME_HELD_MAX = 2000  # held sessions to read per theme, which takes one turn
_SAMPLE = 20  # sessions to read per theme: with a setback, parked, and oldest
_TURN = 50  # consumers or themes to read before other tasks may run


class _Progress(NamedTuple):
    """The last sign of life of a session that has had a setback."""

    at_ms: int
    interruptions: int = 0  # of its history at that time


class Stalls:
    """The stalled themes of the whole cluster."""

    def __init__(self, gateway: Gateway) -> None:
        self.current: dict[int, Stall] = {}  # by theme; the longest stall first
        # By theme: the active sessions at the last check, plus deliveries, minus setbacks. If fewer
        # are active, one got a verdict. Events cannot tell, because results are "removed" too.
        self.unsettled: defaultdict[int, int] = defaultdict(int)

        self._gateway = gateway
        self._advanced_ms: dict[int, int] = {}  # by theme
        self._paused_ms: dict[int, int] = {}  # by theme: the last check at which it was paused
        self._attempts: dict[int, dict[int, Attempt]] = {}  # by theme and session
        self._watched: dict[int, dict[int, _Progress]] = {}  # by theme and session
        self._started_ms = 0
        self._checked_ms = 0

    def on_stored(self, theme_id: int, session_id: int, *, is_setback: bool) -> None:
        """Record how an attempt has ended."""
        if is_setback:
            self.unsettled[theme_id] -= 1
            self.consider(session_id)
        elif theme_id in self._watched:
            self._watched[theme_id].pop(session_id, None)

    def consider(self, session_id: int) -> None:
        """Watch a session if its last attempt ended in a setback."""
        session = self._gateway.open_session(session_id)
        if session is None:
            return
        watched = self._watched.setdefault(session.theme.theme_id, {})
        setbacks = _setbacks_of(session) if len(watched) < _SAMPLE else ()
        if setbacks:
            # An attempt that hung until its timeout has stood still since long before its end.
            attempt = self._attempts.get(session.theme.theme_id, {}).get(session_id)
            since_ms = setbacks[0].first_ms
            if attempt is not None:
                since_ms = min(attempt.worked_ms, since_ms)
            watched.setdefault(session_id, _Progress(since_ms))

    async def check(self) -> None:
        """Update `current`."""
        state = self._gateway.state
        now_ms = self._gateway.time_ms
        if not self.current and now_ms < self._checked_ms + _CHECK_MS:
            return
        self._started_ms = self._started_ms or now_ms

        held = await self._held_ids()
        stalls: list[tuple[int, Stall]] = []
        for number, theme in enumerate(list(state.themes()), 1):
            sessions = self._sample(theme, held.get(theme.theme_id, [])[:_THEME_HELD_MAX])
            self._note_progress(theme, sessions, now_ms)
            stall = self._stall_of(theme, sessions, now_ms)
            if stall is not None:
                stalls.append((theme.theme_id, stall))
            if not number % _TURN or len(sessions) > _HELD_MAX:
                await asyncio.sleep(0)

        times = self._advanced_ms, self._paused_ms
        for by_theme in (self.unsettled, self._attempts, self._watched, *times):
            for theme_id in [theme_id for theme_id in by_theme if state.theme(theme_id) is None]:
                del by_theme[theme_id]
        self._checked_ms = now_ms

        # The state of a node that is cut off stands still, although the cluster may work.
        is_informed = now_ms >= self._started_ms + _WARM_UP_MS and not self._gateway.outage
        stalls.sort(key=lambda theme_and_stall: theme_and_stall[1].since_ms)
        self.current = dict(stalls) if is_informed else {}

    # The sessions to read

    async def _held_ids(self) -> dict[int, list[int]]:
        """The sessions that each consumer has held longest, by theme."""
        state = self._gateway.state
        held: dict[int, list[int]] = defaultdict(list)
        for number, consumer in enumerate(list(state.consumers()), 1):
            for session_id, _ in islice(state.held_by(consumer), _HELD_MAX):
                held[self._gateway.theme_of(session_id) or 0].append(session_id)
            if not number % _TURN:
                await asyncio.sleep(0)
        return held

    def _sample(self, theme: Theme, held_ids: list[int]) -> list[Session]:
        """The sessions of a theme that may be stuck. Forgets those that have recovered."""
        if theme.stored and not self._checked_ms:
            for session_id in theme.id_index.after(0, _SAMPLE):
                self.consider(session_id)  # this node has missed the earlier setbacks

        watched = self._watched.get(theme.theme_id, {})
        for session_id in list(watched):
            session = self._gateway.open_session(session_id)
            if session is None or session.phase is Phase.PARKED or not _setbacks_of(session):
                del watched[session_id]

        ids = [*held_ids, *watched]
        is_waiting = theme.counts[Phase.READY] > 0
        has_blocked_groups = is_waiting and theme.oldest_due_ms is None
        # A session is in no index if an HTTP client without a consumer name holds it, or if it has
        # blocked its group since before this node's start. So sample the oldest sessions.
        if has_blocked_groups or theme.counts[Phase.ACTIVE] > len(held_ids):
            ids += theme.id_index.after(0, _SAMPLE)
        if is_waiting and theme.policy.in_order:
            ids += [place & ID_MASK for place in islice(theme.parked, _SAMPLE)]
        return list(filter(None, map(self._gateway.open_session, dict.fromkeys(ids))))

    # Progress

    def _note_progress(self, theme: Theme, sessions: list[Session], now_ms: int) -> None:
        """Update a theme's attempts, and the time at which it last advanced."""
        theme_id = theme.theme_id
        before = self._attempts.get(theme_id, {})
        attempts = {
            session.session_id: observe(
                session, before.get(session.session_id), is_first_check=not self._checked_ms
            )
            for session in sessions
            if session.phase is Phase.ACTIVE
        }
        self._attempts[theme_id] = attempts

        times_ms: list[int] = []
        watched = self._watched.get(theme_id, {})
        for session in sessions:
            attempt = attempts.get(session.session_id)
            if attempt is not None and attempt.has_advanced:
                times_ms.append(attempt.worked_ms)
                if session.session_id in watched:
                    interruptions = interruptions_in(_setbacks_of(session))
                    watched[session.session_id] = _Progress(attempt.worked_ms, interruptions)

        if self.unsettled[theme_id] > theme.counts[Phase.ACTIVE]:
            times_ms.append(now_ms)
        self.unsettled[theme_id] = theme.counts[Phase.ACTIVE]
        self._advanced_ms[theme_id] = max([self._advanced_ms.get(theme_id, 0), *times_ms])

    def _standstill_of(self, session: Session) -> Stall | None:
        """Since when a session has not advanced; None if it only waits for its time or its turn."""
        session_id = session.session_id
        theme_id = session.theme.theme_id
        attempt = self._attempts[theme_id].get(session_id)
        setbacks = _setbacks_of(session)
        if session.phase is Phase.PARKED:
            is_blocking = _blocks_group(session)
            return Stall(session.updated_ms, session_id, (), is_blocking) if is_blocking else None
        if attempt is None and not setbacks:
            return None

        # A delivery is no progress, so a retry inherits the age of the setbacks before it.
        if attempt is not None and (attempt.has_advanced or not setbacks):
            since_ms = attempt.worked_ms
        else:
            progress = self._watched.get(theme_id, {}).get(session_id)
            since_ms = setbacks[0].first_ms if progress is None else progress.at_ms
            # One setback is ordinary, so the wait for its retry does not count.
            if attempt is not None and _is_single(setbacks):
                since_ms += max(attempt.begun_ms - setbacks[0].last_ms, 0)
        if attempt is None:
            return Stall(since_ms, session_id, setbacks, _blocks_group(session))

        messages = self._gateway.state.messages(session_id)
        has_new_message = bool(messages) and messages[-1].at_ms > attempt.worked_ms
        is_blocking = has_new_message or _blocks_group(session)
        silent_ms = self._gateway.time_ms - attempt.worked_ms
        return Stall(since_ms, session_id, setbacks, is_blocking, silent_ms)

    # The rule

    def _stall_of(self, theme: Theme, sessions: list[Session], now_ms: int) -> Stall | None:
        """The longest stall of a theme, preferably of a session that others wait for."""
        if self._was_paused(theme, now_ms):
            return None

        active = theme.counts[Phase.ACTIVE]
        # `progress_ms` declares how long the theme's handlers may be silent.
        limit_ms = max(STALLED_MS, theme.policy.progress_ms if active else 0)
        advanced_ms = self._advanced_ms[theme.theme_id]

        standstills = list(filter(None, map(self._standstill_of, sessions)))
        set_back = [stall for stall in standstills if stall.setbacks]
        if len(set_back) == 1 and self._awaits_first_retry(set_back[0]):
            standstills.remove(set_back[0])

        stalls: list[Stall] = []
        for stall in standstills:
            # The progress of other sessions helps neither a blocked group nor a hung handler.
            is_left_behind = stall.is_blocking or stall.silent_ms >= _OVERTAKEN_MS
            since_ms = stall.since_ms if is_left_behind else max(stall.since_ms, advanced_ms)
            if now_ms - since_ms >= limit_ms or self._keeps_restarting(theme, stall):
                stalls.append(stall)

        # Due sessions may not be delivered at all. Then old setbacks explain nothing.
        due_ms = None if active or theme.throttled_until_ms else theme.oldest_due_ms
        if due_ms is not None and now_ms - max(due_ms, advanced_ms) >= limit_ms:
            setbacks_ms = [stall.setbacks[-1].last_ms for stall in standstills if stall.setbacks]
            if not stalls or now_ms - max(setbacks_ms, default=0) >= _UNTRIED_MS:
                return Stall(max(due_ms, advanced_ms))
        return min(stalls, key=lambda stall: (not stall.is_blocking, stall.since_ms), default=None)

    def _keeps_restarting(self, theme: Theme, stall: Stall) -> bool:
        """Whether a started handler was interrupted many times since its last progress."""
        progress = self._watched.get(theme.theme_id, {}).get(stall.session_id)
        earlier = 0 if progress is None else progress.interruptions
        return interruptions_in(stall.setbacks) - earlier >= _INTERRUPTIONS_MIN

    def _was_paused(self, theme: Theme, now_ms: int) -> bool:
        """Whether a theme is paused, or was too recently for its work to have stalled since."""
        if theme.paused:
            self._paused_ms[theme.theme_id] = now_ms
        return now_ms - self._paused_ms.get(theme.theme_id, -STALLED_MS) < STALLED_MS

    def _awaits_first_retry(self, stall: Stall) -> bool:
        """Whether a single setback only waits for its retry delay, or for its turn."""
        if stall.is_blocking or not _is_single(stall.setbacks):
            return False
        phases = Phase.STORED, Phase.READY
        return self._gateway.state.session_in(stall.session_id, phases) is not None


def _is_single(setbacks: Sequence[HistoryEntry]) -> bool:
    return sum(entry.times for entry in setbacks) == 1


def _blocks_group(session: Session) -> bool:
    """Whether due sessions of its group wait for a session. A ready one only waits for its turn."""
    group = session.theme.groups.by_name.get(session.group)
    if group is None or session.phase is Phase.READY or not any(group.queue):
        return False
    if session.phase is Phase.ACTIVE and not is_group_free(session):
        return True  # it has one of the group's last slots
    return bool(session.theme.policy.in_order) and is_group_free(session)


def _setbacks_of(session: Session) -> list[HistoryEntry]:
    """The setbacks since a session advanced, was unparked or had a long `Later`, oldest first."""
    # Unparking resets `attempts`, but not the history. A shutdown is no attempt.
    attempts = session.attempts - 1 if session.phase is Phase.ACTIVE else session.attempts
    setbacks: list[HistoryEntry] = []
    resumed_ms = session.due_ms  # when the wait after `entry` ends
    for entry in reversed(session.history):
        if entry.cause not in SETBACKS:
            break
        if is_later(entry):
            if resumed_ms - entry.last_ms >= STALLED_MS:
                break
            # Equal entries are merged, so only the mean of their earlier delays is known.
            if entry.last_ms - entry.first_ms >= STALLED_MS * (entry.times - 1) > 0:
                setbacks.append(entry._replace(times=1, first_ms=entry.last_ms))
                break
        resumed_ms = entry.first_ms
        if entry.cause not in SHUTDOWNS:
            if entry.times > attempts:
                if attempts > 0:
                    setbacks.append(entry._replace(times=attempts, first_ms=entry.last_ms))
                break
            attempts -= entry.times
        setbacks.append(entry)
    return setbacks[::-1]
