"""The warnings about a cluster, and the rules for them.

The console, the command line, alerts and logs show the same list: see `warning_list`.
`docs/reference/warnings.md` has a table of all codes.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from math import inf
from typing import Literal, get_args

from msgspec import UNSET, Struct, UnsetType

from ritornello_api.node.gateway import ThemeView
from ritornello_cluster import MemberStatus
from ritornello_cluster.availability import DISK_HANGS
from ritornello_cluster.history.keeper import HistoryStatus
from ritornello_cluster.network.certificates import Validity
from ritornello_runs.lines import one_line
from ritornello_state.limits import DAY_MS, HOUR_MS, KIB, MINUTE_MS, SECOND_MS

Code = Literal[
    "backup_failed",
    "backup_old",
    "certificate_expires",
    "clock_wrong",
    "code_missing",
    "commits_slow",
    "disk_full",
    "disk_slow",
    "files_not_in_use",
    "history_incomplete",
    "history_not_written",
    "history_short",
    "leases_lost",
    "login_failing",
    "member_unreachable",
    "messages_parked",
    "no_workers",
    "node_unavailable",
    "other_cluster",
    "peer_certificate_expires",
    "schedule_failing",
    "secret_missing",
    "sessions_failing",
    "sessions_parked",
    "standby_behind",
    "state_filling",
    "state_full",
    "theme_late",
    "theme_overflows",
    "theme_paused",
    "theme_stalled",
    "versions_differ",
    "workers_full",
]
CODES: tuple[Code, ...] = get_args(Code)
Level = Literal["bad", "warn", "info"]
LEVELS: tuple[Level, ...] = get_args(Level)  # worst first

IDLE_MS = MINUTE_MS  # if sessions are due for longer and no session is active, there is no worker
FAILURES_MIN = 5  # consecutive failures from which a session counts as failing
STATE_HIGH = 0.8  # used share of the state
STARTS_FULL = 0.995  # used share of the capacity for new runs

_FUNCTION_ADVICE = "`--function` and `--queue` of `ritornello run` may leave it out."
_LATE_MS = 5 * MINUTE_MS  # if sessions are due for longer, there are too few workers
_CLOCK_MS = SECOND_MS
_STANDBY_S = 10.0  # lag from which a standby is behind
_DISK_LOW = 0.1  # free share
_DISK_FULL = 0.03  # free share
_STATE_FULL = 0.95  # used share
_WRITE_S = 0.1  # average duration above which writes are slow
_STALLED_S = 5.0  # after this time in one write, the disk counts as not responding
_LEASES = 10  # expired leases in 10 minutes
# Warn 14 days before a certificate expires, or when a fifth of its validity is left if that is
# later. Tools renew certificates earlier: for example, one for 90 days when 30 days are left.
_EXPIRY_MS = 14 * DAY_MS
_EXPIRY_SHARE = 0.2
_EXPIRY_SOON = 0.25  # when less than this share of that time is left, the warning is `bad`

_FILES = {
    "tokens": "tokens",
    "tls": "TLS files for clients",
    "peer_tls": "TLS files for other nodes",
}


class ClusterWarning(Struct, frozen=True):
    """Something that needs attention. `text` and `help` are human-readable, and can change.

    Commands in `help` are between backticks.
    """

    code: str
    level: Level  # `info` needs no action
    text: str
    help: str
    node: str | None = None  # the node that the warning is about
    theme: str | None = None  # name, or number of a theme without a name
    since_ms: int = 0
    session: str | UnsetType = UNSET  # id of a session that is an example of the problem


Found = Iterator[ClusterWarning]

# By code: the words after which a text quotes session data, such as an error or a step's name.
BEFORE_REASON = ", last with: "
_BEFORE_DATA = {
    "schedule_failing": ": ",
    "sessions_failing": ": ",
    "theme_stalled": BEFORE_REASON,
    "workers_full": " in the step ",
}


def text_for_log(warning: ClusterWarning) -> str:
    """The text without session data, because an erasure cannot reach the log."""
    separator = _BEFORE_DATA.get(warning.code)
    return warning.text.partition(separator)[0] if separator else warning.text


# About one node


def of_peer_status(member: MemberStatus, *, has_leader: bool) -> Found:
    """Check the condition that a node reports to its peers."""
    node = member.node_id
    peer_status = member.peer_status
    if peer_status.problem:
        fix = "Its log has details. If there is no leader, start the nodes that are missing."
        if peer_status.problem == DISK_HANGS:
            fix = "Check the disk. If it is only slow, raise `consensus.disk_timeout_ms`."
        yield ClusterWarning(
            "node_unavailable",
            "warn" if has_leader else "bad",
            f"{node} refuses requests: {peer_status.problem}",
            fix,
            node,
        )

    free = peer_status.disk_free_bytes
    total = peer_status.disk_bytes
    # A node that reports a shortage of space gets the warning, even above the threshold.
    if free is not None and total and (peer_status.shortage or free < _DISK_LOW * total):
        yield ClusterWarning(
            "disk_full",
            "bad" if peer_status.shortage or free < _DISK_FULL * total else "warn",
            f"The disk of {node} is nearly full: {_size(free)} of {_size(total)} are free",
            "Enlarge it, or delete other files. If the disks of most nodes are full, the cluster "
            "refuses new data.",
            node,
        )

    off_ms = member.clock_off_ms or 0
    if abs(off_ms) > _CLOCK_MS:
        yield ClusterWarning(
            "clock_wrong",
            "warn",
            f"The clock of {node} is {duration(abs(off_ms))} {'fast' if off_ms > 0 else 'slow'}",
            "Sessions may be delivered early or late. Check the machine's time service (NTP).",
            node,
        )


def of_disk_speed(node: str, write_s: float, stalled_s: float) -> Found:
    """Check the average duration of recent writes, and how long the current one takes."""
    if stalled_s > _STALLED_S:
        yield ClusterWarning(
            "disk_slow",
            "bad",
            f"The disk of {node} has not responded for {duration(stalled_s * SECOND_MS)}",
            "Check the disk, and the kernel's log on this machine.",
            node,
        )
    elif write_s > _WRITE_S:
        yield ClusterWarning(
            "disk_slow",
            "warn",
            f"The disk of {node} is slow: a write takes {duration(write_s * SECOND_MS)}",
            "Changes wait for it only if the other voters lack a majority, or are slow too. "
            "Find out what else uses it, or replace it.",
            node,
        )


def of_history(node: str, history: HistoryStatus, now_ms: int) -> Found:
    """Check a node's history. Old gaps are not reported, because no peer has their runs."""
    age_ms = max(now_ms - history.gaps[-1].to_ms, 0) if history.gaps else inf
    if history.problem:
        yield ClusterWarning(
            "history_not_written",
            "warn",
            f"{node} cannot write its history: {history.problem}",
            "Runs continue. Check the disk. To start a new history, stop the node, and delete "
            "history.db. It then backfills from its peers.",
            node,
        )
    elif age_ms < DAY_MS:
        yield ClusterWarning(
            "history_incomplete",
            "info",
            f"The history of {node} may lack runs that ended {duration(age_ms)} ago or earlier",
            "The node copies them if a peer has them. Until then, its responses report the gaps.",
            node,
        )

    if history.short_ms is not None:
        yield ClusterWarning(
            "history_short",
            "info",
            f"The history of {node} has capacity for only {duration(history.short_ms)}",
            "To keep more, enlarge the disk, or raise `history.size_bytes`.",
            node,
        )


def of_leases(node: str, lost: int) -> Found:
    """Check how many leases have expired in 10 minutes, while this node was the leader."""
    if lost >= _LEASES:
        yield ClusterWarning(
            "leases_lost",
            "warn",
            f"Workers lost {lost} sessions in 10 minutes, because they did not respond",
            "Look for crashes and hangs in their logs. If they only need more time between two "
            "heartbeats, run `ritornello themes policy THEME lease_ms=5m`.",
            node,
        )


def of_certificates(
    node: str, clients: Validity | None, peers: Validity | None, now_ms: int
) -> Found:
    """Check the certificates that a node uses for clients and for its peers."""
    if level := _expiry_level(clients, now_ms):
        yield ClusterWarning(
            "certificate_expires",
            level,
            f"The certificate of {node} for clients {_expiry(clients, now_ms)}",
            "Renew the file of `http.tls_certificate_file`. The node reloads it automatically.",
            node,
        )
    if level := _expiry_level(peers, now_ms):
        yield ClusterWarning(
            "peer_certificate_expires",
            level,
            f"The certificate of {node} for other nodes, or its CA, {_expiry(peers, now_ms)}",
            "Without it, the node cannot connect to the others. Renew the files of "
            "`node.tls_certificate_file` and `node.tls_authority_file`. The node reloads them "
            "automatically.",
            node,
        )


def _expiry_level(validity: Validity | None, now_ms: int) -> Level | None:
    if validity is None:
        return None
    early_ms = min(_EXPIRY_MS, _EXPIRY_SHARE * (validity.end_ms - validity.begin_ms))
    left_ms = validity.end_ms - now_ms
    if left_ms > early_ms:
        return None
    return "warn" if left_ms > _EXPIRY_SOON * early_ms else "bad"


def _expiry(validity: Validity | None, now_ms: int) -> str:
    left_ms = 0 if validity is None else validity.end_ms - now_ms
    return f"expires in {duration(left_ms)}" if left_ms > 0 else "has expired"


def of_files(node: str, unused: Sequence[str]) -> Found:
    """Report changed files that are invalid. `unused` has their names in the metrics."""
    if unused:
        yield ClusterWarning(
            "files_not_in_use",
            "warn",
            f"{node} cannot load its changed {' and '.join(_FILES[name] for name in unused)}",
            "The previous ones stay in use. The node's log says what is wrong with the new ones.",
            node,
        )


def of_login(node: str, problem: str) -> Found:
    if problem:
        yield ClusterWarning(
            "login_failing",
            "warn",
            f"{node} cannot fetch the keys of the login provider: {one_line(problem[:300])}",
            "Check the provider and `login.issuer`. Cached keys stay valid for a day.",
            node,
        )


def of_backup(node: str, failed_ms: int, error: str) -> Found:
    """Report a failed backup."""
    yield ClusterWarning(
        "backup_failed",
        "warn",
        f"The last backup from {node} failed: {error}",
        "Take another one with `ritornello-server backup`.",
        node,
        since_ms=failed_ms,
    )


# About the cluster


def of_members(members: Sequence[MemberStatus]) -> Found:
    """Report members that are not connected to this node, and an unfinished upgrade."""
    # An empty node knows no voters.
    voters = [member for member in members if member.is_voter] or members
    # Count how many more voters can fail before the cluster loses its majority.
    spare_voters = sum(member.is_connected for member in voters) - (len(voters) // 2 + 1)
    cure = "Start it, or check its network. "
    if spare_voters < 0:
        cure += "The cluster refuses changes until more nodes are back. No data is lost."
    elif spare_voters == 0:
        cure += "The other nodes keep working, but if one more fails, all work stops."
    else:
        cure += "The other nodes keep working."

    for member in members:
        if member.is_connected:
            continue
        # Only warn: the refusal comes before authentication, and a drill causes it too.
        if member.is_in_other_cluster:
            yield ClusterWarning(
                "other_cluster",
                "bad",
                f"Another cluster is at the address of {member.node_id}, and may do the same work",
                "If it was recovered to replace this cluster, stop this cluster's nodes and "
                "workers, and follow no other advice here. "
                f"After a drill, run `ritornello members remove {member.node_id}`.",
                member.node_id,
            )
        why = member.why_unreached and f"The last connection failed: {member.why_unreached}. "
        if member.is_standby:
            text = f"The standby {member.node_id} does not answer"
            advice = f"{why}Start it, or check its network. The other nodes do not need it."
            yield ClusterWarning("member_unreachable", "warn", text, advice, member.node_id)
        else:
            level: Level = "bad" if spare_voters < 0 else "warn"
            text = f"{member.node_id} does not answer"
            yield ClusterWarning("member_unreachable", level, text, why + cure, member.node_id)

    versions = sorted(
        {member.peer_status.version for member in members if member.peer_status.version}
    )
    if len(versions) > 1:
        yield ClusterWarning(
            "versions_differ",
            "info",
            f"An upgrade is under way: the nodes run {' and '.join(versions)}",
            "Upgrade all nodes, because new features need that.",
        )


def of_standbys(lags_s: Mapping[str, float]) -> Found:
    """Check how long each standby has lacked a committed entry."""
    for node, lag_s in lags_s.items():
        if lag_s > _STANDBY_S:
            yield ClusterWarning(
                "standby_behind",
                "warn",
                f"The standby {node} is {duration(lag_s * SECOND_MS)} behind",
                "If all voters are lost now, so are the changes of that time. Check the standby, "
                "its disk and its network.",
                node,
            )


def of_last_backup(time_ms: int, age_max_ms: int, now_ms: int) -> Found:
    """Check the age of the last backup. `time_ms` is 0 if none is known."""
    if age_max_ms and now_ms - time_ms > age_max_ms:
        age = duration(now_ms - time_ms)
        yield ClusterWarning(
            "backup_old",
            "warn",
            f"The last backup is {age} old" if time_ms else "The cluster knows of no backup",
            "Take one with `ritornello-server backup`, and read the log of the scheduled backups.",
        )


def of_state(
    used_bytes: int, limit_bytes: int, starts_bytes: float = inf, keys_bytes: int = 0
) -> Found:
    """Compare the size of the state with its limit, and with the limit for new runs.

    `keys_bytes` is the size of the idempotency keys.
    """
    if used_bytes > STATE_HIGH * limit_bytes:
        full_bytes = min(_STATE_FULL * limit_bytes, STARTS_FULL * starts_bytes)
        how_full = "full" if used_bytes >= limit_bytes else "nearly full"
        advice = (
            "Remove sessions that you no longer need, or raise the limit `state_bytes`. "
            "`ritornello themes list` shows the size of each theme."
        )
        if keys_bytes > used_bytes / 2:
            advice = (
                f"Idempotency keys use {_size(keys_bytes)}, and stay until they expire, by default "
                "after 24 hours. Raise the limit `state_bytes`, or send fewer keys."
            )
        yield ClusterWarning(
            "state_full",
            "bad" if used_bytes > full_bytes else "warn",
            f"The cluster is {how_full}: it uses {_size(used_bytes)} of {_size(limit_bytes)}",
            f"It refuses new sessions and runs at {_size(int(min(starts_bytes, limit_bytes)))}. "
            f"{advice} "
            "A handler can still create sessions and send messages in its verdict's transaction.",
        )


def of_results(
    name: str, size_bytes: int, left_ms: int | None, keep_ms: float, *, is_function: bool
) -> ClusterWarning:
    """Report the theme whose results fill the state in `left_ms`, and advise `keep_ms`."""
    owner, work = ("function", "runs") if is_function else ("handler", "jobs")
    text = f"The results of {name} fill the cluster: they use {_size(size_bytes)}"
    if left_ms is not None:
        when = f"in about {duration(left_ms)}" if left_ms > MINUTE_MS else "now"
        text += f". At this rate, it is too full for new {work} {when}"
    keep = f"{keep_ms // HOUR_MS:.0f}h" if keep_ms >= HOUR_MS else f"{keep_ms // SECOND_MS:.0f}s"
    advice = f'Give the {owner} `keep="{keep}"`, or the nodes more memory.'
    if not name.isdigit():  # the command takes only names
        advice += f" For existing results, run `ritornello runs shorten-keep {name} {keep}`."
    return ClusterWarning(
        "state_filling",
        "bad" if left_ms is not None and left_ms < HOUR_MS else "warn",
        text,
        f"{advice} Keys then expire earlier too.",
        theme=name,
    )


def of_parked_messages(name: str, count: int) -> ClusterWarning:
    return ClusterWarning(
        "messages_parked",
        "warn",
        f"{many(count, 'message')} to {name} {'is' if count == 1 else 'are'} parked",
        f"Their sessions or runs ended without receiving them. `ritornello messages list {name}` "
        "shows them. Resend or delete them before they expire.",
        theme=name,
    )


def of_theme(
    view: ThemeView,
    now_ms: int,
    *,
    is_stuck: bool,
    is_function: bool = False,
    is_celery: bool = False,
) -> Found:
    """Check a theme. `is_stuck`: its oldest due session has been the same for seconds."""
    name = view.name or str(view.theme)
    noun = "run" if is_function else "session"
    if view.parked:
        cure = (
            f"`ritornello runs count {name}` shows the causes. When one is fixed, run "
            f"`ritornello runs unpark --function {name} --cause CAUSE`."
            if is_function
            else f"`ritornello sessions list {name} --phase parked` shows why. When the cause is "
            f"fixed, run `ritornello sessions unpark --parked {name}`."
        )
        yield ClusterWarning(
            "sessions_parked",
            "warn",
            f"{many(view.parked, noun)} of {name} {'is' if view.parked == 1 else 'are'} parked",
            cure,
            theme=name,
        )

    if view.paused:
        yield ClusterWarning(
            "theme_paused",
            "info",
            f"{name} is paused",
            f"Its {noun}s wait until you run `ritornello themes resume {name}`.",
            theme=name,
        )
    elif view.overflows:
        if view.ready or view.stored:  # otherwise no work waits for it
            text = f"{name} gets no deliveries, because its results overfill the cluster"
            yield ClusterWarning("theme_overflows", "bad", text, overflow_advice(name), theme=name)
    elif view.oldest_due_ms is not None:
        waited_ms = now_ms - view.oldest_due_ms
        waiting = f"{many(view.ready, noun)} due, the oldest for {duration(waited_ms)}"
        # Sessions that a limit of the policy holds back are no sign of missing workers.
        limit = limit_of(view, now_ms)
        untaken_ms = min(waited_ms, now_ms - view.paced_until_ms)
        if untaken_ms > IDLE_MS and is_stuck and not view.active and not limit:
            yield ClusterWarning(
                "no_workers",
                "bad",
                f"No worker takes {noun}s of {name}: {waiting}",
                "Start a worker for it, or find out why its workers do not run. "
                + (_celery_advice(name) if is_celery else _FUNCTION_ADVICE),
                theme=name,
                since_ms=view.oldest_due_ms,
            )
        elif waited_ms > _LATE_MS:
            yield ClusterWarning(
                "theme_late",
                "warn",
                f"{name} is behind: {waiting}",
                limit or "Start more workers.",
                theme=name,
                since_ms=view.oldest_due_ms,
            )


def overflow_advice(name: str) -> str:
    """How to resume a theme that overflows."""
    return (
        "Nothing is lost, and it continues when enough results or idempotency keys have expired. "
        "To continue now, raise the limit `state_bytes`, or let its results expire earlier: "
        f"`ritornello runs shorten-keep {name} 1m`. Results that an open parent waits for do not "
        "expire. To avoid another overflow, return smaller results, or shorten `keep`."
    )


def of_failing(
    name: str, session: str, reason: str, *, is_function: bool, max_attempts: int | None
) -> ClusterWarning:
    """Report a theme whose sessions keep failing. `session` is the id of an example."""
    noun = "run" if is_function else "session"
    text = f"{noun.title()}s of {name} keep failing, such as {noun} {session}"
    limit = (
        "limit the function's `max_attempts`"
        if is_function
        else f"run `ritornello themes policy {name} max_attempts=20`"
    )
    parking = f"To park {noun}s that keep failing, {limit}."
    if max_attempts and not is_function:
        parking = f"Otherwise, it is parked after {max_attempts} failures in a row."
    return ClusterWarning(
        "sessions_failing",
        "warn",
        f"{text}: {one_line(reason[:300])}" if reason else text,
        f"It has failed at least {FAILURES_MIN} times in a row. `ritornello {noun}s show "
        f"{session}` lists the errors. Fix the cause, and the next retry ends the warning. "
        f"{parking}",
        theme=name,
        session=session,
    )


def of_failure_rate(name: str, failed: int, *, is_function: bool) -> ClusterWarning:
    """Report a theme in which nearly all attempts of the last minute have failed."""
    causes = f"runs count {name}" if is_function else f"sessions list {name}"
    return ClusterWarning(
        "sessions_failing",
        "warn",
        f"Nearly all attempts of {name} fail, {failed} in the last minute",
        f"`ritornello {causes}` and the workers' logs show the errors. To stop the retries until "
        f"the cause is fixed, run `ritornello themes pause {name}`.",
        theme=name,
    )


def _celery_advice(theme: str) -> str:
    queue = theme.partition(".")[2]
    if re.search(r"-[0-9a-f]{12}$", queue):  # the theme has a hash in place of an unusual name
        queue = "QUEUE"
    return f"For Celery, that is `celery -A APP worker -Q {queue}`."


def of_full_workers(names: Sequence[str] = (), *, are_runs: bool) -> ClusterWarning:
    """Report full workers, without what fills them. `are_runs`: only runs wait for them."""
    workers = "full workers"
    if names:
        workers = f"{many(len(names), 'full worker')} ({_first_names(names)})"
    text = f"{'Runs' if are_runs else 'Sessions'} wait for {workers}"
    return ClusterWarning("workers_full", "warn", text, "Add workers.")


def _first_names(names: Sequence[str]) -> str:
    return one_line(", ".join(sorted(names)[:3])) + ", ..." * bool(names[3:])


def _busy_with(name: str, workers: Mapping[str, Collection[str]]) -> str:
    """Say which workers are busy with a theme. `workers` has the theme names of each worker."""
    busy = [worker for worker, themes in workers.items() if name in themes]
    if len(busy) in {0, len(workers)}:
        return "busy with"
    return f"of which {_first_names(busy)} {'is' if len(busy) == 1 else 'are'} busy with"


def of_busy_handler(
    full: ClusterWarning, name: str, workers: Mapping[str, Collection[str]]
) -> ClusterWarning:
    """Add the theme whose handler fills the workers to the warning `full`."""
    return ClusterWarning(
        "workers_full",
        "warn",
        f"{full.text}, {_busy_with(name, workers)} sessions of {name}",
        f"`ritornello sessions list {name} --phase active` shows them. If the handler hangs, give "
        f"it a `timeout`. Otherwise add workers, or limit {name} with `max_active`.",
        theme=name,
    )


def of_slow_steps(
    full: ClusterWarning,
    steps: Mapping[tuple[str, str], list[int]],
    now_ms: int,
    workers: Mapping[str, Collection[str]] | None = None,
) -> ClusterWarning:
    """Add the busiest step to the warning `full`. `steps` says since when runs are in each step."""
    (name, step), begun_ms = max(steps.items(), key=lambda step_and_times: len(step_and_times[1]))
    return ClusterWarning(
        "workers_full",
        "warn",
        f"{full.text}, {_busy_with(name, workers or {})} {many(len(begun_ms), 'run')} of {name} "
        f"in the step {one_line(step)} for up to {duration(now_ms - min(begun_ms))}",
        f"`ritornello runs list {name} --phase running` shows them. If the step hangs, give it a "
        f"`timeout`. To keep slots for other functions, limit {name} with `max_active`.",
        theme=name,
    )


def of_schedule(name: str, error: str) -> Found:
    """Report a schedule from a failure until a success. `error` is empty at other times."""
    if error:
        yield ClusterWarning(
            "schedule_failing",
            "warn",
            f"The schedule of {name} is failing: {error}",
            f"`ritornello runs show {name}/schedule` has details. The warning ends when a "
            "scheduled run returns. Retries delay the next runs, unless the function has "
            "give_way=True.",
            theme=name,
        )


def of_secret(name: str, secret_id: str) -> ClusterWarning:
    """Report a function whose workers keep handing runs back."""
    return ClusterWarning(
        "secret_missing",
        "bad",
        f"Runs of {name} wait for a worker that has the secret {secret_id}",
        "Add that secret to `RITORNELLO_SECRETS` of its workers. Their logs name the secrets that "
        "they have.",
        theme=name,
    )


def of_missing_code(name: str, task: str) -> ClusterWarning:
    """Report runs that workers keep handing back. In a queue, `task` is the path of one of them."""
    runs = f"Tasks of {name}, such as {one_line(task)}," if task else f"Runs of {name}"
    return ClusterWarning(
        "code_missing",
        "warn",
        f"{runs} wait for a worker whose code fits",
        f"`ritornello runs list {name} --reason 'code fits'` shows them. Start workers that have "
        "their code, or cancel the runs.",
        theme=name,
    )


def limit_of(view: ThemeView, now_ms: int) -> str:
    """A sentence about the limit of the policy that delays due sessions now, or an empty text."""
    policy = view.policy
    if policy.max_active and view.active >= policy.max_active:
        return f"Its policy allows {policy.max_active} active at a time."
    if view.paced_until_ms > now_ms:
        return f"Its policy allows {policy.max_starts_per_minute} starts per minute."
    return ""


# Numbers for people


def many(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _size(size_bytes: float) -> str:
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < KIB:
            return f"{size_bytes:.0f} {unit}"
        size_bytes /= KIB
    return f"{size_bytes:.1f} TiB"


def duration(duration_ms: float) -> str:
    for unit, name in ((DAY_MS, "days"), (HOUR_MS, "h"), (MINUTE_MS, "min"), (SECOND_MS, "s")):
        if duration_ms >= 2 * unit:
            return f"{duration_ms / unit:.0f} {name}"
    return f"{duration_ms:.0f} ms"
