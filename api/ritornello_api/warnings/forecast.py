"""Predicts when kept results fill the state.

A theme's results grow as in the last minutes, but only until as many expire as are added. They
then need their rate times their `keep`. So a load that fits gets no warning, however fast it grows.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ritornello_api.node.readonly import Session, State
from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.warnings.rules import STARTS_FULL, STATE_HIGH, ClusterWarning, of_results
from ritornello_runs.records import KEPT_STEPS
from ritornello_state import Phase
from ritornello_state.limits import DAY_MS, HOUR_MS, MINUTE_MS
from ritornello_state.records import HELD_MS

_AHEAD_MS = 12 * HOUR_MS
_SAMPLES = 16  # one for each minute
_SPAN_MIN_MS = 5 * MINUTE_MS  # a shorter burst counts as spread over this time
_LOOKED_AT = 100  # how many of a theme's oldest and newest sessions are read
_TARGET = 0.7  # the advice aims at this share of the limit
_LARGE = 0.1  # results below this share of the limit are not the cause


class _Sample(NamedTuple):
    """The results of a theme, with the kept steps of its function."""

    time_ms: int
    kept_bytes: int
    finished_bytes: int  # all that were ever added


class _Trend(NamedTuple):
    """The results of a function or handler. Rates are bytes per ms."""

    size_bytes: int
    added: float
    growth: float  # `added`, less the results that expire
    keep_ms: int

    def after(self, time_ms: int) -> float:
        steady_bytes = self.added * self.keep_ms
        return max(self.size_bytes, min(self.size_bytes + self.growth * time_ms, steady_bytes))


class Forecast:
    """Keeps `warning` up to date, if `update` is called at least once a minute."""

    def __init__(self) -> None:
        self.warning: ClusterWarning | None = None
        self._samples: dict[int, deque[_Sample]] = {}  # by theme
        self._updated_ms = 0

    def update(self, state: State, now_ms: int) -> None:
        if abs(now_ms - self._updated_ms) < MINUTE_MS:
            return
        self._updated_ms = now_ms

        earlier = self._samples
        self._samples = {}  # this forgets the themes that are gone
        trends = {}
        for theme, last in _take_samples(state, now_ms):
            samples = earlier.get(theme) or deque(maxlen=_SAMPLES)
            if samples and last.finished_bytes < samples[-1].finished_bytes:
                samples.clear()  # after a snapshot, the state counts from 0 again
            samples.append(last)
            self._samples[theme] = samples

            if last.kept_bytes:
                first = samples[0]
                span_ms = max(now_ms - first.time_ms, _SPAN_MIN_MS)
                added = (last.finished_bytes - first.finished_bytes) / span_ms
                growth = (last.kept_bytes - first.kept_bytes) / span_ms
                trends[theme] = _Trend(last.kept_bytes, added, growth, _keep_ms(state, theme))
        self.warning = _warning(state, trends) if trends else None


def _take_samples(state: State, now_ms: int) -> Iterator[tuple[int, _Sample]]:
    steps_themes = {
        theme: theme_number(KEPT_STEPS + state.theme_name(theme)) or -1 for theme in state.functions
    }
    themes = {theme.theme_id for theme in state.themes()} | steps_themes.keys()
    for theme in themes.difference(steps_themes.values()):
        parts = [*filter(None, map(state.theme, (theme, steps_themes.get(theme, -1))))]
        kept_bytes = sum(map(state.results_bytes, parts))
        yield theme, _Sample(now_ms, kept_bytes, sum(part.finished_bytes for part in parts))


def _keep_ms(state: State, theme: int) -> int:
    """Only functions declare their `keep`. A handler's `keep` is inferred from its results."""
    if function := state.functions.get(theme):
        return function.deciding.keep_ms
    for result in _newest_results(state, theme):
        if result.due_ms != HELD_MS:
            return result.due_ms - result.updated_ms
    return DAY_MS


def _newest_results(state: State, theme: int) -> Iterator[Session]:
    """Some results, newest first. With a backlog, only the oldest sessions have one."""
    for session in map(state.session, _newest_ids(state, theme)):
        if session is not None and session.phase is Phase.DONE:
            yield session
    yield from reversed(state.listed(theme, 0, _LOOKED_AT, (Phase.DONE,))[0])


def _newest_ids(state: State, theme: int) -> Sequence[int]:
    return state.newest_ids(theme, state.last_session_id + 1, _LOOKED_AT)


def _warning(state: State, trends: dict[int, _Trend]) -> ClusterWarning | None:
    def total(ms: int) -> float:
        return state.size_bytes + sum(
            trend.after(ms) - trend.size_bytes for trend in trends.values()
        )

    limit_bytes = state.limits.state_bytes
    left_ms = bisect_left(range(_AHEAD_MS), STARTS_FULL * state.starts_bound_bytes, key=total)
    theme, trend = max(
        trends.items(), key=lambda theme_and_trend: theme_and_trend[1].after(left_ms)
    )
    is_urgent = left_ms < _AHEAD_MS or state.size_bytes > STATE_HIGH * limit_bytes
    if not is_urgent or trend.after(left_ms) < _LARGE * limit_bytes:
        return None

    others_bytes = total(_AHEAD_MS) - trend.after(_AHEAD_MS)
    free_bytes = max(_TARGET * limit_bytes - others_bytes, _LARGE * limit_bytes / 2)

    # A full cluster adds no results. Then the times of the oldest and newest results give the rate.
    ids = _newest_ids(state, theme)
    oldest, _ = state.listed(theme, 0, _LOOKED_AT, (Phase.DONE,))
    times_ms = [session.updated_ms for session in (*oldest, *map(state.session, ids)) if session]
    span_ms = max(times_ms) - min(times_ms) if oldest else trend.keep_ms
    rate = max(trend.added, trend.size_bytes / max(span_ms, _SPAN_MIN_MS))

    return of_results(
        state.theme_name(theme) or str(theme),
        trend.size_bytes,
        left_ms if left_ms < _AHEAD_MS else None,
        min(free_bytes / rate, trend.keep_ms),
        is_function=theme in state.functions,
    )
