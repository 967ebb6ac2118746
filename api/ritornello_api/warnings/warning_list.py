"""Makes the list of a node's warnings, and logs them.

A node checks itself, and sends the warnings about itself to the other members, which list them too.
Warnings about the whole cluster and its themes come from the state, which all nodes have.

A node logs the warnings about itself. The leader also logs all other warnings that it finds.
"""

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple, Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from ritornello_api.functions.schedules import failing_schedules, plan_of
from ritornello_api.node.gateway import Gateway
from ritornello_api.process.clock import wall_ms
from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.security.files import Watched
from ritornello_api.security.tls import ServerTls
from ritornello_api.warnings import rules, stall_causes
from ritornello_api.warnings.failures import Failures
from ritornello_api.warnings.forecast import Forecast
from ritornello_api.warnings.full_workers import full_workers
from ritornello_api.warnings.last_backup import LastBackup
from ritornello_api.warnings.rules import CODES, IDLE_MS, LEVELS, ClusterWarning
from ritornello_api.warnings.slow_commits import Counters, SlowCommits, Vitals
from ritornello_api.warnings.stalls import Stalls
from ritornello_api.warnings.unserved_runs import UnservedRuns
from ritornello_cluster import MemberStatus
from ritornello_cluster.histogram import Histogram
from ritornello_state.limits import MINUTE_MS

THEMES_MAX = 100  # maximum number of themes with warnings in one list

_POLL_S = 2.0
_THEMES_SHARE = 0.02  # reading all themes takes at most this share of the time
_MINUTE = round(60 / _POLL_S)  # number of samples in a minute
_WRITES_MIN = 10  # minimum number of writes for a useful average
_WRITING_MIN_S = 10.0  # or their total time: a disk that never catches up does few, huge writes
_LASTING_MS = 10_000  # warnings are logged if they last this long; a restart takes less
_GAP_MS = 5_000  # a warning that returns after a longer gap counts as new
_QUIET_MS = 5 * MINUTE_MS  # a warning that is absent for this time has ended

_log = logging.getLogger(__name__)


class _Notes(Struct):
    """The data that a node sends to the other members in its `PeerStatus`."""

    warnings: list[ClusterWarning]
    backup_ms: int  # time of the last backup from this node; 0 if none since its start
    last_backup_ms: int = 0  # see `LastBackup`
    failing_ids: tuple[
        int, ...
    ] = ()  # failing or stalled sessions, for nodes that have missed that
    vitals: Vitals = Vitals()


class _Sample(NamedTuple):
    """Counters at one moment."""

    writes: int
    writes_s: float
    leases_lost: int


@dataclass(slots=True)
class _Seen:
    """A warning that is in the list, or was until recently."""

    since_ms: int
    last_ms: int
    log_text: str = ""
    is_logged: bool = False


class Activity(Protocol):
    """What the node has counted in its log: see `telemetry.activity`."""

    failures: Failures
    stalls: Stalls
    is_counting: bool

    def mostly_failing(self) -> dict[int, int]: ...


class WarningList:
    """The warnings that a node knows. Use it once the node has started."""

    def __init__(
        self,
        gateway: Gateway,
        node_id: str,
        activity: Activity,
        *,
        files: Mapping[str, Watched[Any]],
        loop_lag_s: Histogram,
        parked_counts: Callable[[], Mapping[int, int]],
    ) -> None:
        """`files` has the front end's tokens and TLS files, by their names in the metrics.

        `parked_counts` returns the number of parked messages of each theme.
        """
        self.counts: dict[str, int] = dict.fromkeys(CODES, 0)  # warnings by code, for the metric
        self.lasting: list[str] = []  # codes of the warnings that are not just due to a restart
        self.tls: ServerTls | None = None  # TLS of the front end, if it is used
        self.last_backup = LastBackup()
        self.login_problem: Callable[[], str] = lambda: ""

        self._gateway = gateway
        self._node_id = node_id
        self._files = files
        self._loop_lag_s = loop_lag_s
        self._parked_counts = parked_counts
        self._seen: dict[tuple[str, str | None, str | None], _Seen] = {}
        self._samples = deque([_Sample(0, 0.0, 0)], maxlen=10 * _MINUTE + 1)
        self._slow_commits = SlowCommits(node_id)

        self._themes: dict[int, int | None] = {}  # see `Gateway.troubled_themes`
        self._full: tuple[set[int], ClusterWarning | None] = set(), None  # see `full_workers`
        self._forecast = Forecast()
        self._failing: list[int] = []  # themes whose schedule has failed
        self._activity = activity
        self._failures = activity.failures
        self._stalls = activity.stalls
        self._unserved = UnservedRuns(gateway)
        self._themes_due_s = 0.0  # when to read the themes again

        self._standby_lags_s: Mapping[str, float] = {}
        self._backup_ms = 0
        self._failed_backup_ms = 0
        self._backup_error = ""

    def backup_ended(self, error: str = "") -> None:
        """Record that a backup was downloaded from this node, or why the download failed."""
        if error:
            self._failed_backup_ms = wall_ms()
            self._backup_error = error
        else:
            self._backup_ms = wall_ms()

    # The list

    def current(self, may_theme: Callable[[int], bool] = lambda _: True) -> list[ClusterWarning]:
        """All warnings, worst first. `may_theme` returns whether to include a theme."""
        members = self._gateway.members()
        notes = [_notes_of(member) for member in members if member.node_id != self._node_id]
        backup = self.last_backup
        state = self._gateway.state
        for member_notes in notes:
            backup.learn(member_notes.last_backup_ms)

        local_warnings = [
            *self._of_this_node(
                members, max((member_notes.backup_ms for member_notes in notes), default=0)
            ),
            *self._of_commits(members),
            *rules.of_members(members),
            *rules.of_standbys(self._standby_lags_s),
            *rules.of_last_backup(backup.time_ms, backup.age_max_ms, wall_ms()),
            *rules.of_state(
                state.size_bytes,
                state.limits.state_bytes,
                state.starts_bound_bytes,
                state.receipts_bytes,
            ),
            *self._of_themes(may_theme),
        ]
        dated = [
            *map(self._with_since, local_warnings),
            *(warning for member_notes in notes for warning in member_notes.warnings),
        ]
        return sorted(dated, key=lambda warning: LEVELS.index(warning.level))

    def _of_this_node(
        self, members: list[MemberStatus], backup_ms: int
    ) -> Iterator[ClusterWarning]:
        """Check this node. `backup_ms` is the time of the last backup from another node."""
        gateway = self._gateway
        node = self._node_id
        samples = self._samples
        for member in members:
            if member.node_id == node:
                yield from rules.of_peer_status(member, has_leader=gateway.leader is not None)

        write_s = self._average_write_s()
        yield from rules.of_disk_speed(node, write_s, gateway.journal_waits_s)

        yield from rules.of_history(node, gateway.history.status(), gateway.time_ms)
        yield from rules.of_leases(node, samples[-1].leases_lost - samples[0].leases_lost)
        peer_tls = gateway.peer_tls
        yield from rules.of_certificates(
            node,
            None if self.tls is None else self.tls.validity,
            None if peer_tls is None else peer_tls.validity,
            wall_ms(),
        )

        unused = [name for name, watched in self._files.items() if watched.problem]
        if peer_tls is not None and peer_tls.problem:
            unused.append("peer_tls")
        yield from rules.of_files(node, unused)
        yield from rules.of_login(node, self.login_problem())
        # A later successful backup from any node ends the warning.
        if self._failed_backup_ms > max(self._backup_ms, backup_ms):
            yield from rules.of_backup(node, self._failed_backup_ms, self._backup_error)

    def _average_write_s(self) -> float:
        """Average the last 15 seconds, or else the last minute. 0 if both have too few writes."""
        samples = self._samples
        last = samples[-1]
        for span in (_MINUTE // 4, _MINUTE):
            first = samples[max(len(samples) - 1 - span, 0)]
            writes = last.writes - first.writes
            total_s = last.writes_s - first.writes_s
            if writes >= _WRITES_MIN or total_s >= _WRITING_MIN_S:
                return total_s / writes
        return 0.0

    def _of_commits(self, members: list[MemberStatus]) -> Iterator[ClusterWarning]:
        voters = [member for member in members if member.is_voter]
        vitals: dict[str, Vitals] = {}
        for voter in voters:
            if voter.node_id == self._node_id:
                vitals[voter.node_id] = self._slow_commits.vitals
            elif voter.is_connected:
                notes = _notes_of(voter)
                vitals[voter.node_id] = notes.vitals
                if voter.is_leader and "commits_slow" in {found.code for found in notes.warnings}:
                    return  # the leader's warning covers all nodes
        yield from self._slow_commits.check(vitals, len(voters))

    def _of_themes(self, may_theme: Callable[[int], bool]) -> Iterator[ClusterWarning]:
        now_ms = self._gateway.time_ms
        filling = self._forecast.warning
        if filling:
            filling_theme = theme_number(filling.theme or "") or 0
            if may_theme(filling_theme):
                yield filling

        blocked, full = self._full
        stalls = self._stalls.current
        for theme in islice(filter(may_theme, stalls), THEMES_MAX):
            is_full = theme in blocked
            yield stall_causes.warning_of(self._gateway, theme, stalls[theme], is_full=is_full)

        if full and any(map(may_theme, blocked)):
            # A token that may not see the busy theme gets the warning without names.
            may_see = not full.theme or may_theme(theme_number(full.theme) or 0)
            are_runs = all(map(self._gateway.is_declared, filter(may_theme, blocked)))
            yield full if may_see else rules.of_full_workers(are_runs=are_runs)

        for troubled in self._gateway.themes(islice(filter(may_theme, self._themes), THEMES_MAX)):
            is_stuck = troubled.oldest_due_ms == self._themes[troubled.theme]
            is_function = self._gateway.is_declared(troubled.theme)
            # The warning about full workers already explains why a blocked theme is late.
            view = troubled._replace(oldest_due_ms=None) if troubled.theme in blocked else troubled
            is_celery = not is_function and self._gateway.is_celery_queue(troubled.theme)
            yield from rules.of_theme(
                view, now_ms, is_stuck=is_stuck, is_function=is_function, is_celery=is_celery
            )

        parked_counts = self._parked_counts()
        for theme in islice(filter(may_theme, parked_counts), THEMES_MAX):
            name = str(self._gateway.theme_label(theme))
            yield rules.of_parked_messages(name, parked_counts[theme])

        for theme in islice(filter(may_theme, self._failing), THEMES_MAX):
            name = str(self._gateway.theme_label(theme))
            yield from rules.of_schedule(name, plan_of(self._gateway, theme).error)
        yield from islice(self._of_failures(may_theme), THEMES_MAX)
        yield from self._unserved.current(may_theme)[:THEMES_MAX]

    def _of_failures(self, may_theme: Callable[[int], bool]) -> Iterator[ClusterWarning]:
        """One warning for each failing theme, preferably with a session that keeps failing."""
        reported: set[str | None] = set()
        for warning in self._failures.current(may_theme):
            reported.add(warning.theme)
            yield warning

        for theme, failed in self._activity.mostly_failing().items():
            name = str(self._gateway.theme_label(theme))
            if name not in reported and may_theme(theme):
                is_function = self._gateway.is_declared(theme)
                yield rules.of_failure_rate(name, failed, is_function=is_function)

    def _with_since(self, warning: ClusterWarning) -> ClusterWarning:
        """Add the time at which this warning appeared, unless it already has a time."""
        now_ms = self._gateway.time_ms
        seen = self._seen.setdefault(_key(warning), _Seen(now_ms, now_ms))
        if now_ms > seen.last_ms + _GAP_MS:
            seen.since_ms = now_ms
        seen.last_ms = now_ms
        seen.log_text = rules.text_for_log(warning)
        return warning if warning.since_ms else replace(warning, since_ms=seen.since_ms)

    # Every few seconds

    async def run(self) -> None:
        """Update the list, until the task is cancelled."""
        while True:
            try:
                self._look()
                await self._read_themes()
            except Exception:  # noqa: BLE001 - continue, even after a bug
                _log.exception("cannot list warnings")
            await asyncio.sleep(_POLL_S)

    async def _read_themes(self) -> None:
        """Find the themes to check. The longer this takes, the less often it is done."""
        begin_s = time.monotonic()
        if begin_s >= self._themes_due_s:
            troubled = await self._gateway.troubled_themes(self._gateway.time_ms - IDLE_MS)
            late = self._gateway.themes(theme for theme, due_ms in troubled.items() if due_ms)
            now_ms = self._gateway.time_ms
            unlimited = {view.theme for view in late if not rules.limit_of(view, now_ms)}
            self._full = await full_workers(self._gateway, unlimited)
            self._themes = troubled
            self._failing = await failing_schedules(self._gateway)
            if self._activity.is_counting:  # until then, the node's state is old
                await self._stalls.check()
            self._themes_due_s = begin_s + (time.monotonic() - begin_s) / _THEMES_SHARE

    def _look(self) -> None:
        gateway = self._gateway
        metrics = gateway.metrics()
        writes = metrics.fsync_s
        self._samples.append(_Sample(writes.count, writes.total, metrics.reaped["stale"]))
        self._standby_lags_s = metrics.standby_lag_s
        counters = Counters.read(metrics, self._loop_lag_s.values())
        self._slow_commits.add(counters, gateway.members(), gateway.leader or "")
        self._forecast.update(gateway.state, gateway.time_ms)

        others = gateway.other_members()
        for member in others:
            for session_id in _notes_of(member).failing_ids:
                self._failures.consider(session_id)
                self._stalls.consider(session_id)

        current = self.current()
        self.counts = dict.fromkeys(CODES, 0) | Counter(warning.code for warning in current)
        lasting_ms = self._gateway.time_ms - _LASTING_MS
        self.lasting = sorted(
            {warning.code for warning in current if warning.since_ms <= lasting_ms}
        )

        # Only the leader measures a standby's lag. If the standby shared that warning too, the
        # nodes would pass it back and forth for ever.
        to_share = [
            warning
            for warning in current
            if warning.node == self._node_id and warning.code != "standby_behind"
        ]
        to_share += map(self._with_since, rules.of_standbys(self._standby_lags_s))
        failing = [session.session_id for session in islice(self._failures.examples(), THEMES_MAX)]
        stalled = [stall.session_id for stall in islice(self._stalls.current.values(), THEMES_MAX)]
        notes = _Notes(
            to_share,
            self._backup_ms,
            last_backup_ms=self.last_backup.time_ms,
            failing_ids=(*failing, *stalled),
            vitals=self._slow_commits.vitals,
        )
        gateway.tell_members(msgspec.msgpack.encode(notes))
        self._write_log(current, is_leader=metrics.is_leader)

    def _write_log(self, current: list[ClusterWarning], *, is_leader: bool) -> None:
        """Log each warning that lasts, and later that it has ended."""
        now_ms = self._gateway.time_ms
        for warning in current:
            seen = self._seen.get(_key(warning))  # None if another node has found the warning
            if seen is None or seen.is_logged or warning.level == "info":
                continue
            if (
                is_leader or warning.node == self._node_id
            ) and now_ms >= seen.since_ms + _LASTING_MS:
                seen.is_logged = True
                _log.warning("%s. %s", seen.log_text, warning.help, extra={"code": warning.code})

        # A warning has ended only after it was absent for some minutes.
        for key, seen in list(self._seen.items()):
            if now_ms > seen.last_ms + _QUIET_MS:
                del self._seen[key]
                if seen.is_logged:
                    _log.info("no longer: %s", seen.log_text, extra={"code": key[0]})


def _key(warning: ClusterWarning) -> tuple[str, str | None, str | None]:
    return warning.code, warning.node, warning.theme


def _is_found_by(warning: ClusterWarning, node_id: str) -> bool:
    """Whether only this node can find a warning, so that it tells the others."""
    return warning.node == node_id or warning.code == "standby_behind"


def _notes_of(member: MemberStatus) -> _Notes:
    """The notes of another member.

    If the member is not connected, only the warning about its certificate still matters.
    """
    try:
        notes = msgspec.msgpack.decode(member.peer_status.notes or b"", type=_Notes)
    except msgspec.DecodeError:
        return _Notes([], 0)  # the member has sent no notes, or runs another release

    notes.warnings = [
        warning for warning in notes.warnings if _is_found_by(warning, member.node_id)
    ]
    if not member.is_connected:
        notes.warnings = [
            warning for warning in notes.warnings if warning.code == "peer_certificate_expires"
        ]
    return notes
