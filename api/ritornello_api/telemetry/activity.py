"""The cluster's activity in the last hour, in steps of 10 s.

Every node applies the whole log, so its counts cover the whole cluster. When a batch is applied,
only its events are counted. All other numbers are computed once per step, from the metrics.

Each step also has separate counts for the `THEMES_MAX` busiest themes. The activity of any other
theme is unknown.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from ritornello_api.node.gateway import FAILURES, SETBACKS, Gateway, ThemeView
from ritornello_api.process.clock import wall_ms
from ritornello_api.runs import causes
from ritornello_api.schemas.requests import Acquire
from ritornello_api.telemetry.counters import HttpMeter, WebSocketMeters
from ritornello_api.telemetry.functions import FunctionMeters
from ritornello_api.telemetry.themes import SAMPLE_EVERY, ThemeMeters
from ritornello_api.warnings.failures import Failures
from ritornello_api.warnings.stalls import Stalls
from ritornello_cluster.metrics import REQUEST_BUCKETS_S, Survey
from ritornello_state import Applied, EventKind

STEP_MS = 10_000
STEPS_MAX = 360
THEMES_MAX = 100  # themes that are counted separately; each takes 300 bytes in each step

_MINUTE_STEPS = 60_000 // STEP_MS
_FAILED_MIN = 50  # failures in a minute from which their share can be a warning
_FAILED_SHARE = 0.9  # of the deliveries
_POLL_S = 0.1
_LATE_S = 0.01  # a timer can fire early, and then the same step would end again, empty
_TURN = 4096  # counters to add up before other tasks may run
_KINDS = (
    EventKind.CREATED,
    EventKind.ACQUIRED,
    EventKind.STORED,
    EventKind.PARKED,
    EventKind.DONE,
)
_ACQUIRED = EventKind.ACQUIRED
_STORED = EventKind.STORED
_PARKED = EventKind.PARKED
_REMOVED = EventKind.REMOVED
_ATTEMPT_ENDS = frozenset((_STORED, _PARKED, EventKind.DONE, _REMOVED))
# Requests to these routes wait for sessions or events, so their durations are not counted.
_WAITING = frozenset(("/v1/acquire", "/v1/events", "/v1/operate"))

_kind_and_theme = itemgetter(0, 2)


class Tally(NamedTuple):
    """Numbers of events during a step, and of sessions in each phase at the end of the step."""

    created: int = 0
    acquired: int = 0
    stored: int = 0
    parked: int = 0
    done: int = 0
    removed: int = 0  # before they were done; the event `REMOVED` also reports results
    failed: int = 0
    ready: int = 0
    active: int = 0
    parked_now: int = 0
    stored_now: int = 0
    done_now: int = 0
    begun_attempts: int = 0
    ended_attempts: int = 0
    failed_attempts: int = 0
    waited_ms: int = 0
    worked_ms: int = 0


class Step(NamedTuple):
    """The activity of the 10 s before `end_ms`. The last three fields cover only this node."""

    end_ms: int
    total: Tally
    themes: dict[int, Tally]
    tasks: dict[tuple[int, str], Tally]  # by theme and task; only their attempts
    has_all_themes: bool
    operations: int
    requests: int
    p50_ms: float | None  # None if there were no requests
    p99_ms: float | None

    def tally(self, includes: Callable[[int], bool] | None = None) -> Tally | None:
        """The sum over all themes, or over the themes that `includes` accepts; None if unknown."""
        if includes is None:
            return self.total
        tallies = [tally for theme, tally in self.themes.items() if includes(theme)]
        if not tallies:
            return Tally() if self.has_all_themes else None
        return Tally(*map(sum, zip(*tallies, strict=True)))


class Activity:
    """Counts events and requests on this node, and keeps the steps of the last hour."""

    def __init__(
        self,
        gateway: Gateway,
        functions: FunctionMeters,
        http: HttpMeter,
        websockets: WebSocketMeters,
    ) -> None:
        self._gateway = gateway
        self._functions = functions
        self._http = http
        self._websockets = websockets
        self.failures = Failures(gateway)
        self.stalls = Stalls(gateway)
        self.themes = ThemeMeters(gateway)
        self.is_counting = False
        # Add notes only while `is_counting`: only then do events remove outdated notes.
        self.notes = causes.Notes()
        self._steps: deque[Step] = deque(maxlen=STEPS_MAX)
        self._count_anew()

    def _count_anew(self) -> None:
        self._operations = 0
        self._events: Counter[tuple[EventKind, int]] = Counter()  # by kind and theme
        self.themes.begin_step(self._events)
        self._failed: Counter[int] = Counter()  # by theme
        self._functions.recent = defaultdict(int)
        self._functions.recent_tasks = defaultdict(Counter)
        self._answered, self._durations = self._requests()

    async def run(self) -> None:
        """Add a step every 10 s, until the task is cancelled."""
        # Until the node is ready, it applies old entries, which would count as current activity.
        while not self._gateway.is_ready:  # noqa: ASYNC110 - rare, and short
            await asyncio.sleep(_POLL_S)
        self.begin()
        while True:
            await asyncio.sleep((STEP_MS - wall_ms() % STEP_MS) / 1000 + _LATE_S)
            await self.end_step(round(wall_ms() / STEP_MS) * STEP_MS)

    def begin(self) -> None:
        """Start counting now."""
        self._count_anew()
        self._gateway.watchers.append(self)
        self.is_counting = True

    # Events of the node

    def on_applied(self, applied: Applied) -> None:
        if applied.duplicate:
            return

        self._operations += len(applied.results) + applied.merged_count
        events = applied.raw_events
        notes = self.notes
        self._events.update(map(_kind_and_theme, events))
        if applied.removed_open:
            self.themes.removed_open.update(applied.removed_open)

        sampled = self.themes.begun_ms
        for kind, session_id, theme, _, revision in events:
            if kind is _ACQUIRED:
                self.stalls.unsettled[theme] += 1
                # The id alone would miss one of two themes whose sessions are created in turn, and
                # most themes that have only one long session.
                if not hash((session_id, revision)) % SAMPLE_EVERY:
                    self.themes.begin_attempt(theme, session_id)
                continue
            if session_id in sampled and kind in _ATTEMPT_ENDS:
                self.themes.end_attempt(theme, session_id)
            if kind is _STORED or kind is _PARKED:
                self._on_stored(theme, session_id)

            # A run stops being parked only when it is stored or removed. Then its note is outdated.
            if notes.size and (kind is _STORED or kind is _REMOVED):
                notes.pop(session_id)
            # Note the cause of each parked run, so that counts need not read its journal. Only a
            # theme with a name can be a function.
            if kind is _PARKED and self._gateway.state.theme_name(theme):
                session = self._gateway.state.session_in(session_id, None)
                causes.note(notes, session, self._gateway.state.theme_name)

    def _on_stored(self, theme: int, session_id: int) -> None:
        session = self._gateway.state.session(session_id)
        if session is None or not session.history:
            return
        last = session.history[-1]
        if last.last_ms != session.updated_ms:
            return  # no attempt has ended: a producer has changed the due time

        if last.cause in FAILURES:
            self._failed[theme] += 1
            self.failures.on_failed(theme, session_id)
        self.stalls.on_stored(theme, session_id, is_setback=last.cause in SETBACKS)

    def on_installed(self) -> None:
        """Forget sampled attempts and notes, because a snapshot skips their last events."""
        self.themes.begun_ms.clear()
        self.notes = causes.Notes()

    # Steps

    async def end_step(self, end_ms: int) -> None:
        """Add a step with the counts since the previous one."""
        events = self._events
        failed = self._failed
        removed = self.themes.removed_open
        operations = self._operations
        answered = self._answered
        durations = self._durations
        recent = self._functions.recent
        attempt_totals = Counter[str]()
        tasks = {key: Tally(**counts) for key, counts in self._functions.recent_tasks.items()}
        self._count_anew()

        kinds: Counter[EventKind] = Counter()
        busy: Counter[int] = Counter()
        for number, ((kind, theme), count) in enumerate(events.items(), 1):
            kinds[kind] += count
            busy[theme] += count
            if not number % _TURN:
                await asyncio.sleep(0)
        for (field, _), count in recent.items():
            attempt_totals[field] += count
        survey = await self._gateway.survey(busiest=0)

        # Prefer themes with events, then themes of the previous step, then any others.
        busiest = [theme for theme, _ in busy.most_common(THEMES_MAX)]
        earlier = self._steps[-1].themes if self._steps else ()
        others = self._gateway.some_theme_ids(THEMES_MAX + 1)
        candidates = dict.fromkeys([*busiest, *earlier, *others])
        views = {view.theme: view for view in self._gateway.themes(candidates)}
        themes = list(dict.fromkeys([*busiest, *views]))
        has_all = max(len(themes), len(busy)) <= THEMES_MAX

        tallies: dict[int, Tally] = {}
        for theme in themes[:THEMES_MAX]:
            event_counts = [*(events[kind, theme] for kind in _KINDS), removed[theme]]
            tally = _tally(event_counts, failed[theme], views.get(theme) or ThemeView(theme))
            attempts = {field: recent[field, theme] for field in attempt_totals}
            tallies[theme] = tally._replace(**attempts)

        duration_buckets = [
            now - before for now, before in zip(self._durations, durations, strict=True)
        ]
        event_counts = [*(kinds[kind] for kind in _KINDS), removed.total()]
        step = Step(
            end_ms,
            _tally(event_counts, failed.total(), survey)._replace(**attempt_totals),
            tallies,
            tasks,
            has_all,
            operations,
            self._answered - answered,
            _quantile_ms(duration_buckets, 0.5),
            _quantile_ms(duration_buckets, 0.99),
        )

        while self._steps and self._steps[-1].end_ms >= end_ms:
            self._steps.pop()  # the clock was set back
        self._steps.append(step)

    def steps(self) -> list[Step | None]:
        """The steps of the last hour, oldest first; None for missing steps."""
        if not self._steps:
            return []
        by_end_ms = {step.end_ms: step for step in self._steps}
        last_ms = self._steps[-1].end_ms
        first_ms = max(self._steps[0].end_ms, last_ms - (STEPS_MAX - 1) * STEP_MS)
        return [by_end_ms.get(end_ms) for end_ms in range(first_ms, last_ms + 1, STEP_MS)]

    def last_minute(self, theme: int) -> tuple[int, int] | None:
        """Numbers of ended sessions and failed attempts of a theme; None if unknown."""
        ended = 0
        failed = 0
        for step in islice(reversed(self._steps), _MINUTE_STEPS):
            tally = step.themes.get(theme)
            if tally is not None:
                ended += tally.done + tally.removed
                failed += tally.failed
            elif not step.has_all_themes:
                return None
        return (ended, failed) if self._steps else None

    def mostly_failing(self) -> dict[int, int]:
        """The failures of the last minute, for each theme in which nearly all attempts failed."""
        failed: Counter[int] = Counter()
        delivered: Counter[int] = Counter()
        bad_steps: Counter[int] = Counter()  # one is not enough: a single worker may have died
        for step in islice(reversed(self._steps), _MINUTE_STEPS):
            for theme, tally in step.themes.items():
                failed[theme] += tally.failed
                bad_steps[theme] += tally.failed > 0
                delivered[theme] += tally.acquired
        return {
            theme: count
            for theme, count in failed.items()
            if bad_steps[theme] > 1 and count >= max(_FAILED_MIN, _FAILED_SHARE * delivered[theme])
        }

    def _requests(self) -> tuple[int, Sequence[int]]:
        """The number of answered requests, in total and for each range of durations."""
        http = self._http
        websockets = self._websockets
        buckets = [
            histogram.buckets
            for (path, _), histogram in http.seconds.items()
            if path not in _WAITING
        ]
        buckets += [
            histogram.buckets
            for kind, histogram in websockets.seconds.items()
            if kind is not Acquire
        ]
        count = sum(http.requests.values()) + sum(websockets.requests.values())
        return count, list(map(sum, zip(*buckets, strict=True)))


def _tally(event_counts: list[int], failed: int, now: ThemeView | Survey) -> Tally:
    return Tally(*[*event_counts, failed, now.ready, now.active, now.parked, now.stored, now.done])


def _quantile_ms(buckets: Sequence[int], part: float) -> float | None:
    """Estimate a quantile of durations from buckets; None if all buckets are empty."""
    rank = part * sum(buckets)
    bounds_s = (0.0, *REQUEST_BUCKETS_S, REQUEST_BUCKETS_S[-1])
    for count, least_s, most_s in zip(buckets, bounds_s, bounds_s[1:], strict=False):
        if 0 < rank <= count:
            return round((least_s + (most_s - least_s) * rank / count) * 1000, 3)
        rank -= count
    return None
