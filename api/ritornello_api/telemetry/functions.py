"""Counts the attempts and the ended runs of declared functions, and of Django's tasks.

`recent` covers the whole log, but a node's metrics cover only its own batches since its start. So
each event is in the metrics of one node, whoever leads, and a replay does not count it again.

A worker that hangs or dies cannot park its run, so the next worker does. The last attempt must
still count once, as `parked`. So the outcome of a failure that seems to be the last one is
*undecided* until the run's next attempt ends.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass

from ritornello_api.functions.declarations import declared
from ritornello_api.node.gateway import Gateway
from ritornello_cluster.histogram import Histogram
from ritornello_cluster.history.ends import causes_of, row_of
from ritornello_cluster.history.rows import FinalPhase
from ritornello_runs.failures import (
    failures_since_pause,
    is_by_hand,
    is_death,
    is_parked_afterwards,
    is_timeout,
)
from ritornello_runs.records import RESTARTS
from ritornello_runs.tasks import task_of
from ritornello_state import Applied, Cause
from ritornello_state.ended import End, Ended
from ritornello_state.records import SCHEDULE_KEY
from ritornello_state.transitions import ACTIVE, PARKED, STORED

FUNCTIONS_MAX = 200  # functions with a label of their own; each adds 55 lines to a scrape
TASKS_MAX = 200  # tasks with a label of their own; each adds 34 lines
_OTHERS = "(others)"
BUCKETS_S = (0.01, 0.05, 0.25, 1, 5, 15, 60, 300, 1800, 7200, 86_400)
_FAILURES = ("failed", "lost", "parked")
_NO_ATTEMPT = ""  # the worker has given the run back, or has only parked it for earlier failures
_CAUSES: dict[int, str] = {
    Cause.FAILED: "failed",
    Cause.DISCONNECTED: "lost",
    Cause.STALE: "lost",
    Cause.SHUTDOWN: _NO_ATTEMPT,
    Cause.POSTPONES_GROUP: _NO_ATTEMPT,
}


class FunctionMeter:
    """The metrics of a function. All begin at 0: Prometheus sees no increase in a new series."""

    def __init__(self) -> None:
        self.attempts = dict.fromkeys(("returned", "cancelled", "suspended", *_FAILURES), 0)
        self.runs = {phase.name.lower(): 0 for phase in FinalPhase}
        self.queue_s, self.attempt_s, self.run_s = (Histogram(BUCKETS_S) for _ in range(3))


@dataclass
class _Counters:
    """Where the events of a run are counted."""

    theme: int
    task: str  # empty for a run that is no task
    meters: tuple[FunctionMeter, ...]


class FunctionMeters:
    """The counts of all functions."""

    def __init__(self, gateway: Gateway) -> None:
        self.recent: dict[tuple[str, int], int] = defaultdict(int)  # by field of `Tally` and theme
        self.recent_tasks: dict[tuple[int, str], Counter[str]] = defaultdict(Counter)
        self.tasks: dict[tuple[str, str], FunctionMeter] = {}  # by function and task
        self._gateway = gateway
        self._meters: dict[int, FunctionMeter] = {}  # by theme
        self._others = FunctionMeter()
        self._declared = 0  # the number of functions when `_meters` were chosen
        self._now_ms = 0  # when the current batch was applied
        self._begun_ms: dict[int, int] = {}  # when each attempt in progress began, by session
        # Outcomes of attempts in progress that have ended a round, by session.
        self._rounds: dict[int, str] = {}
        # Outcomes that count unless the run is parked next, by session.
        self._undecided: dict[int, str] = {}
        gateway.watchers.append(self)

    def by_label(self) -> dict[str, FunctionMeter]:
        """Choose the functions that have a label: the first by name, so that all nodes agree."""
        name_of = self._gateway.state.theme_name
        functions = self._gateway.state.functions
        chosen = sorted(functions, key=name_of)[:FUNCTIONS_MAX]
        self._declared = len(functions)
        self._meters = {theme: self._meters.get(theme) or FunctionMeter() for theme in chosen}
        others = {_OTHERS: self._others} if self._declared > FUNCTIONS_MAX else {}
        return {name_of(theme): meter for theme, meter in self._meters.items()} | others

    def counts_task(self, theme: int, task: str) -> bool:
        """Whether a task has its own counts, or would get them."""
        return (
            len(self.tasks) < TASKS_MAX
            or (self._gateway.state.theme_name(theme), task) in self.tasks
        )

    def on_applied(self, applied: Applied) -> None:
        if not applied.runs:
            return

        # The replicated time moves in steps that are longer than many attempts.
        self._now_ms = self._gateway.time_ms
        # Metrics count only this node's own batches, so that no two nodes count the same event.
        is_own = self._gateway.has_proposed(applied)
        if is_own and len(self._gateway.state.functions) != self._declared:
            self.by_label()

        for move in applied.runs:
            if isinstance(move, Ended):
                self._end_run(move, self._counters(move.theme, move.group, is_own=is_own))
                continue

            session_id, theme, phase, cause, waited_ms, _, group = move
            counters = self._counters(theme, group, is_own=is_own)
            if phase is ACTIVE:
                self._begun_ms[session_id] = self._now_ms
                self._add(counters, "begun_attempts", 1)
                self._add(counters, "waited_ms", waited_ms)
                for meter in counters.meters:
                    meter.queue_s.observe(waited_ms / 1000)
            elif phase is PARKED:
                self._park(session_id, counters)
            else:
                outcome = _CAUSES.get(cause, "suspended")
                is_last = outcome in _FAILURES and self._seems_last(session_id, theme)
                self._end_attempt(session_id, outcome, counters, is_undecided=is_last)

    def _park(self, run: int, counters: _Counters) -> None:
        session = self._gateway.state.session_in(run, None)
        causes = [] if session is None else causes_of(session.history)
        is_manual = bool(causes) and is_by_hand(causes[-1].cause, causes[-1].reason)
        if not is_manual and not is_parked_afterwards(causes):
            self._end_attempt(run, "parked", counters)
            return

        self._undecided.pop(run, None)
        # Alerts need this count, so add it even if the failure was already counted.
        for meter in counters.meters:
            meter.attempts["parked"] += 1
        self._end_attempt(run, _NO_ATTEMPT, counters)

    def _seems_last(self, run: int, theme: int) -> bool:
        """Whether the next worker will probably park a run that has just failed."""
        session = self._gateway.state.session_in(run, None)
        if session is None or not session.history:
            return False

        causes = causes_of(session.history)
        failures = failures_since_pause(causes)
        if not task_of(self._gateway.state.theme_name(theme), session.group):
            function = declared(self._gateway, theme)
            return function is not None and failures == function.deciding.attempts

        # Only workers know how many attempts a task may have. But after the last timeout they skip
        # the retry delay, so the run is not in the phase `STORED`.
        last = causes[-1]
        if is_timeout(last.reason):
            return session.phase is not STORED
        return is_death(last.cause, last.reason)

    def _count_undecided(self, run: int, counters: _Counters) -> None:
        """Count an earlier failure after all, because its run has gone on."""
        if outcome := self._undecided.pop(run, None):
            for meter in counters.meters:
                meter.attempts[outcome] += 1

    def _counters(self, theme: int, group: str, *, is_own: bool) -> _Counters:
        """Find where a run's events are counted.

        A task gets its label on all nodes, with its first event.
        """
        meters = (self._meters.get(theme, self._others),) if is_own else ()
        function = group and self._gateway.state.theme_name(theme)
        task = group and task_of(function, group)
        if not task:
            return _Counters(theme, "", meters)

        # Each label makes scrapes longer, so the tasks beyond the maximum share one label.
        labels = function, task
        if labels not in self.tasks and len(self.tasks) >= TASKS_MAX:
            labels = (_OTHERS, _OTHERS)
            task = ""
        if labels not in self.tasks:
            self.tasks[labels] = FunctionMeter()
        return _Counters(theme, task, (*meters, self.tasks[labels]) if is_own else ())

    def _add(self, counters: _Counters, field: str, amount: int) -> None:
        self.recent[field, counters.theme] += amount
        if counters.task:
            self.recent_tasks[counters.theme, counters.task][field] += amount

    def on_installed(self) -> None:
        """Forget the attempts in progress: they may have ended before the snapshot."""
        self._begun_ms = {}
        self._rounds = {}
        self._undecided = {}

    def _end_attempt(
        self, run: int, outcome: str, counters: _Counters, *, is_undecided: bool = False
    ) -> None:
        outcome = self._rounds.pop(run, outcome)
        begun_ms = self._begun_ms.pop(run, None)
        worked_ms = None if begun_ms is None else max(self._now_ms - begun_ms, 0)
        if worked_ms is not None:
            self._add(counters, "worked_ms", worked_ms)
        if outcome == _NO_ATTEMPT:
            return

        self._count_undecided(run, counters)
        if is_undecided:
            self._undecided[run] = outcome
        self._add(counters, "ended_attempts", 1)
        if outcome in _FAILURES:
            self._add(counters, "failed_attempts", 1)
        for meter in counters.meters:
            if not is_undecided:
                meter.attempts[outcome] += 1
            if worked_ms is not None:
                meter.attempt_s.observe(worked_ms / 1000)

    def _end_run(self, ended: Ended, counters: _Counters) -> None:
        self._count_undecided(ended.session_id, counters)
        outcome = "returned" if ended.how is End.FINISHED else "cancelled"
        started_ms = ended.created_ms
        goes_on = ended.how is End.REPLACED

        # Only a session with rounds needs its call decoded, which takes long.
        has_restarted = ended.history and any(entry.reason == RESTARTS for entry in ended.history)
        if goes_on or has_restarted or ended.key == SCHEDULE_KEY:
            if (row := row_of(ended._replace(details=0), 0)) is None:
                return
            outcome = row.summary.outcome.name.lower()
            started_ms = row.summary.started_ms

        for meter in counters.meters:
            meter.runs[outcome] += 1
            meter.run_s.observe((ended.ended_ms - started_ms) / 1000)
        if ended.phase is ACTIVE and not goes_on:
            self._end_attempt(ended.session_id, outcome, counters)
        elif outcome in {"returned", "failed"}:  # the worker will store the run as for a sleep
            self._rounds[ended.session_id] = outcome
