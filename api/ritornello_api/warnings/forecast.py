"""Predicts when kept results fill the state.

A function's results grow as in the last minutes, but only until as many expire as are added. They
then need their rate times their `keep`. So a load that fits gets no warning, however fast it grows.
"""

from bisect import bisect_left
from collections import deque
from typing import NamedTuple

from ritornello_api.node.readonly import State
from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.warnings.rules import STARTS_FULL, STATE_HIGH, ClusterWarning, of_results
from ritornello_runs.records import KEPT_STEPS
from ritornello_state import Phase
from ritornello_state.limits import HOUR_MS, MINUTE_MS

_AHEAD_MS = 12 * HOUR_MS
_SAMPLES = 16  # one for each minute
_SPAN_MIN_MS = 5 * MINUTE_MS  # a shorter burst counts as spread over this time
_LOOKED_AT = 100  # how many of a function's oldest and newest runs are read
_TARGET = 0.7  # the advice aims at this share of the limit
_LARGE = 0.1  # results below this share of the limit are not the cause


class _Trend(NamedTuple):
    """The results of a function. Rates are bytes per ms."""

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
        self._samples: deque[tuple[int, dict[int, tuple[int, int]]]] = deque(maxlen=_SAMPLES)

    def update(self, state: State, now_ms: int) -> None:
        if self._samples and abs(now_ms - self._samples[-1][0]) < MINUTE_MS:
            return

        sizes = {theme: _sizes(state, theme) for theme in state.functions}
        last = self._samples[-1][1] if self._samples else {}
        if any(sizes[theme][1] < last[theme][1] for theme in sizes.keys() & last):
            self._samples.clear()  # after a snapshot, the state counts from 0 again
        self._samples.append((now_ms, sizes))

        first_ms, first = self._samples[0]
        span_ms = max(now_ms - first_ms, _SPAN_MIN_MS)
        trends = {}
        for theme, (kept_bytes, finished) in sizes.items():
            kept_before, finished_before = first.get(theme, (0, 0))
            added = (finished - finished_before) / span_ms
            growth = (kept_bytes - kept_before) / span_ms
            if kept_bytes:
                trends[theme] = _Trend(
                    kept_bytes, added, growth, state.functions[theme].deciding.keep_ms
                )
        self.warning = _warning(state, trends) if trends else None


def _sizes(state: State, theme: int) -> tuple[int, int]:
    """The bytes of a function's results and kept steps: the current size, and the total added."""
    steps = theme_number(KEPT_STEPS + state.theme_name(theme)) or -1
    themes = [*filter(None, map(state.theme, (theme, steps)))]
    return sum(map(state.results_bytes, themes)), sum(
        stored_theme.finished_bytes for stored_theme in themes
    )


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
    ids = state.newest_ids(theme, state.last_session_id + 1, _LOOKED_AT)
    oldest, _ = state.listed(theme, 0, _LOOKED_AT, (Phase.DONE,))
    times_ms = [session.updated_ms for session in (*oldest, *map(state.session, ids)) if session]
    span_ms = max(times_ms) - min(times_ms) if oldest else trend.keep_ms
    rate = max(trend.added, trend.size_bytes / max(span_ms, _SPAN_MIN_MS))

    name = state.theme_name(theme)
    keep_ms = min(free_bytes / rate, trend.keep_ms)
    return of_results(name, trend.size_bytes, left_ms if left_ms < _AHEAD_MS else None, keep_ms)
