"""A deliberately simple state machine, as a reference for the real one.

The model uses dicts, lists and linear scans. It sorts all sessions to find those that are ready,
and checks each session to find those that are stale. A transaction copies the whole state, and
restores the copy if it fails. The model takes operations, not bytes, and returns the expected
results, events and transitions. It knows only the newest rules: see `tests.formats.recorded_logs`.

From the real machine it uses only parts that other tests cover: operations, results, encodings, and
`Policy.delay_ms`. The texts of `Malformed` are not compared, so here all are `MALFORMED`.
"""

import copy
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import dropwhile, takewhile
from math import ceil
from typing import Any

from ritornello_state import parked_messages
from ritornello_state.apply.last_attempts import NEVER_CONFIRMED, UNCONFIRMED
from ritornello_state.codec import plain
from ritornello_state.containers.group_queues import hash_of
from ritornello_state.errors import (
    Failure,
    IdempotencyMismatch,
    IncarnationSuperseded,
    KeyConflict,
    LeaseLost,
    LimitExceeded,
    Malformed,
    NameConflict,
    NotStale,
    OutOfRange,
    Overloaded,
    RevisionMismatch,
    SequenceExpired,
    SessionNotFound,
    Skipped,
    StaleTerm,
    TxnAborted,
    UnseenMessages,
    WrongPhase,
)
from ritornello_state.events import EventKind
from ritornello_state.limits import (
    CHUNK_OVERHEAD_BYTES,
    DAY_MS,
    GROUP_OVERHEAD_BYTES,
    HISTORY_OVERHEAD_BYTES,
    INBOX_BYTES,
    LIMIT_RANGES,
    LINK_BYTES,
    LINK_TARGETS_MAX,
    MESSAGE_OVERHEAD_BYTES,
    NAME_CHARS_MAX,
    NOTICE_BYTES,
    PARENT_BYTES,
    PRIORITY_DEFAULT,
    PRIORITY_MAX,
    PROPOSER_CHARS_MAX,
    RECEIPT_OVERHEAD_BYTES,
    SEQUENCE_MAX,
    SESSION_OVERHEAD_BYTES,
    THEME_MAX,
    TIME_MAX_MS,
    TRACE_BYTES_MAX,
    VALUE_OVERHEAD_BYTES,
    Limits,
    Range,
)
from ritornello_state.operations import (
    Abandon,
    Acquire,
    AcquireSession,
    Append,
    Await,
    Barrier,
    Behind,
    Cancel,
    Cause,
    Claim,
    Declare,
    DeleteHistory,
    Finish,
    ForgetFunction,
    ForgetProposer,
    Handled,
    Heartbeat,
    Idempotent,
    Leave,
    Link,
    NameTheme,
    New,
    OnConflict,
    Operation,
    Park,
    ParkMessage,
    Pause,
    Publish,
    Received,
    Release,
    Remove,
    RemoveMany,
    Renew,
    Replace,
    ResetFailures,
    ResetPolicy,
    Resume,
    Saving,
    Send,
    SetDefaults,
    SetLimits,
    SetPolicy,
    SetPriority,
    SetValues,
    Signed,
    Store,
    Target,
    Tick,
    Touch,
    Txn,
    Unpark,
    WithoutMessages,
)
from ritornello_state.parked_messages import UNRECEIVED, ParkedMessage
from ritornello_state.policy import POLICY_RANGES, Backoff, Policy, interval_us
from ritornello_state.records import (
    CANCEL,
    ERROR,
    HELD_MS,
    NOTICE,
    SCHEDULE_KEY,
    TAKEN,
    HistoryEntry,
)
from ritornello_state.results import (
    Acquired,
    Cancelled,
    Created,
    Done,
    Dropped,
    Linked,
    Result,
    Sent,
    Stored,
)
from ritornello_state.transitions import Act, Phase

CONFIRMING = b"n/1/1~"  # a consumer that confirms its last attempts
MALFORMED = Malformed("")
ASLEEP = (Phase.STORED, Phase.WAITING, Phase.DONE)
PAUSES = (Cause.REQUESTED, Cause.PARKED, Cause.REPEATED, Cause.PAUSES_GROUP)
SHUTDOWNS = (Cause.SHUTDOWN, Cause.POSTPONES_GROUP)
GROUP_PAUSES = (Cause.PAUSES_GROUP, Cause.POSTPONES_GROUP)
GROUP_SETTINGS = (
    "in_order",
    "take_turns",
    "max_active_per_group",
    "max_starts_per_minute_per_group",
)
UNSTARTED = "handed back unstarted"
LAST_ID = 2**64  # larger than every session id
SMALL_INBOX = 8  # messages
# An entry that has done too much work refuses these for a session with a larger inbox.
PASSING = (
    Act.REMOVE,
    Act.FINISH,
    Act.CANCEL,
    Act.STORE,
    Act.REAP,
    Act.PARK,
    Act.AWAIT,
    Act.REPLACE,
)

IN_TXN = (
    New,
    Append,
    Replace,
    Remove,
    Store,
    Acquire,
    AcquireSession,
    Touch,
    Park,
    Unpark,
    Finish,
    Send,
    Await,
    Link,
    Publish,
    SetValues,
    ResetFailures,
    Handled,
    Cancel,
    SetPriority,
    Received,
    Saving,
)
ON_FUNCTIONS = (Declare, Renew, Leave, ForgetFunction, DeleteHistory, Abandon)
IN_IDEMPOTENT = (*IN_TXN, SetPolicy, SetDefaults, ResetPolicy, Pause, Resume, Txn, *ON_FUNCTIONS)

# What random runs must reach, besides each operation, failure and transition.
CASES = (
    *("resend by Remove", "resend by Finish", "resend by Tick", "loss by Remove"),
    *("resend in a transaction", "aborted resend", "resend to an open session"),
    *("resend beside a result", "resend in a full state", "erased start"),
    *("all messages deleted", "messages from before the inbox", "message to a run"),
    *("kept place", "too many returns"),
    *("resend by a run", "removed run", "holder without messages", "resend goes first"),
    *("eviction", "headroom", "transaction in a full state", "won tie"),
    *("overflow", "end of an overflow", "short history"),
    *("hand-back", "return after a hand-back"),
    *("parked message", "parked and resent", "end of a run without numbers", "skipped message"),
    *("evicted message", "expired message", "erased message"),
    *("discarded by a cancel", "start of a cancelled key", "freed key"),
    *("cancel wakes a run", "cancel overrides a delay"),
    *("loss by a cancel", "repeated start", "start left out"),
    *("bundle", "second bundle", "parked bundle", "erased bundle", "unfinished erasure"),
    *("overloaded transaction", "transaction goes on", "too many passes"),
    *("unfinished release", "unfinished expiry"),
    *("late pace", "pace of another rate", "theme kept by a pace"),
    *("reindexed at once", "reindexed by Ticks", "unfinished reindexing", "reindexing again"),
    *("return while reindexing", "rollback while reindexing"),
)

ModelEvent = tuple[EventKind, int, int, bytes | None, int]
Move = tuple[Phase, Act, Phase]


class Fail(Exception):
    """Raised to refuse an operation."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure)
        self.failure = failure


@dataclass(frozen=True)
class Raw:
    """Invalid bytes that replace an operation, and the failure that they must cause."""

    encoded: bytes
    failure: Failure


Asked = Operation | Raw


@dataclass
class ModelLink:
    generation: int
    is_own: bool
    follows: bool
    on_end: bool = False
    on_value: bool = False


@dataclass
class ModelSession:
    session_id: int
    theme: int
    key: bytes | None
    chunks: list[bytes]
    priority: int
    now_ms: int
    # Never READY, because `Model.phase` derives READY from STORED and the horizon.
    phase: Phase = Phase.STORED
    epoch: int = 0
    revision: int = 1
    attempts: int = 0
    created_ms: int = field(init=False)
    updated_ms: int = field(init=False)
    touched_ms: int = field(init=False)
    due_ms: int = field(init=False)
    history: list[HistoryEntry] = field(default_factory=list)
    consumer: bytes | None = None
    trace: bytes = b""
    lease_ms: int = 0
    progress_ms: int = 0
    messages: dict[int, tuple[str, bytes, int]] = field(default_factory=dict)  # name, data, time
    group: str = ""
    notices: set[int] = field(default_factory=set)  # numbers of messages, also of dropped ones
    values: dict[str, tuple[int, bytes]] = field(default_factory=dict)  # time and data
    links: dict[int, ModelLink] = field(default_factory=dict)  # by parent
    generation: int | None = None  # of its own links that count
    next_message: int = 0
    first_unseen: int | None = None  # None: it has no inbox
    timeout_at_ms: int = 0  # the end of its last wait for a message
    starts: list[tuple[int, int, bytes]] = field(default_factory=list)  # first and last number
    lost_key: bytes | None = None  # of a result whose key a `start` has taken
    is_message: bool = False  # it stands for a parked message

    def __post_init__(self) -> None:
        self.created_ms = self.updated_ms = self.touched_ms = self.due_ms = self.now_ms

    @property
    def data_bytes(self) -> int:
        return self.limited_bytes + NOTICE_BYTES * len(self.notices & self.messages.keys())

    @property
    def limited_bytes(self) -> int:
        return sum(len(chunk) for chunk in self.chunks) + self.attached_bytes

    @property
    def ordinary(self) -> list[tuple[Any, ...]]:
        """The messages that are no notices."""
        return [one for number, one in self.messages.items() if number not in self.notices]

    @property
    def attached_bytes(self) -> int:
        """The size of the ordinary messages and the values."""
        sizes = [MESSAGE_OVERHEAD_BYTES + len(name) + len(data) for name, data, *_ in self.ordinary]
        for name, (_, data) in self.values.items():
            sizes.append(VALUE_OVERHEAD_BYTES + len(name) + len(data))
        return sum(sizes)

    @property
    def cancels(self) -> list[int]:
        return [number for number, (name, *_) in self.messages.items() if name == CANCEL]

    def start_of(self, number: int) -> bytes | None:
        return next((data for first, last, data in self.starts if first <= number <= last), None)

    @property
    def starts_bytes(self) -> int:
        return sum(300 + len(data) for *_, data in self.starts)

    def delete_messages(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self.messages.pop(number, None)
        self.starts = [
            (first, last, data)
            for first, last, data in self.starts
            if self.messages.keys() & range(first, last + 1)
        ]

    def numbers_from(self, first: int) -> list[int]:
        """The numbers of the ordinary messages from this one on."""
        return sorted(number for number in self.messages.keys() - self.notices if number >= first)

    @property
    def size_bytes(self) -> int:
        overhead_bytes = SESSION_OVERHEAD_BYTES + CHUNK_OVERHEAD_BYTES * len(self.chunks)
        history_bytes = sum(HISTORY_OVERHEAD_BYTES + len(one.reason) for one in self.history)
        named_bytes = len(self.key or b"") + len(self.trace)
        if self.group:
            named_bytes += GROUP_OVERHEAD_BYTES + len(self.group)
        return overhead_bytes + history_bytes + self.data_bytes + named_bytes


@dataclass(frozen=True)
class ModelPace:
    paid_us: int  # when a group has paid for its starts
    per_minute: int  # it counts only while its theme has this rate
    until_ms: int  # the group waits for a Tick at this time; 0: it does not wait

    @property
    def wake_ms(self) -> int:
        return self.until_ms or ceil(self.paid_us / 1000)


@dataclass
class ModelTheme:
    policy: Policy = field(default_factory=Policy)
    paused: bool = False
    overflows: bool = False
    served: int = 0
    # All starts since the theme got a pace: time and cost in µs. A refund has no time.
    starts: list[tuple[int | None, int]] = field(default_factory=list)
    defaults: dict[str, int] = field(default_factory=dict)
    manual: set[str] = field(default_factory=set)  # only while there are defaults
    turns: dict[str, tuple[int, int]] = field(default_factory=dict)  # time and number, by group
    paces: dict[str, ModelPace] = field(default_factory=dict)  # by group
    steps_left: int | None = None  # of a reindexing; 0: no Tick has counted them yet
    fills_line: bool = False  # whether that reindexing has begun with `in_order`

    def pace(self, group: str) -> ModelPace | None:
        pace = self.paces.get(group)
        rate = self.policy.max_starts_per_minute_per_group
        return pace if pace and pace.per_minute == rate else None


@dataclass
class ModelResend:
    """The unreceived messages of an ended session."""

    messages: list[ParkedMessage]
    may_send: bool = True
    priority: int = PRIORITY_DEFAULT

    @property
    def target(self) -> tuple[int, bytes | None]:
        return self.messages[0].theme_id, self.messages[0].key


@dataclass
class ModelState:
    """The part of the state that a transaction can change."""

    sessions: dict[int, ModelSession] = field(default_factory=dict)
    themes: dict[int, ModelTheme] = field(default_factory=dict)
    consumers: dict[bytes, int] = field(default_factory=dict)  # time of the last request
    functions: dict[int, Any] = field(default_factory=dict)  # see `model_declaring`
    # By session and whether only the details go: the log index, and the time of expiry
    deletions: dict[tuple[int, bool], tuple[int, int]] = field(default_factory=dict)
    # The encoded messages that Ticks will park, by session and position
    bundles: dict[tuple[int, int], list[bytes]] = field(default_factory=dict)
    last_session_id: int = 0
    key_epoch: int = 0  # highest epoch of all removed sessions with a key
    turn: int = 0
    # Set for each batch:
    handed_out: int = 0
    # Ended sessions as they were. Their messages and groups count as work until the batch ends.
    ended: dict[int, ModelSession] = field(default_factory=dict)
    events: list[ModelEvent] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)
    seen: list[tuple[int, int]] = field(default_factory=list)  # of each Await
    handled: list[tuple[int, int]] = field(default_factory=list)  # of each Store in a Handled
    losses: list[tuple[int, int, int]] = field(default_factory=list)  # session, theme, messages
    removed_runs: list[tuple[Any, ...]] = field(default_factory=list)
    parkings: list[tuple[int, int, int]] = field(default_factory=list)  # like `losses`
    discarded: list[tuple[int, bool]] = field(default_factory=list)  # id, whether it was evicted
    resends: list[ModelResend] = field(default_factory=list)  # until the operation has ended


@dataclass
class ModelReceipt:
    operation: Any
    expires_ms: int
    result: Result
    unused_id: int  # the first use of this session deletes the receipt


@dataclass
class ModelWindow:
    incarnation: int
    floor: int = -1
    results: dict[int, tuple[Result, ...]] = field(default_factory=dict)
    failures: dict[int, Failure] = field(default_factory=dict)


@dataclass(frozen=True)
class Expected:
    """The expected outcome of a batch."""

    results: tuple[Result, ...]
    failure: Failure | None = None
    duplicate: bool = False
    events: tuple[ModelEvent, ...] = ()
    moves: tuple[Move, ...] = ()
    losses: tuple[tuple[int, int, int], ...] = ()
    removed_runs: tuple[tuple[Any, ...], ...] = ()
    evicted: tuple[tuple[int, int], ...] = ()
    parkings: tuple[tuple[int, int, int], ...] = ()
    discarded: tuple[tuple[int, bool], ...] = ()


class Model:
    """The reference state machine."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.state = ModelState()
        self.now_ms = 0
        self.term = 0
        self.horizon = (0, LAST_ID)  # Ticks have processed all sessions up to this (due_ms, id)
        self.windows: dict[str, ModelWindow] = {}
        self.receipts: dict[bytes, ModelReceipt] = {}
        self.names: dict[int, str] = {}
        # Themes that existed before they got a name, and may already have the default policy of
        # named themes. The machine checks at the next event of a theme whether to drop it.
        self.overlooked: set[int] = set()
        self.with_messages = True
        self.is_erasing = False
        # In a holder's transaction: the shares of the state that it has exceeded
        self.excesses: list[tuple[int, Failure]] | None = None
        self.handled: int | None = None
        self.received: tuple[int, ...] | None = None
        self.cases: Counter[str] = Counter()  # see `CASES`
        self.txn: tuple[Operation, ...] = ()  # the operations of the last transaction
        self.is_of_run = False  # whether the last transaction came from an open run
        self.created_in_txn: set[int] = set()
        self.is_in_txn = False
        self.signed_by = ""
        # Set for each batch:
        self.proposer = ""
        self.batch_term = 0
        self.index = 0
        # The work of the batch, which no rollback undoes:
        self.page_used = 0  # messages that it has parked or erased, and steps of reindexings
        self.passed = 0  # messages of large inboxes
        self.passed_before_txn = 0

    # Reading

    @property
    def page_left(self) -> int:
        return max(self.limits.tick_page - self.page_used, 0)

    @property
    def is_overloaded(self) -> bool:
        return self.passed >= self.limits.tick_page * SMALL_INBOX

    def phase(self, session: ModelSession) -> Phase:
        if session.phase in (Phase.STORED, Phase.WAITING) and self.is_within_horizon(session):
            return Phase.READY
        return session.phase

    def is_within_horizon(self, session: ModelSession) -> bool:
        return (session.due_ms, session.session_id) <= self.horizon

    def deadline_ms(self, session: ModelSession) -> int:
        seen_ms = session.touched_ms
        if session.consumer is not None:
            seen_ms = max(seen_ms, self.state.consumers[session.consumer])
        deadline_ms = seen_ms + session.lease_ms
        if session.progress_ms:
            deadline_ms = min(deadline_ms, session.touched_ms + session.progress_ms)
        return deadline_ms

    def of_theme(self, theme_id: int, *phases: Phase) -> list[ModelSession]:
        return [
            one
            for one in self.state.sessions.values()
            if one.theme == theme_id and (not phases or self.phase(one) in phases)
        ]

    def ready_ids(self, theme_id: int) -> list[int]:
        ready = self.of_theme(theme_id, Phase.READY)
        ready.sort(key=lambda one: (one.priority, one.due_ms, one.session_id))
        return [one.session_id for one in ready]

    def limit_reached(self, theme_id: int, group: str) -> LimitExceeded | None:
        """The limit that prevents one more active session in this group, if any."""
        policy = self.state.themes[theme_id].policy
        active = self.of_theme(theme_id, Phase.ACTIVE)
        if policy.max_active and len(active) >= policy.max_active:
            return LimitExceeded("max_active", len(active) + 1, policy.max_active)
        count = len([one for one in active if one.group == group])
        if group and policy.max_active_per_group and count >= policy.max_active_per_group:
            bound = policy.max_active_per_group
            return LimitExceeded("max_active_per_group", count + 1, bound)
        return None

    def next_id(self, theme_id: int) -> int | None:
        """The session that the next `Acquire` gets."""
        theme = self.state.themes.get(theme_id)
        if theme is None or theme.paused or theme.overflows or theme.steps_left is not None:
            return None
        if self.next_start_ms(theme) > self.now_ms:
            return None
        paused = {*self.paused_groups(theme_id), *self.throttled_groups(theme)}
        first: dict[str, ModelSession] = {}  # of each group that may be served, in their order
        for one in self.ready_ids(theme_id):
            group = self.state.sessions[one].group
            if group and theme.policy.in_order and not self.has_turn(self.state.sessions[one]):
                continue
            if group not in paused and self.limit_reached(theme_id, group) is None:
                first.setdefault(group, self.state.sessions[one])
        found = list(first.values())
        if theme.policy.take_turns and found and found[0].group:

            def rank(one: ModelSession) -> tuple[int, ...]:
                at_ms, number = theme.turns.get(one.group, (0, 0))
                return one.priority, max(one.due_ms, at_ms), number, one.session_id

            found = sorted([one for one in found if one.group], key=rank)
        return found[0].session_id if found else None

    def kept_due_ms(self, session: ModelSession) -> int:
        """The due time with which an interrupted session gets its place back."""
        if self.state.themes[session.theme].steps_left is not None:
            self.cases["return while reindexing"] += 1
            return min(session.due_ms, self.now_ms)

        offered = self.offered(session)
        oldest_ms = min((other.due_ms for other in offered), default=self.now_ms)
        due_ms = min(max(session.due_ms, oldest_ms), self.now_ms)
        peers = [other for other in offered if other.priority == session.priority]
        if not peers:
            return due_ms

        head = min(peers, key=lambda other: (other.due_ms, other.session_id))
        ends = [entry for entry in self._lasting(head)[-1:] if entry.cause not in PAUSES]
        if any(head.due_ms <= entry.last_ms for entry in ends):
            return head.due_ms if head.due_ms - 1 <= due_ms <= head.due_ms + 1 else due_ms
        is_tie = 0 < due_ms == head.due_ms
        self.cases["won tie"] += is_tie
        return due_ms - is_tie

    def _is_hand_back(self, cause: int, reason: str) -> bool:
        return cause == Cause.SHUTDOWN and reason.startswith(UNSTARTED)

    def _is_handed_back(self, session: ModelSession) -> bool:
        return any(self._is_hand_back(*entry[:2]) for entry in session.history[-1:])

    def _lasting(self, session: ModelSession) -> list[HistoryEntry]:
        return session.history[: len(session.history) - self._is_handed_back(session)]

    def offered(self, absent: ModelSession) -> list[ModelSession]:
        """The other sessions that a theme offers."""
        policy = self.state.themes[absent.theme].policy
        others = [other for other in self.of_theme(absent.theme) if other is not absent]
        ready = [self.state.sessions[session_id] for session_id in self.ready_ids(absent.theme)]
        offered = [session for session in ready if not session.group]

        throttled = self.throttled_groups(self.state.themes[absent.theme])
        held_back = {*self.paused_groups(absent.theme), *throttled}
        for group in {session.group for session in ready} - {"", *held_back}:
            members = [other for other in others if other.group == group]
            active = [member.phase for member in members].count(Phase.ACTIVE)
            queue = [session for session in ready if session.group == group]
            if policy.in_order:
                line = [member.session_id for member in members if member.phase is not Phase.DONE]
                queue = [first for first in queue if first.session_id == min(line) and not active]
            if not 0 < policy.max_active_per_group <= active:
                offered += queue[:1]
        return offered

    def is_declared_run(self, session: ModelSession) -> bool:
        call = b"".join(session.chunks[:1])
        return session.theme in self.state.functions and b'"function"' in call

    def is_run(self, session: ModelSession) -> bool:
        """The model knows only calls without arguments."""
        call = f'{{"function":"{self.names.get(session.theme)}"}}'.encode()
        return self.is_declared_run(session) or session.chunks[:1] == [call]

    def paused_groups(self, theme_id: int) -> set[str]:
        return {
            one.group
            for one in self.of_theme(theme_id)
            if one.group
            and self.phase(one) is Phase.STORED
            and any(entry.cause in GROUP_PAUSES for entry in one.history[-1:])
        }

    def busy_groups(self, theme_id: int) -> set[str]:
        busy = {one.group for one in self.of_theme(theme_id, Phase.READY, Phase.ACTIVE)}
        return busy - {""} | self.paused_groups(theme_id)

    def parked_expiries(self) -> list[tuple[int, int, int, int]]:
        """When parked sessions expire, with their theme, time of parking and id."""
        return sorted(
            (one.due_ms + theme.policy.keep_parked_ms, theme_id, one.due_ms, one.session_id)
            for theme_id, theme in self.state.themes.items()
            for one in self.of_theme(theme_id, Phase.PARKED)
            if theme.policy.keep_parked_ms and one.key != SCHEDULE_KEY
        )

    def has_turn(self, session: ModelSession) -> bool:
        """Whether no session of its group is active, or is earlier and unfinished."""
        return not any(
            one.phase is Phase.ACTIVE
            or (one.session_id < session.session_id and one.phase is not Phase.DONE)
            for one in self.of_theme(session.theme)
            if one.group == session.group
        )

    def parents(self, child: ModelSession) -> list[ModelSession]:
        """The sessions whose links to a child count."""
        found = [self.state.sessions.get(one) for one in sorted(child.links)]
        return [
            one for one in found if one and one.generation == child.links[one.session_id].generation
        ]

    def ended_links(self) -> list[tuple[int, int, int]]:
        """The links that do not count: parent, generation and child."""
        return sorted(
            (parent_id, link.generation, child.session_id)
            for child in self.state.sessions.values()
            for parent_id, link in child.links.items()
            if parent_id not in [one.session_id for one in self.parents(child)]
        )

    def next_start_ms(self, theme: ModelTheme) -> int:
        """The time at which the theme's pace allows the next start.

        Each earlier start sets an earliest time for the next one. The latest of these times counts.
        """
        per_minute = theme.policy.max_starts_per_minute
        costs_us = [cost_us for _, cost_us in theme.starts]
        since = [
            start_ms * 1000 + sum(costs_us[position:]) - self.burst_us(per_minute)
            for position, (start_ms, _) in enumerate(theme.starts)
            if start_ms is not None
        ]
        return ceil(max(since, default=0) / 1000)

    def burst_us(self, per_minute: int) -> int:
        ahead_us = max(250_000 - interval_us(per_minute), 0)
        return min(ahead_us, 100_000)

    def throttled_groups(self, theme: ModelTheme) -> set[str]:
        """The groups that have got too far ahead of their pace, and that no Tick has woken."""
        return {name for name, pace in theme.paces.items() if theme.pace(name) and pace.until_ms}

    def can_serve(self, theme_id: int) -> bool:
        return self.next_id(theme_id) is not None

    def servable(self) -> set[int]:
        return {theme_id for theme_id in self.state.themes if self.can_serve(theme_id)}

    def stale(self) -> dict[int, int]:
        """The deadlines of all sessions whose lease has ended, by id."""
        deadlines = {
            one.session_id: self.deadline_ms(one)
            for one in self.state.sessions.values()
            if one.phase is Phase.ACTIVE
        }
        return {one: deadline for one, deadline in deadlines.items() if deadline <= self.now_ms}

    def counted(self, one: ModelSession) -> int:
        """What a session adds to the size of the state."""
        is_small_result = one.phase is Phase.DONE and len(b"".join(one.chunks)) <= 3000
        if not is_small_result:
            return one.size_bytes
        size_bytes = 100 + one.data_bytes + len(one.trace)
        size_bytes += sum(10 + len(entry.reason) for entry in one.history)
        size_bytes += 12 + len(one.key) if one.key else 0
        return size_bytes + (80 + len(one.group) if one.group else 0)

    def _check_share(self, added_bytes: int, percent: int = 100, *, is_held: bool = False) -> None:
        share = percent if self.state.functions else 100
        size_bytes, bound = self.size_bytes + added_bytes, self.limits.state_bytes * share // 100
        if added_bytes <= 0 or size_bytes <= bound:
            return
        if self.excesses is not None:
            self.excesses.append((percent, LimitExceeded("state_bytes", size_bytes, bound)))
        elif is_held and size_bytes <= self._headroom(adds_work=False):
            self.cases["headroom"] += 1
        else:
            _raise_exceeded("state_bytes", size_bytes, bound)

    def _headroom(self, *, adds_work: bool) -> int:
        has_overflow = any(theme.overflows for theme in self.state.themes.values())
        return self._holders_bound((105 if adds_work else 110) + 40 * has_overflow)

    def _holders_bound(self, percent: int = 110) -> int:
        growth_bytes = min(1024 * self.open_count, self.limits.state_bytes * 60 // 100)
        exempt_bytes = self.receipts_bytes + self.histories_bytes
        return self.limits.state_bytes * percent // 100 + growth_bytes + exempt_bytes

    @property
    def open_count(self) -> int:
        return sum(session.phase is not Phase.DONE for session in self.state.sessions.values())

    @property
    def histories_bytes(self) -> int:
        return sum(
            HISTORY_OVERHEAD_BYTES + len(entry.reason)
            for session in self.state.sessions.values()
            for entry in session.history
            if session.phase is not Phase.DONE
        )

    def _check_own_bytes(self, session: ModelSession) -> None:
        """Check `session_bytes` for the copy of a session that has new chunks or values."""
        session = copy.copy(session)
        session.messages = {}
        _check_limit("session_bytes", self._limited_bytes(session), self.limits.session_bytes)

    def _limited_bytes(self, session: ModelSession) -> int:
        session = copy.copy(session)
        session.values = {name: one for name, one in session.values.items() if name != ERROR}
        return session.limited_bytes

    def evictable(self) -> list[ModelSession]:
        return [one for one in self.state.sessions.values() if one.lost_key and not one.links]

    @property
    def evictable_bytes(self) -> int:
        return sum(self.counted(one) + 400 + len(one.lost_key or b"") for one in self.evictable())

    @property
    def size_bytes(self) -> int:
        sessions_bytes = sum(map(self.counted, self.state.sessions.values()))
        for one in self.state.sessions.values():
            sessions_bytes += LINK_BYTES * len(one.links) + PARENT_BYTES * bool(one.generation)
            sessions_bytes += one.starts_bytes + (400 + len(one.lost_key) if one.lost_key else 0)
            if one.first_unseen is not None:
                sessions_bytes += INBOX_BYTES
        paces_bytes = 400 * sum(len(theme.paces) for theme in self.state.themes.values())
        bundles = map(parked_messages.bundle, self.state.bundles.values())
        others_bytes = self.receipts_bytes + paces_bytes + sum(300 + len(one) for one in bundles)
        return sessions_bytes + others_bytes - self.evictable_bytes

    @property
    def receipts_bytes(self) -> int:
        return sum(
            RECEIPT_OVERHEAD_BYTES * _weight((one.result,)) + len(key)
            for key, one in self.receipts.items()
        )

    @property
    def next_due_ms(self) -> int | None:
        sleeping = [one.due_ms for one in self.state.sessions.values() if self.phase(one) in ASLEEP]
        return min(set(sleeping) - {HELD_MS}, default=None)

    def find(self, target: Target) -> ModelSession | None:
        if isinstance(target, int):
            return self.state.sessions.get(target)
        for one in self.state.sessions.values():
            if (one.theme, one.key) == target:
                return one
        return None

    # Batches

    def apply(
        self,
        index: int,
        *,
        proposer: str,
        incarnation: int,
        sequence: int,
        term: int,
        operations: Sequence[Asked],
        size_bytes: int,
    ) -> Expected:
        if not proposer:
            return Expected((), MALFORMED)
        if len(proposer) > PROPOSER_CHARS_MAX:
            too_long = LimitExceeded("proposer_chars", len(proposer), PROPOSER_CHARS_MAX)
            return Expected((), too_long)
        window = self.windows.get(proposer)
        if window is not None and incarnation < window.incarnation:
            return Expected((), IncarnationSuperseded(incarnation, window.incarnation))
        if window is not None and incarnation == window.incarnation:
            if sequence in window.results:
                failure = window.failures.get(sequence)
                return Expected(window.results[sequence], failure, duplicate=True)
            if sequence <= window.floor:
                return Expected((), SequenceExpired(sequence, window.floor))
        if window is None and len(self.windows) >= self.limits.proposers:
            bound = self.limits.proposers
            return Expected((), LimitExceeded("proposers", len(self.windows) + 1, bound))
        if window is None or incarnation > window.incarnation:
            window = self.windows[proposer] = ModelWindow(incarnation)
        try:
            _check_limit("batch_bytes", size_bytes, self.limits.batch_bytes)
            _check_limit("batch_operations", len(operations), self.limits.batch_operations)
        except Fail as fail:
            window.failures[sequence] = fail.failure
            self._record_results(window, sequence, ())
            return Expected((), fail.failure)
        self.proposer = proposer
        self.index = index
        self.batch_term = term
        self.page_used = self.passed = 0
        self.state.handed_out = 0
        self.state.ended = {}
        self.state.events = []
        self.state.moves = []
        self.state.losses = []
        self.state.parkings = []
        self.state.discarded = []
        self.state.removed_runs = []
        before_bytes = self.size_bytes + self.evictable_bytes
        results = self._answers(sequence, window, operations)
        evicted = self._evict(before_bytes)
        with_results = {
            one.theme for one in self.state.sessions.values() if one.phase is Phase.DONE
        }
        for theme_id, theme in self.state.themes.items():
            fits = self.size_bytes <= self._holders_bound() if theme.overflows else False
            if fits or (theme.overflows and theme_id not in with_results):
                self.cases["end of an overflow"] += 1
                theme.overflows = False
        self._drop_seen_notices()
        self._drop_handled()
        self._drop_unused()
        self._record_results(window, sequence, results)
        return Expected(
            results,
            events=tuple(self.state.events),
            moves=tuple(self.state.moves),
            losses=tuple(self.state.losses),
            removed_runs=tuple(self.state.removed_runs),
            evicted=evicted,
            parkings=tuple(self.state.parkings),
            discarded=tuple(self.state.discarded),
        )

    def _evict(self, before_bytes: int) -> tuple[tuple[int, int], ...]:
        evicted: list[tuple[int, int]] = []
        for result in self.evictable():
            allowed_bytes = before_bytes if len(evicted) >= self.limits.tick_page else 0
            if self.size_bytes + self.evictable_bytes > max(self.limits.state_bytes, allowed_bytes):
                self._report_discarded(result, is_evicted=True)
                self._remove(result, Act.REMOVE)
                evicted.append((result.session_id, result.theme))
        self.cases["eviction"] += len(evicted)
        return tuple(evicted)

    def _report_discarded(self, result: ModelSession, *, is_evicted: bool) -> None:
        if result.is_message:
            self.state.discarded.append((result.session_id, is_evicted))
            self.cases["evicted message" if is_evicted else "expired message"] += 1

    def _answers(
        self, sequence: int, window: ModelWindow, operations: Sequence[Asked]
    ) -> tuple[Result, ...]:
        behind = {}
        if operations and isinstance(operations[0], Behind):
            behind = {position: before for position, *before in operations[0].places}
        results: list[Result] = []
        for position, operation in enumerate(operations):
            if position in behind:
                batch, before = behind[position]
                known = results if batch == sequence else window.results.get(batch, ())
                if not 0 <= before < len(known) or isinstance(known[before], Failure):
                    results.append(Skipped())
                    continue
            is_head = position == 0 and isinstance(operation, Behind)
            results.append(None if is_head else self._answer(operation))
        return tuple(results)

    def do_Behind(self, _operation: Behind) -> Result:  # noqa: N802
        raise Fail(MALFORMED)  # only valid as the first operation

    def _record_results(
        self, window: ModelWindow, sequence: int, results: tuple[Result, ...]
    ) -> None:
        window.results[sequence] = results
        while len(window.results) > self.limits.window_batches or (
            len(window.results) > 1
            and sum(map(_weight, window.results.values())) > self.limits.window_results
        ):
            window.floor = min(window.results)
            del window.results[window.floor]

    def _drop_seen_notices(self) -> None:
        while self.state.seen:
            session_id, seen = self.state.seen.pop()
            session = self.state.sessions.get(session_id)
            for number in () if session is None else session.notices:
                if session and number < min(seen, max(session.messages, default=0)):
                    session.delete_messages([number])

    def _drop_handled(self) -> None:
        while self.state.handled:
            session_id, handled = self.state.handled.pop()
            if session := self.find(session_id):
                session.delete_messages(range(handled))
                self.cases["all messages deleted"] += not session.messages

    def _drop_unused(self) -> None:
        """At the end of a batch, drop empty default themes, and consumers without sessions."""
        state = self.state
        self.overlooked -= {theme_id for _, _, theme_id, _, _ in state.events}
        for theme_id, theme in list(state.themes.items()):
            busy = self.busy_groups(theme_id)
            theme.turns = {name: one for name, one in theme.turns.items() if name in busy}
            is_default = theme.policy == self.first_policy(theme_id) and not theme.paused
            is_default = is_default and not theme.defaults
            if is_default and not self.of_theme(theme_id) and theme_id not in self.overlooked:
                self.cases["theme kept by a pace"] += bool(theme.paces)
                if not theme.paces and theme.steps_left is None:
                    del state.themes[theme_id]
        holders = {one.consumer for one in state.sessions.values()}
        for consumer in list(state.consumers):
            if consumer not in holders:
                del state.consumers[consumer]

    def _answer(self, operation: Asked) -> Result:
        try:
            if isinstance(operation, Raw):
                return operation.failure
            result = self._do(operation)
        except Fail as fail:
            return fail.failure
        self._drop_handled()
        self._resend()
        return result

    def _has_epoch(self, operation: Operation) -> bool:
        is_held = isinstance(operation, Received | Saving | ParkMessage | Handled | Link)
        return is_held or getattr(operation, "epoch", None) is not None

    def _do(self, operation: Operation) -> Result:
        handler: Callable[[Any], Result] = getattr(self, "do_" + type(operation).__name__)
        return handler(operation)

    def _do_inside(self, operation: Operation, allowed: tuple[type[Operation], ...]) -> Result:
        if not isinstance(operation, allowed):
            raise Fail(MALFORMED)
        return self._do(operation)

    def do_Txn(self, operation: Txn) -> Result:  # noqa: N802 - named after the operation
        _check_limit("txn_operations", len(operation.operations), self.limits.txn_operations)
        before = copy.deepcopy(self.state)
        results: list[Result] = []
        self.is_in_txn = True
        self.is_of_run = any(
            isinstance(one, Link | Handled | Received)
            or (isinstance(one, Park | Remove | Replace) and one.epoch is not None)
            for one in operation.operations
        )
        self.txn = operation.operations
        self.passed_before_txn = self.passed
        before_bytes, fitting = self.size_bytes, 0
        if any(map(self._has_epoch, operation.operations)):
            self.excesses = []
        try:
            for one in operation.operations:
                results.append(self._do_inside(one, IN_TXN))
                fitting += not self.excesses
            if self.excesses:
                results, all_results = results[:fitting], results
                self._check_net_growth(before_bytes, self.excesses)
                results = all_results
        except Fail as fail:
            self.cases["aborted resend"] += len(self.state.resends)
            self.cases["rollback while reindexing"] += any(
                self.state.themes[theme_id].steps_left for _, _, theme_id, *_ in self.state.events
            )
            self.state = before
            if isinstance(fail.failure, Overloaded):
                self.cases["overloaded transaction"] += 1
                raise
            raise Fail(TxnAborted(len(results), fail.failure)) from fail
        finally:
            self.is_in_txn = False
            self.excesses = None
            self.created_in_txn = set()
        self.cases["resend in a transaction"] += len(self.state.resends)
        return Done(tuple(results))

    def _check_net_growth(self, before_bytes: int, excesses: list[tuple[int, Failure]]) -> None:
        size_bytes = self.size_bytes
        for session in self.state.sessions.values():
            rest = copy.deepcopy(session)
            rest.delete_messages(range(self._handled_so_far(session)))
            size_bytes -= session.size_bytes - rest.size_bytes

        adds_work = any(percent < 100 for percent, _ in excesses)
        if size_bytes > max(before_bytes, self._headroom(adds_work=adds_work)):
            raise Fail(excesses[0][1])
        self.cases["transaction in a full state"] += 1

    def _handled_so_far(self, session: ModelSession) -> int:
        return dict(sorted(self.state.handled)).get(session.session_id, 0)

    def do_WithoutMessages(self, operation: WithoutMessages) -> Result:  # noqa: N802
        self.with_messages = False
        try:
            return self._do_inside(operation.operation, (Acquire, AcquireSession))
        finally:
            self.with_messages = True

    def do_Received(self, operation: Received) -> Result:  # noqa: N802
        self.received = operation.numbers
        self.handled = max((-1, *operation.numbers)) + 1
        try:
            return self._do_inside(operation.operation, (Remove, Finish, Abandon))
        finally:
            self.received = self.handled = None

    def do_Handled(self, operation: Handled) -> Result:  # noqa: N802
        if isinstance(operation.operation, Store):
            return self._store_handled(operation.operation, operation.handled)
        self.handled = operation.handled
        try:
            return self._do_inside(operation.operation, (Remove, Finish))
        finally:
            self.handled = None

    def do_Signed(self, operation: Signed) -> Result:  # noqa: N802
        self.signed_by = operation.by
        try:
            return self._do_inside(operation.operation, (*IN_IDEMPOTENT, ParkMessage, Idempotent))
        finally:
            self.signed_by = ""

    def do_Idempotent(self, operation: Idempotent) -> Result:  # noqa: N802
        limits = self.limits
        key, after_ms = operation.key, operation.expires_after_ms
        if operation.until_used not in (0, 1):
            raise Fail(MALFORMED)
        inner = plain(_without_consumer_and_trace(operation.operation))
        receipt = self.receipts.get(key)
        if receipt is not None and receipt.expires_ms > self.now_ms:
            if receipt.operation != inner:
                raise Fail(IdempotencyMismatch())
            if not operation.until_used:
                receipt.unused_id = 0
            return receipt.result
        if not 0 < len(key) <= limits.receipt_bytes:
            _raise_exceeded("receipt_bytes", len(key), limits.receipt_bytes)
        if not 0 < after_ms <= limits.receipt_expires_after_ms:
            _raise_exceeded("receipt_expires_after_ms", after_ms, limits.receipt_expires_after_ms)
        is_full = receipt is None and len(self.receipts) >= limits.receipts
        ends = isinstance(
            operation.operation, Remove | Store | Park | Finish | Await | Handled | Received
        )
        ends = ends or isinstance(operation.operation, Leave | ForgetFunction | Abandon | Cancel)
        ends = ends or isinstance(operation.operation, Saving | ParkMessage)
        if not ends:
            if is_full:
                _raise_exceeded("receipts", len(self.receipts) + 1, limits.receipts)
            asked = operation.operation
            held = [
                *filter(self._has_epoch, asked.operations if isinstance(asked, Txn) else [asked])
            ]
            if not any(one.ends for one in held):
                is_held = bool(held) or isinstance(asked, AcquireSession | Unpark | Resume)
                self._check_share(RECEIPT_OVERHEAD_BYTES + len(key), is_held=is_held)
        result = self._do_inside(operation.operation, (*IN_IDEMPOTENT, ParkMessage))
        if is_full:
            # There is no room for a receipt.
            # Only operations that end a session get here. They are executed without a receipt.
            return result
        began = operation.until_used and isinstance(result, Created) and result.epoch
        unused_id = result.session_id if began and isinstance(result, Created) else 0
        self.receipts[key] = ModelReceipt(inner, self.now_ms + after_ms, result, unused_id)
        return result

    def _forget_key_if_used(self, session: ModelSession, epoch: int | None) -> None:
        """Forget the idempotency key of a `New` once the first holder uses the new session."""
        if self.is_in_txn:
            return
        for key, receipt in list(self.receipts.items()):
            began = isinstance(receipt.result, Created) and receipt.result.epoch == epoch
            if receipt.unused_id == session.session_id and began:
                del self.receipts[key]

    # Sessions

    def do_New(self, operation: New) -> Result:  # noqa: N802
        return self._new(operation)

    def _new(self, operation: New, *, is_for_message: bool = False) -> Created:
        limits, state, data = self.limits, self.state, operation.data
        if not 0 <= operation.priority <= PRIORITY_MAX:
            raise Fail(MALFORMED)
        if operation.on_conflict not in list(OnConflict):
            raise Fail(MALFORMED)
        if operation.key is not None and not 0 < len(operation.key) <= limits.key_bytes:
            _raise_exceeded("key_bytes", len(operation.key), limits.key_bytes)
        _check_limit("trace_bytes", len(operation.trace), TRACE_BYTES_MAX)
        _check_limit("group_chars", len(operation.group), NAME_CHARS_MAX)
        self._check_theme(operation.theme)
        if operation.key is not None:
            holder = self.find((operation.theme, operation.key))
            if holder is not None and (
                holder.phase is not Phase.DONE or operation.on_conflict != OnConflict.BRING_FORWARD
            ):
                return self._new_with_held_key(operation, holder)
        else:
            holder = None
        theme = state.themes.get(operation.theme, ModelTheme())
        _check_limit("chunk_bytes", len(data), limits.chunk_bytes)
        _check_limit("session_bytes", len(data), limits.session_bytes)
        session = ModelSession(
            state.last_session_id + 1,
            operation.theme,
            operation.key,
            [data] if data else [],
            operation.priority,
            self.now_ms,
            trace=operation.trace,
            group=operation.group,
        )
        follows_up = operation.repeat_after_ms is None or (self.is_in_txn and self.is_of_run)
        self._check_share(session.size_bytes, 95 if follows_up else 90)
        if theme.policy.max_sessions:
            done = len(self.of_theme(operation.theme, Phase.DONE))
            population = len(self.of_theme(operation.theme)) - done
            _check_limit("max_sessions", population + 1, theme.policy.max_sessions)
        repeat_after_ms = operation.repeat_after_ms
        if repeat_after_ms is not None:
            self._check_repeat(repeat_after_ms)
            session.due_ms = self.now_ms + repeat_after_ms
        else:
            self._check_room(operation.theme, operation.group)
            session.consumer = self._record_consumer(operation.consumer)
        if holder is not None and is_for_message:
            holder.lost_key = holder.key
        if holder is not None and (is_for_message or self.parents(holder)):
            self._free_key(holder)
            self._move(Phase.DONE, Act.NEW, holder)
        elif holder is not None:
            self._remove(holder, Act.NEW)
        if self.is_in_txn:
            self.created_in_txn.add(session.session_id)
        if operation.key is not None:
            session.epoch = state.key_epoch
        if repeat_after_ms is None:
            session.phase = Phase.ACTIVE
            session.epoch += 1
            session.attempts = 1
            session.lease_ms = theme.policy.lease_ms
            session.progress_ms = theme.policy.progress_ms
        state.last_session_id += 1
        self._open_theme(operation.theme)
        state.sessions[session.session_id] = session
        self._emit(EventKind.CREATED, session)
        self._move(Phase.NOTHING, Act.NEW, session)
        if self.phase(session) is Phase.READY:
            self._emit(EventKind.READY, session)
        epoch = session.epoch if repeat_after_ms is None else 0
        return Created(session.session_id, epoch, 1, created=True)

    def _new_with_held_key(self, operation: New, holder: ModelSession) -> Created:
        source = self.phase(holder)
        if holder.cancels:
            self.cases["start of a cancelled key"] += 1
            raise Fail(KeyConflict(holder.session_id, "cancelled"))
        if operation.on_conflict == OnConflict.RETURN_EXISTING:
            self._move(source, Act.NEW, holder)
            return Created(holder.session_id, 0, holder.revision, created=False)
        if operation.on_conflict == OnConflict.REJECT or source not in (
            Phase.STORED,
            Phase.READY,
            Phase.WAITING,
        ):
            raise Fail(KeyConflict(holder.session_id, source.name.lower()))
        if operation.data and self.is_declared_run(holder):
            raise Fail(MALFORMED)  # the model knows no records of runs
        self._check_growth(holder, operation.data)
        self._revise(holder)
        now_ms = holder.touched_ms if self._is_handed_back(holder) else self.now_ms
        holder.due_ms = min(holder.due_ms, now_ms)
        if operation.data:
            holder.chunks.append(operation.data)
            self._emit(EventKind.APPENDED, holder)
        self._emit_stored(holder)
        self._move(source, Act.NEW, holder)
        return Created(holder.session_id, 0, holder.revision, created=False)

    def do_Append(self, operation: Append) -> Result:  # noqa: N802
        session = self._find_allowed(operation, operation.epoch, Act.APPEND, operation.if_revision)
        self._check_growth(session, operation.data)
        source = self.phase(session)
        self._forget_key_if_used(session, operation.epoch)
        self._revise(session)
        self._renew_if_active(session)
        if operation.epoch is not None:
            self._drop_mark(session, UNCONFIRMED)
        if operation.data:
            session.chunks.append(operation.data)
        self._emit(EventKind.APPENDED, session)
        self._move(source, Act.APPEND, session)
        return session.revision

    def do_Replace(self, operation: Replace) -> Result:  # noqa: N802
        if operation.taken and self.is_in_txn:
            raise Fail(MALFORMED)
        session = self._find_allowed(operation, operation.epoch, Act.REPLACE, operation.if_revision)
        data = operation.data
        _check_limit("chunk_bytes", len(data), self.limits.chunk_bytes)
        new = replace_chunks(session, [data] if data else [])
        self._check_own_bytes(new)
        self._check_share(new.size_bytes - session.size_bytes, is_held=self._has_epoch(operation))
        source = self.phase(session)
        self._forget_key_if_used(session, operation.epoch)
        self._revise(session)
        self._renew_if_active(session)
        session.chunks = new.chunks
        session.generation = None
        if operation.taken:
            self._count_pass(session)
        session.delete_messages({*operation.taken} - {max(session.messages, default=0)})
        self._emit(EventKind.REPLACED, session)
        self._move(source, Act.REPLACE, session)
        return session.revision

    def do_Remove(self, operation: Remove) -> Result:  # noqa: N802
        session = self._find_allowed(operation, operation.epoch, Act.REMOVE, operation.if_revision)
        self._check_handled(session, needs_holder=not isinstance(operation, Abandon))
        self._forget_key_if_used(session, operation.epoch)
        self._renew_if_active(session)
        if (operation.epoch is None and self.received is None) or self.is_erasing:
            counts = self._drop_messages(session, self.handled), 0
        else:
            counts = self._close_inbox(session, Act.REMOVE, self.handled)
        revision = self._remove(session, Act.REMOVE)
        return Dropped(revision, *counts) if any(counts) else revision

    def do_Cancel(self, operation: Cancel) -> Result:  # noqa: N802
        if operation.force not in (0, 1):
            raise Fail(MALFORMED)
        session = self._find_allowed(operation, None, Act.CANCEL, operation.if_revision)
        if self.is_run(session) and not operation.force:
            raise Fail(MALFORMED)

        if session.phase is Phase.ACTIVE and not operation.force:
            if not session.cancels:
                data = f"cancelled by {self.signed_by}".encode() if self.signed_by else b""
                self._accept(session, CANCEL, data, None)
            self._move(Phase.ACTIVE, Act.CANCEL, session)
            return Cancelled(session.session_id, ended=False, dropped_messages=0)

        dropped = 0
        if self._is_cancelled_job(session):
            self._end_cancelled(session, Act.CANCEL)
        else:
            self._forget_key_if_used(session, session.epoch)
            seen = None if self.is_run(session) else 0
            dropped = self._drop_messages(session, seen)
            self._remove_as_cancelled(session, Act.CANCEL)
        return Cancelled(session.session_id, ended=True, dropped_messages=dropped)

    def _is_cancelled_job(self, session: ModelSession) -> bool:
        return bool(session.cancels) and not self.is_run(session)

    def _end_cancelled(self, session: ModelSession, act: Act) -> Stored:
        self._forget_key_if_used(session, session.epoch)
        self._close_inbox(session, Act.REMOVE, 0)
        revision = self._remove_as_cancelled(session, act)
        return Stored(session.session_id, revision, self.now_ms, parked=False)

    def _remove_as_cancelled(self, session: ModelSession, act: Act) -> int:
        return self._remove(session, act)

    def do_SetPriority(self, operation: SetPriority) -> Result:  # noqa: N802
        if not 0 <= operation.priority <= 65_535:
            raise Fail(MALFORMED)
        session = self._find_allowed(operation, None, Act.SET_PRIORITY, None)
        session.priority = operation.priority
        self._move(self.phase(session), Act.SET_PRIORITY, session)
        return session.revision

    def do_RemoveMany(self, operation: RemoveMany) -> Result:  # noqa: N802
        if not 0 < len(operation.session_ids) == len(operation.epochs) <= 1024:
            raise Fail(MALFORMED)
        results = operation.results or (None,) * len(operation.epochs)
        if len(results) != len(operation.epochs):
            raise Fail(MALFORMED)
        ends = [
            Remove(target, epoch) if result is None else Finish(target, epoch, *result)
            for target, epoch, result in zip(
                operation.session_ids, operation.epochs, results, strict=True
            )
        ]
        return Done(tuple(map(self._answer, ends)))

    def _check_handled(self, session: ModelSession, *, needs_holder: bool = True) -> None:
        """Within a Handled, only a holder ends a session, and only with messages that exist."""
        if self.handled is None:
            return
        lacks_holder = needs_holder and session.phase is not Phase.ACTIVE
        if lacks_holder or not 0 <= self.handled <= session.next_message:
            raise Fail(MALFORMED)

    def _open_numbers(self, session: ModelSession, first: int) -> list[int]:
        """The numbers from `first` on of the messages that need a verdict."""
        return [
            number
            for number in session.numbers_from(max(first, self._handled_so_far(session)))
            if not (self.is_run(session) and session.messages[number][0].startswith("ritornello."))
        ]

    def _first_uncovered(self, session: ModelSession, seen: int | None) -> int | None:
        if seen is not None or self.is_run(session):
            return seen
        is_held = session.phase is Phase.ACTIVE
        return session.first_unseen if is_held and not self.is_erasing else 0

    def _close_inbox(self, session: ModelSession, act: Act, seen: int | None) -> tuple[int, int]:
        """Sort the messages of a session that ends. Returns how many are lost, and resent."""
        self._count_pass(session)
        first = self._first_uncovered(session, seen)
        may_send = first is not None or not self.is_run(session)
        cancels = session.cancels
        if act is Act.FINISH:
            cancels = [number for number in cancels if number in (self.received or ())]
        unreceived, lost = [], 0
        for number in self._open_numbers(session, 0):
            if self.received is not None:
                is_received = number in self.received
                self.cases["skipped message"] += not is_received and number < seen
            else:
                is_received = number < (first or 0)
            is_cancelled = number in session.cancels or any(number < one for one in cancels[:1])
            self.cases["discarded by a cancel"] += is_cancelled and not is_received
            if not is_received and not is_cancelled:
                unreceived.append(self._as_parked(session, number))
            elif not is_received and number not in session.cancels:
                lost += 1
        if lost and may_send:
            self.state.losses.append((session.session_id, session.theme, lost))
            self.cases["loss by a cancel"] += 1

        session.first_unseen = None
        session.timeout_at_ms = 0
        session.starts = []
        if unreceived:
            self.state.resends.append(ModelResend(unreceived, may_send, session.priority))
            self.cases["end of a run without numbers"] += not may_send
        resent = list(dropwhile(lambda message: message.start is None, unreceived))
        if resent and may_send:
            self.cases[f"resend by {'a run' if self.is_run(session) else act}"] += 1
        return 0, len(resent) if may_send else 0

    def _as_parked(self, session: ModelSession, number: int) -> ParkedMessage:
        name, data, at_ms = session.messages[number]
        origin = session.session_id, session.theme, session.key, session.group
        return ParkedMessage(*origin, name, data, at_ms, session.start_of(number))

    def _drop_messages(self, session: ModelSession, seen: int | None) -> int:
        """Like `_close_inbox`, for a client's removal. Returns how many messages are lost."""
        self._count_pass(session)
        numbers = tuple(self._open_numbers(session, 0))
        if self.is_run(session) and seen is None and numbers:
            run = session.session_id, session.theme, tuple(session.chunks), numbers
            self.state.removed_runs.append(run)
            self.cases["removed run"] += 1

        first = self._first_uncovered(session, seen)
        lost = 0 if first is None else len(self._open_numbers(session, first))
        if lost:
            self.state.losses.append((session.session_id, session.theme, lost))
            self.cases["loss by Remove"] += 1
        return lost

    def _resend(self) -> None:
        """Send each message again, or park it if no session takes it."""
        while self.state.resends:
            resend = self.state.resends.pop(0)
            theme, key = resend.target
            session = self.find((theme, key)) if key else None
            if not resend.may_send:
                parked = resend.messages
            elif session is None or session.phase is Phase.DONE:
                parked = list(takewhile(lambda message: message.start is None, resend.messages))
            else:
                self.cases["resend to an open session"] += 1
                parked = []
            if parked:
                self._park(parked)

            for message in resend.messages[len(parked) :]:
                start = message.start
                if session is None or session.phase is Phase.DONE:
                    self.cases["parked and resent"] += len(parked)
                    session, start = self._begin(message, session, resend.priority), None
                self._accept(session, message.name, message.data, start)

    def _park(self, messages: list[ParkedMessage]) -> None:
        """Park what fits into the page, and at least one. The rest waits in bundles of 64."""
        encoded, repeated_bytes = [], 0
        for position, message in enumerate(messages):
            start = message.start
            if position and start is not None and start == messages[position - 1].start:
                repeated_bytes += len(start)
                start = start if repeated_bytes <= 4 * self.limits.chunk_bytes else None
                self.cases["start left out" if start is None else "repeated start"] += 1
            encoded.append(parked_messages.encode(message._replace(start=start)))

        session_id, count = messages[0].session_id, max(self.page_left, 1)
        self._park_now(session_id, encoded[:count])
        for position in range(count, len(encoded), 64):
            self.cases["bundle" if position == count else "second bundle"] += 1
            self.state.bundles[session_id, position] = encoded[position : position + 64]
        self.state.parkings.append((session_id, messages[0].theme_id, len(messages)))

    def _begin(
        self, message: ParkedMessage, result: ModelSession | None, priority: int
    ) -> ModelSession:
        if result is not None:
            self.cases["resend beside a result"] += 1
            result.lost_key = result.key
            self._free_key(result)
        self.cases["resend in a full state"] += self.size_bytes > self.limits.state_bytes

        session = self._add_session(message.theme_id, message.key, message.start)
        session.epoch = self.state.key_epoch
        session.group = message.group
        session.priority = priority
        self._emit(EventKind.CREATED, session)
        if self.phase(session) is Phase.READY:
            self._emit(EventKind.READY, session)
        return session

    def _park_now(self, session_id: int, encoded: list[bytes]) -> None:
        self.names.setdefault(UNRECEIVED, "ritornello.unreceived")
        self._open_theme(UNRECEIVED)
        for data in encoded:
            self.cases["parked message"] += 1
            self.page_used += 1
            parked = self._add_session(UNRECEIVED, None, data)
            parked.phase = Phase.DONE
            parked.due_ms = self.now_ms + 30 * DAY_MS
            parked.lost_key = b"%x" % session_id
            parked.is_message = True
            self._emit(EventKind.CREATED, parked)
            self._emit(EventKind.DONE, parked)

    def _add_session(self, theme: int, key: bytes | None, data: bytes | None) -> ModelSession:
        state = self.state
        state.last_session_id += 1
        chunks = [data] if data else []
        session = ModelSession(
            state.last_session_id, theme, key, chunks, PRIORITY_DEFAULT, self.now_ms
        )
        state.sessions[session.session_id] = session
        return session

    def _remove(self, session: ModelSession, act: Act) -> int:
        source = self.phase(session)
        self.state.ended[session.session_id] = self.state.sessions.pop(session.session_id)
        if session.key is not None:
            self.state.key_epoch = max(self.state.key_epoch, session.epoch)
        self._emit(EventKind.REMOVED, session)
        self._notify(session)
        self.state.moves.append((source, act, Phase.NOTHING))
        return session.revision

    def do_Finish(self, operation: Finish) -> Result:  # noqa: N802
        self._check_repeat(operation.keep_ms)
        session = self._find_allowed(operation, operation.epoch, Act.FINISH, None)
        if operation.seen is not None and self._has_unseen(session, operation.seen):
            raise Fail(UnseenMessages(session.session_id, session.next_message))
        self._check_handled(session)
        _check_limit("chunk_bytes", len(operation.result), self.limits.chunk_bytes)
        _check_limit("session_bytes", len(operation.result), self.limits.session_bytes)
        seen = operation.seen if self.handled is None else self.handled
        was_cancelled = any(number in (self.received or ()) for number in session.cancels)
        counts = self._close_inbox(session, Act.FINISH, seen)
        revision = self._finish(session, operation)
        if was_cancelled and session.key and session.session_id in self.state.sessions:
            self.cases["freed key"] += 1
            session.lost_key = session.key
            self._free_key(session)
        return Dropped(revision, *counts) if any(counts) else revision

    def _finish(self, session: ModelSession, operation: Finish) -> int:
        self._forget_key_if_used(session, operation.epoch)
        session.generation = None
        if not operation.keep_ms and not self.parents(session):
            self._emit(EventKind.DONE, session)
            return self._remove(session, Act.FINISH)
        before_bytes = self.size_bytes
        self.state.ended[session.session_id] = copy.copy(session)
        self._revise(session)
        self._deactivate(session, Cause.REQUESTED, "")
        session.phase = Phase.DONE
        session.due_ms = self.now_ms + operation.keep_ms if operation.keep_ms else HELD_MS
        session.chunks = [operation.result] if operation.result else []
        session.messages = {}
        self._emit(EventKind.DONE, session)
        self._notify(session)
        if not operation.keep_ms:
            self._free_key(session)
        if self.size_bytes > max(before_bytes, self._holders_bound()):
            self.cases["overflow"] += 1
            self.state.themes[session.theme].overflows = True
        self._move(Phase.ACTIVE, Act.FINISH, session)
        return session.revision

    def _free_key(self, session: ModelSession) -> None:
        if session.key is not None:
            self.state.key_epoch = max(self.state.key_epoch, session.epoch)
            session.key = None

    def do_Link(self, operation: Link) -> Result:  # noqa: N802
        if operation.notify not in (0, 1) or operation.follows not in (0, 1):
            raise Fail(MALFORMED)
        _check_limit("link_targets", len(operation.to), LINK_TARGETS_MAX)
        _check_limit("name_chars", len(operation.value), NAME_CHARS_MAX)
        parent = self._find_allowed(operation, None, Act.LINK, None)
        found = [self.find(one) for one in operation.to]
        children = {child.session_id: child for child in filter(None, found)}.values()
        added_bytes = sum(LINK_BYTES for child in children if parent.session_id not in child.links)
        added_bytes += PARENT_BYTES if children and not parent.generation else 0
        self._check_share(added_bytes, is_held=parent.phase is Phase.ACTIVE)
        for child in filter(None, found):
            parent.generation = parent.generation or parent.revision
            if parent not in self.parents(child):
                is_own = child.session_id in self.created_in_txn
                follows = is_own and operation.follows == 1
                child.links[parent.session_id] = ModelLink(parent.generation, is_own, follows)
            if operation.notify and child.phase is not Phase.DONE:
                link = child.links[parent.session_id]
                link.on_end, link.on_value = True, link.on_value or bool(operation.value)
        self._move(self.phase(parent), Act.LINK, parent)
        ids = [
            one if isinstance(one, int) else child.session_id if child else 0
            for one, child in zip(operation.to, found, strict=True)
        ]
        return Linked(parent.session_id, tuple(ids), operation.value)

    def _notify(self, child: ModelSession, *, of_value: bool = False) -> None:
        for parent in self.parents(child):
            link = child.links[parent.session_id]
            if link.on_value if of_value else link.on_end:
                link.on_end = link.on_value = False
                parent.notices.add(self._deliver(parent, NOTICE, b"%x" % child.session_id))

    def do_Publish(self, operation: Publish) -> Result:  # noqa: N802
        session = self._set_values(operation, Act.PUBLISH, {operation.name: operation.data})
        self._move(Phase.ACTIVE, Act.PUBLISH, session)
        return session.revision

    def do_SetValues(self, operation: SetValues) -> Result:  # noqa: N802
        return self._set_values(operation, Act.REPLACE, dict(operation.values)).revision

    def _set_values(
        self, operation: Publish | SetValues, act: Act, values: dict[str, bytes | None]
    ) -> ModelSession:
        limits = self.limits
        for name in values:
            if not 0 < len(name) <= NAME_CHARS_MAX:
                _raise_exceeded("name_chars", len(name), NAME_CHARS_MAX)
        session = self._find_allowed(operation, operation.epoch, act, None)
        new = copy.deepcopy(session)
        for name, data in values.items():
            _check_limit("chunk_bytes", len(data or b""), limits.chunk_bytes)
            if data is None:
                new.values.pop(name, None)
            elif name not in new.values or new.values[name][1] != data:
                new.values[name] = self.now_ms, data
        if self._limited_bytes(new) > self._limited_bytes(session):
            self._check_own_bytes(new)
        if new.size_bytes > session.size_bytes:
            self._check_share(
                new.size_bytes - session.size_bytes, is_held=self._has_epoch(operation)
            )
        self._forget_key_if_used(session, operation.epoch)
        self._renew_if_active(session)
        session.values = new.values
        if list(values) != [ERROR]:
            self._emit(EventKind.PUBLISHED, session)
        self._notify(session, of_value=True)
        return session

    def do_ResetFailures(self, operation: ResetFailures) -> Result:  # noqa: N802
        session = self._find_allowed(operation, operation.epoch, Act.RESET_FAILURES, None)
        self._renew_if_active(session)
        if self.failures(session) > 1:
            self._add_history(session, Cause.REPEATED, "it has made progress")
        self._move(Phase.ACTIVE, Act.RESET_FAILURES, session)
        return session.revision

    def do_Send(self, operation: Send) -> Result:  # noqa: N802
        name, data, limits = operation.name, operation.data, self.limits
        if not 0 < len(name) <= NAME_CHARS_MAX:
            _raise_exceeded("name_chars", len(name), NAME_CHARS_MAX)
        if name == "ritornello.cancel" and not data and self.signed_by:
            data = f"cancelled by {self.signed_by}".encode()
        if name == NOTICE:
            raise Fail(MALFORMED)
        message_bytes = MESSAGE_OVERHEAD_BYTES + len(name) + len(data)
        new, added_bytes = None, message_bytes
        known = self.find(operation.target)
        if operation.start is not None and isinstance(operation.target, int):
            raise Fail(MALFORMED)
        if (
            operation.start is not None
            and not isinstance(operation.target, int)
            and (known is None or known.phase is Phase.DONE)
        ):
            theme, key = operation.target
            group = operation.group or (known.group if known else "")
            priority = known.priority if known else PRIORITY_DEFAULT
            on_conflict = OnConflict.BRING_FORWARD
            new = New(theme, key, operation.start, priority, 0, on_conflict, group=group)
            # This session only gives the size.
            session = ModelSession(0, theme, key, [operation.start], 0, 0, group=group)
            added_bytes += session.size_bytes
        else:
            session = self._find_allowed(operation, None, Act.SEND, None)
            if operation.start:
                added_bytes += len(operation.start)
                _check_limit("chunk_bytes", len(operation.start), limits.chunk_bytes)
                _check_limit("session_bytes", added_bytes, limits.session_bytes)
        data_bytes = self._limited_bytes(session) + message_bytes
        _check_limit("chunk_bytes", len(data), limits.chunk_bytes)
        _check_limit("session_chunks", len(session.ordinary) + 1, limits.session_chunks)
        _check_limit("session_bytes", data_bytes, limits.session_bytes)
        self._check_share(added_bytes, 95)
        if new is not None:
            session = self.state.sessions[self._new(new, is_for_message=True).session_id]
        elif session.phase is not Phase.ACTIVE and not self.is_run(session):
            session.revision += 1
            session.updated_ms = self.now_ms
        for resend in self.state.resends[:]:
            if resend.may_send and session.key and resend.target == (session.theme, session.key):
                self.cases["resend goes first"] += 1
                self.state.resends.remove(resend)
                for message in resend.messages:
                    self._accept(session, message.name, message.data, message.start)
        number = self._accept(session, name, data, None if new else operation.start)
        if name == CANCEL and self.is_run(session):
            self._wake_for_cancel(session, number)
        return Sent(session.session_id, number, created=new is not None)

    def _wake_for_cancel(self, run: ModelSession, number: int) -> None:
        if self.phase(run) is Phase.STORED:
            self.cases["cancel wakes a run"] += 1
            self._revise(run)
            run.due_ms = run.touched_ms if self._is_handed_back(run) else self.now_ms
            self._emit_stored(run)
            self._move(Phase.STORED, Act.SEND, run)
        elif run.phase is Phase.ACTIVE and run.first_unseen is None:
            run.first_unseen = number

    def _has_unseen_cancel(self, run: ModelSession) -> bool:
        if not self.is_run(run) or run.first_unseen is None:
            return False
        return run.phase is Phase.ACTIVE and any(n >= run.first_unseen for n in run.cancels)

    def _accept(self, session: ModelSession, name: str, data: bytes, start: bytes | None) -> int:
        """Deliver the message of a client."""
        if self.is_run(session):
            self.cases["message to a run"] += 1
        elif session.first_unseen is None:
            self.cases["messages from before the inbox"] += bool(session.ordinary)
            session.first_unseen = session.next_message
        if start is not None:
            self._keep_start(session, start)
        return self._deliver(session, name, data)

    def _keep_start(self, session: ModelSession, start: bytes) -> None:
        first = number = session.next_message
        if [last[1:] for last in session.starts[-1:]] == [(number - 1, start)]:
            first = session.starts.pop()[0]
        session.starts.append((first, number, start))
        while session.starts[2:] and session.starts_bytes > 4 * self.limits.chunk_bytes:
            del session.starts[1]

    def _deliver(self, session: ModelSession, name: str, data: bytes) -> int:
        source = self.phase(session)
        number = session.next_message
        session.next_message += 1
        session.messages[number] = name, data, self.now_ms
        self._emit(EventKind.MESSAGE, session)
        if source is Phase.WAITING:
            self._revise(session)
            session.phase = Phase.STORED
            session.due_ms = self.now_ms
            self._emit_stored(session)
        self._move(source, Act.SEND, session)
        return number

    def _store_handled(self, store: Store, handled: int) -> Stored:
        if store.cause != Cause.REQUESTED:
            raise Fail(MALFORMED)
        _check_limit("reason_chars", len(store.reason), self.limits.reason_chars)
        waits = Await(store.target, store.epoch, handled, store.repeat_after_ms)
        if store.repeat_after_ms is not None:
            self._check_repeat(store.repeat_after_ms)
        held = self._find_allowed(store, store.epoch, Act.AWAIT, store.if_revision)
        if self._is_cancelled_job(held):
            return self._end_cancelled(held, Act.AWAIT)
        skips_all = held.messages and handled <= min(held.messages) < (held.first_unseen or 0)
        if skips_all and not self.has_timed_out(held):
            raise Fail(MALFORMED)
        stored = self._await(waits, store.reason, store.if_revision)

        session = self.state.sessions[stored.session_id]
        if session.messages:
            self._count_pass(session)
            self.state.handled.append((session.session_id, handled))
            if session.first_unseen is None or session.first_unseen < handled:
                session.first_unseen = handled
        if store.repeat_after_ms is not None:
            session.timeout_at_ms = self.now_ms + store.repeat_after_ms
        if session.timeout_at_ms and session.first_unseen is None:
            session.first_unseen = session.next_message
        return stored

    def has_timed_out(self, session: ModelSession) -> bool:
        arrivals_ms = [at_ms for *_, at_ms in session.messages.values()]
        return 0 < session.timeout_at_ms <= min([self.now_ms, *arrivals_ms])

    def do_Saving(self, operation: Saving) -> Result:  # noqa: N802
        held = operation.target, operation.epoch
        replacing = Replace(*held, operation.data, operation.if_revision)
        verdict: Operation = Store(*held, operation.repeat_after_ms, reason=operation.reason)
        if operation.handled is not None:
            verdict = Handled(operation.handled, verdict)
        if self.is_in_txn:
            self._do(replacing)
            return self._do(verdict)

        try:
            done = self.do_Txn(Txn((replacing, verdict)))
        except Fail as fail:
            failure = fail.failure
            raise Fail(failure.cause if isinstance(failure, TxnAborted) else failure) from fail
        assert isinstance(done, Done)
        return done.results[1]

    def do_ParkMessage(self, operation: ParkMessage) -> Result:  # noqa: N802
        session = self._find_allowed(operation, operation.epoch, Act.AWAIT, None)
        number = operation.number
        is_delivered = number in session.messages and number < (session.first_unseen or 0)
        if not is_delivered or self.is_run(session):
            raise Fail(MALFORMED)

        held = operation.target, operation.epoch
        stored = self._do(Store(*held, cause=Cause.SHUTDOWN, reason=operation.reason))
        if session.session_id in self.state.sessions:
            parked = self._as_parked(session, number)
            self.state.resends.append(ModelResend([parked], may_send=False))
            self._count_pass(session)
            session.delete_messages([number])
            session.starts = [
                (first, min(last, max(session.messages)), data)
                for first, last, data in session.starts
            ]
        return stored

    def do_Await(self, operation: Await) -> Result:  # noqa: N802
        return self._await(operation, "", None)

    def _await(self, operation: Await, reason: str, if_revision: int | None) -> Stored:
        repeat_after_ms = operation.repeat_after_ms
        if repeat_after_ms is None:
            repeat_after_ms = self.limits.repeat_after_ms
        self._check_repeat(repeat_after_ms)
        session = self._find_allowed(operation, operation.epoch, Act.AWAIT, if_revision)
        if self._is_cancelled_job(session):
            return self._end_cancelled(session, Act.AWAIT)
        has_unseen = self._has_unseen(session, operation.seen)
        self._forget_key_if_used(session, operation.epoch)
        self._revise(session)
        self._deactivate(session, Cause.REPEATED, reason)
        session.timeout_at_ms = 0
        session.phase = Phase.STORED if has_unseen else Phase.WAITING
        session.due_ms = self.now_ms + (0 if has_unseen else repeat_after_ms)
        self._emit_stored(session)
        if session.notices & session.messages.keys():
            self._count_pass(session)
        self.state.seen.append((session.session_id, operation.seen))
        self._move(Phase.ACTIVE, Act.AWAIT, session)
        return Stored(session.session_id, session.revision, session.due_ms, parked=False)

    def _has_unseen(self, session: ModelSession, seen: int) -> bool:
        if not 0 <= seen <= session.next_message:
            raise Fail(MALFORMED)
        return any(number >= seen for number in session.messages)

    def do_NameTheme(self, operation: NameTheme) -> Result:  # noqa: N802
        theme, name = operation.theme, operation.name
        if not 0 <= theme <= THEME_MAX:
            raise Fail(MALFORMED)
        if not 0 < len(name) <= NAME_CHARS_MAX:
            _raise_exceeded("name_chars", len(name), NAME_CHARS_MAX)
        if self.names.get(theme, name) != name:
            raise Fail(NameConflict(theme, self.names[theme]))
        if theme not in self.names:
            _check_limit("themes", len(self.names) + 1, self.limits.themes)
            known = self.state.themes.get(theme)
            repeats = None if known is None else _repeats(known.policy)
            if known is not None and known.defaults:
                self.names[theme] = name
                self._follow_defaults(theme, known.defaults, known.manual)
            elif known is not None and repeats == _repeats(Policy()):
                known.policy = replace(known.policy, backoff=int(Backoff.EXPONENTIAL))
                self.state.events.append((EventKind.POLICY_CHANGED, 0, theme, None, 0))
            elif known is not None:
                self.overlooked.add(theme)
        self.names[theme] = name
        return None

    def do_Store(self, operation: Store) -> Result:  # noqa: N802
        if operation.cause not in list(Cause) or operation.cause == Cause.PARKED:
            raise Fail(MALFORMED)
        has_all = None not in {operation.epoch, operation.repeat_after_ms}
        if operation.cause in GROUP_PAUSES and not has_all:
            raise Fail(MALFORMED)
        stale = operation.cause == Cause.STALE
        _check_limit("reason_chars", len(operation.reason), self.limits.reason_chars)
        if operation.repeat_after_ms is not None:
            self._check_repeat(operation.repeat_after_ms)
        if stale and operation.epoch is None:
            raise Fail(MALFORMED)
        if stale and self.batch_term < self.term:
            raise Fail(StaleTerm(self.batch_term, self.term))
        act = Act.REAP if stale else Act.STORE
        session = self._find_allowed(operation, operation.epoch, act, operation.if_revision)
        if not stale:
            self._renew_if_active(session)
            if operation.cause != Cause.SHUTDOWN:
                self._forget_key_if_used(session, operation.epoch)
        elif self.deadline_ms(session) > self.now_ms:
            raise Fail(NotStale(session.session_id, self.deadline_ms(session)))
        repeat_after_ms = operation.repeat_after_ms
        is_postponed = repeat_after_ms and operation.cause == Cause.REQUESTED
        if is_postponed and self._has_unseen_cancel(session):
            self.cases["cancel overrides a delay"] += 1
            repeat_after_ms = 0
        return self._store(session, act, repeat_after_ms, operation.cause, operation.reason)

    def do_Release(self, operation: Release) -> Result:  # noqa: N802
        cause, reason, limits = operation.cause, operation.reason, self.limits
        if cause not in (Cause.FAILED, Cause.DISCONNECTED, Cause.SHUTDOWN):
            raise Fail(MALFORMED)
        _check_limit("reason_chars", len(reason), limits.reason_chars)
        if not 0 < operation.count <= limits.acquire_count:
            _raise_exceeded("acquire_count", operation.count, limits.acquire_count)
        sessions = self.state.sessions
        held = sorted(one for one in sessions if sessions[one].consumer == operation.consumer)
        count = min(operation.count, len(held), limits.batch_acquired - self.state.handed_out)
        self.state.handed_out += max(count, 0)
        for session_id in held[: max(count, 0)]:
            if self.is_overloaded and len(sessions[session_id].messages) > 8:
                self.cases["unfinished release"] += 1
                break
            self._store(sessions[session_id], Act.STORE, None, cause, reason)
            self._resend()  # a cancelled job ends here
        return [one.consumer for one in sessions.values()].count(operation.consumer)

    def _store(
        self, session: ModelSession, act: Act, repeat_after_ms: int | None, cause: int, reason: str
    ) -> Stored:
        source = self.phase(session)
        if source is Phase.ACTIVE and self._is_cancelled_job(session):
            return self._end_cancelled(session, act)
        policy = self.state.themes[session.theme].policy
        parks = False
        was_unconfirmed = source is Phase.ACTIVE and self._drop_mark(session, UNCONFIRMED)
        was_taken = source is Phase.ACTIVE and self._drop_mark(session, TAKEN)
        keeps_place = source is Phase.ACTIVE and self._keeps_place(session, cause, repeat_after_ms)
        failures = session.attempts if source is not Phase.ACTIVE else self.failures(session)
        if source is Phase.ACTIVE:
            if cause in SHUTDOWNS:
                session.attempts -= 1
                if repeat_after_ms is None:
                    repeat_after_ms = 0
            elif cause == Cause.REQUESTED and repeat_after_ms is not None:
                cause = Cause.REPEATED
                session.timeout_at_ms = 0
            elif cause != Cause.PAUSES_GROUP and 0 < policy.max_attempts <= failures:
                if was_unconfirmed:
                    session.attempts -= 1
                    cause, reason, keeps_place = Cause.SHUTDOWN, NEVER_CONFIRMED, False
                else:
                    parks, repeat_after_ms = True, 0
        if repeat_after_ms is None:
            repeat_after_ms = policy.delay_ms(session.session_id, failures)
        is_hand_back = source is Phase.ACTIVE and self._is_hand_back(cause, reason)
        if is_hand_back:
            if not was_taken and session.revision > 1:
                self._refund(session)
            session.touched_ms = min(session.due_ms, self.now_ms)
        elif source is not Phase.ACTIVE and self._is_handed_back(session):
            is_hand_back = True
            if repeat_after_ms:
                session.history.pop()
        self._revise(session)
        if is_hand_back and not repeat_after_ms:
            session.due_ms = session.touched_ms
        elif keeps_place and not parks:
            session.due_ms = self.kept_due_ms(session)
            self.cases["kept place"] += session.due_ms < self.now_ms
        elif source is not Phase.ACTIVE and not repeat_after_ms:
            session.due_ms = min(session.due_ms, self.now_ms)
        else:
            session.due_ms = self.now_ms + repeat_after_ms
        if source is Phase.ACTIVE:
            self._deactivate(session, cause, reason)
        if parks:
            session.phase = Phase.PARKED
            self._emit(EventKind.PARKED, session)
            self._notify(session)
        else:
            self._emit_stored(session)
        self._move(source, act, session)
        return Stored(session.session_id, session.revision, session.due_ms, parks)

    def _refund(self, session: ModelSession) -> None:
        self.cases["hand-back"] += 1
        theme = self.state.themes[session.theme]
        if theme.turns.get(session.group, (None,))[0] == session.updated_ms:
            del theme.turns[session.group]
        paid_us = (self.now_ms - session.updated_ms) * 1000
        if theme.starts:
            unpaid_us = interval_us(theme.policy.max_starts_per_minute) - paid_us
            theme.starts.append((None, -max(unpaid_us, 0)))
        if theme.pace(session.group):
            unpaid_us = interval_us(theme.policy.max_starts_per_minute_per_group) - paid_us
            self._charge(theme, session.group, -max(unpaid_us, 0))

    def _charge(self, theme: ModelTheme, group: str, cost_us: int) -> None:
        pace, now_us = theme.pace(group), self.now_ms * 1000
        self.cases["pace of another rate"] += not pace and group in theme.paces
        theme.paces.pop(group, None)

        paid_us = max(pace.paid_us if pace else 0, now_us) + cost_us
        rate = theme.policy.max_starts_per_minute_per_group
        until_ms = ceil((paid_us - self.burst_us(rate)) / 1000)
        if paid_us > now_us:
            theme.paces[group] = ModelPace(paid_us, rate, until_ms if until_ms > self.now_ms else 0)

    def _keeps_place(self, session: ModelSession, cause: int, pause_ms: int | None) -> bool:
        interruptions = [(Cause.SHUTDOWN, None), (Cause.SHUTDOWN, 0)]
        if self.failures(session) == 1:
            interruptions.append((Cause.FAILED, 0))
            waited_ms = min({session.lease_ms, session.progress_ms} - {0})
            waited_ms = max(waited_ms, 10_000)
            if self.state.themes[session.theme].policy.repeat_ms <= waited_ms:
                interruptions.append((Cause.STALE, None))
        if (cause, pause_ms) not in interruptions:
            return False

        returns = 0
        for entry in self._lasting(session):
            is_pause = entry.cause in PAUSES and entry.reason != "it has made progress"
            returns = 0 if is_pause else returns + entry.times
        entries = min(self.limits.history_entries, 3 if self._is_far_above_limit() else 1024)
        allowed = 5 if len(self._lasting(session)) < entries else 1
        self.cases["too many returns"] += returns >= allowed
        return returns < allowed

    def failures(self, session: ModelSession) -> int:
        """The number of attempts since the last success, including the current one."""
        causes = [one.cause for one in session.history for _ in range(one.times)]
        for success in (Cause.REPEATED, Cause.PAUSES_GROUP):
            while success in causes:
                causes = causes[causes.index(success) + 1 :]
        failed = [one for one in causes if one not in SHUTDOWNS]
        return min(len(failed) + 1, session.attempts)

    def do_Park(self, operation: Park) -> Result:  # noqa: N802
        _check_limit("reason_chars", len(operation.reason), self.limits.reason_chars)
        session = self._find_allowed(operation, operation.epoch, Act.PARK, operation.if_revision)
        if self._is_cancelled_job(session):
            return self._end_cancelled(session, Act.PARK).revision
        self._forget_key_if_used(session, operation.epoch)
        self._renew_if_active(session)
        self._revise(session)
        self._deactivate(session, Cause.PARKED, operation.reason)
        session.due_ms = self.now_ms
        session.phase = Phase.PARKED
        self._emit(EventKind.PARKED, session)
        self._notify(session)
        self._move(Phase.ACTIVE, Act.PARK, session)
        return session.revision

    def do_Unpark(self, operation: Unpark) -> Result:  # noqa: N802
        session = self._find_allowed(operation, None, Act.UNPARK, operation.if_revision)
        self._revise(session)
        session.phase = Phase.STORED
        session.attempts = 0
        session.due_ms = self.now_ms
        self._emit_stored(session)
        self._move(Phase.PARKED, Act.UNPARK, session)
        return Stored(session.session_id, session.revision, session.due_ms, parked=False)

    def do_Touch(self, operation: Touch) -> Result:  # noqa: N802
        session = self._find_allowed(operation, operation.epoch, Act.TOUCH, None)
        if operation.consumer is not None:
            session.consumer = self._record_consumer(operation.consumer)
        self._renew_if_active(session)
        self._move(Phase.ACTIVE, Act.TOUCH, session)
        return session.revision

    def do_Claim(self, operation: Claim) -> Result:  # noqa: N802
        session = self.find(operation.target)
        if session is None or session.consumer is None or session.consumer not in operation.was:
            session = self._find_allowed(operation, operation.epoch, Act.CLAIM, None)
        consumer = self._record_consumer(operation.consumer)
        self._forget_key_if_used(session, operation.epoch)
        session.consumer = consumer
        session.epoch += 1
        session.touched_ms = self.now_ms
        self._move(Phase.ACTIVE, Act.CLAIM, session)
        return Acquired(session.session_id, session.epoch, session.revision)

    def do_Acquire(self, operation: Acquire) -> Result:  # noqa: N802
        limits, state = self.limits, self.state
        if not operation.themes or not all(0 <= one <= THEME_MAX for one in operation.themes):
            raise Fail(MALFORMED)
        _check_limit("acquire_themes", len(operation.themes), limits.acquire_themes)
        if not 0 < operation.count <= limits.acquire_count:
            _raise_exceeded("acquire_count", operation.count, limits.acquire_count)
        consumer = operation.consumer
        self._check_consumer(consumer)
        if consumer in state.consumers:
            self._record_consumer(consumer)
        turns = sorted(
            (state.themes[one].served, one) for one in set(operation.themes) & self.servable()
        )
        acquired: list[Acquired] = []
        served = True
        size_bytes = 0
        while served:
            served = False
            for _, theme_id in turns:
                room = limits.batch_acquired - state.handed_out
                if len(acquired) < operation.count and room > 0 and self.can_serve(theme_id):
                    session = state.sessions[self.next_id(theme_id) or 0]
                    size_bytes += session.data_bytes
                    if acquired and size_bytes > limits.session_bytes:
                        return tuple(acquired)
                    acquired.append(
                        self._activate(session, Act.ACQUIRE, self._record_consumer(consumer))
                    )
                    state.turn += 1
                    state.handed_out += 1
                    theme = state.themes[theme_id]
                    theme.served = state.turn
                    if theme.policy.take_turns and session.group:
                        theme.turns[session.group] = self.now_ms, state.turn
                    self._count_start(theme, session.group)
                    served = True
        return tuple(acquired)

    def _count_start(self, theme: ModelTheme, group: str) -> None:
        policy = theme.policy
        if policy.max_starts_per_minute:
            theme.starts.append((self.now_ms, interval_us(policy.max_starts_per_minute)))
        if policy.max_starts_per_minute_per_group and group:
            self._charge(theme, group, interval_us(policy.max_starts_per_minute_per_group))

    def do_AcquireSession(self, operation: AcquireSession) -> Result:  # noqa: N802
        session = self._find_allowed(operation, None, Act.ACQUIRE_SESSION, operation.if_revision)
        self._check_room(session.theme, session.group)
        own = [one for one in self.txn if getattr(one, "target", None) == operation.target]
        takes = sum(isinstance(one, AcquireSession) for one in own)
        ends = sum(isinstance(one, Park | Remove | Store) and one.epoch is not None for one in own)
        is_exempt = self.is_in_txn and takes <= ends
        if self.state.themes[session.theme].overflows and not is_exempt:
            _raise_exceeded("state_bytes", self.size_bytes, self._holders_bound())
        return self._activate(
            session, Act.ACQUIRE_SESSION, self._record_consumer(operation.consumer)
        )

    # The rest

    def do_Tick(self, operation: Tick) -> Result:  # noqa: N802
        if not 0 <= operation.now_ms <= TIME_MAX_MS:
            raise Fail(MALFORMED)
        if self.batch_term < self.term:
            raise Fail(StaleTerm(self.batch_term, self.term))
        self.term = self.batch_term
        self.now_ms = max(self.now_ms, operation.now_ms)
        self.page_used = 0
        self._wake_paces()
        self._reindex()

        page = self.limits.tick_page
        due = sorted(
            (one.due_ms, one.session_id)
            for one in self.state.sessions.values()
            if self.phase(one) in ASLEEP and one.due_ms <= self.now_ms
        )[:page]
        sources = {session_id: self.state.sessions[session_id].phase for _, session_id in due}
        horizon = due[-1] if len(due) == page else (self.now_ms, LAST_ID)
        self.horizon = max(self.horizon, horizon)
        for _, session_id in due:
            session = self.state.sessions[session_id]
            if session.phase is Phase.DONE and self.parents(session):
                self._free_key(session)
                session.due_ms = HELD_MS
                self._move(Phase.DONE, Act.TICK, session)
                continue
            if session.phase is Phase.DONE:
                self._report_discarded(session, is_evicted=False)
                self._remove(session, Act.TICK)
                continue
            session.phase = Phase.STORED
            if self._is_handed_back(session):
                self.cases["return after a hand-back"] += 1
                session.due_ms = min(session.due_ms, session.touched_ms)
            self._emit(EventKind.READY, session)
            self._move(sources[session_id], Act.TICK, session)
        for parent_id, _, child_id in self.ended_links()[:page]:
            child = self.state.sessions[child_id]
            del child.links[parent_id]
            if child.due_ms == HELD_MS and not child.links:
                self._remove(child, Act.TICK)
        expired = sorted(
            (receipt.expires_ms, key)
            for key, receipt in self.receipts.items()
            if receipt.expires_ms <= self.now_ms
        )[:page]
        for _, key in expired:
            del self.receipts[key]
        return self.now_ms

    def _wake_paces(self) -> None:
        """Let a page of groups start again. Those that have paid for all starts are forgotten."""
        due = sorted(
            (pace.wake_ms, theme_id, hash_of(name), name)
            for theme_id, theme in self.state.themes.items()
            for name, pace in theme.paces.items()
            if pace.wake_ms <= self.now_ms
        )
        self.cases["late pace"] += len(due) > self.limits.tick_page
        for _, theme_id, _, name in due[: self.limits.tick_page]:
            paces = self.state.themes[theme_id].paces
            paces[name] = replace(paces[name], until_ms=0)
            if paces[name].paid_us <= self.now_ms * 1000:
                del paces[name]
                self.overlooked.discard(theme_id)

    def _reindex(self) -> None:
        """Count down a page of steps. The model has no indexes, so that is all."""
        for theme_id, theme in sorted(self.state.themes.items()):
            if theme.steps_left is not None and self.page_left:
                steps = theme.steps_left or self._reindexing_steps(theme_id)
                taken = min(steps, self.page_left)
                self.page_used += taken
                theme.steps_left = steps - taken or None
                self.cases["unfinished reindexing" if taken < steps else "reindexed by Ticks"] += 1
                if taken == steps:
                    self.overlooked.discard(theme_id)

    def _reindexing_steps(self, theme_id: int) -> int:
        """One for each busy group, or with a new `in_order`, for each session that has a group."""
        has_open = any(one.phase is not Phase.DONE for one in self.of_theme(theme_id))
        if not (self.state.themes[theme_id].fills_line and has_open):
            return len(self.busy_groups(theme_id))
        sessions = self.state.ended | self.state.sessions
        return sum(one.theme == theme_id and one.group != "" for one in sessions.values())

    def do_Barrier(self, _operation: Barrier) -> Result:  # noqa: N802
        return self.index

    def do_Heartbeat(self, operation: Heartbeat) -> Result:  # noqa: N802
        if operation.consumer not in self.state.consumers:
            return 0
        self.state.consumers[operation.consumer] = self.now_ms
        sessions = self.state.sessions.values()
        return len([one for one in sessions if one.consumer == operation.consumer])

    def do_SetPolicy(self, operation: SetPolicy) -> Result:  # noqa: N802
        changes = _checked(operation.settings, POLICY_RANGES)
        self._check_theme(operation.theme)
        theme = self._open_theme(operation.theme)
        theme.manual |= changes.keys()
        self._set_policy(operation.theme, replace(theme.policy, **changes))
        return None

    def do_SetDefaults(self, operation: SetDefaults) -> Result:  # noqa: N802
        defaults = _checked(operation.settings, POLICY_RANGES)
        self._check_theme(operation.theme)
        self._open_theme(operation.theme)
        self._follow_defaults(operation.theme, defaults, self.manual(operation.theme))
        return None

    def do_ResetPolicy(self, operation: ResetPolicy) -> Result:  # noqa: N802
        if operation.setting not in POLICY_RANGES:
            raise Fail(MALFORMED)
        self._check_theme(operation.theme)
        theme = self._open_theme(operation.theme)
        manual = self.manual(operation.theme) - {operation.setting}
        self._follow_defaults(operation.theme, theme.defaults, manual)
        return None

    def manual(self, theme_id: int) -> set[str]:
        """The settings that an operator has set."""
        theme, first = self.state.themes[theme_id], self.first_policy(theme_id)
        if theme.defaults:
            return theme.manual
        return {one for one in POLICY_RANGES if getattr(theme.policy, one) != getattr(first, one)}

    def _follow_defaults(self, theme_id: int, defaults: dict[str, int], manual: set[str]) -> None:
        theme = self.state.themes[theme_id]
        theme.defaults, theme.manual = defaults, manual
        settings = defaults | {one: getattr(theme.policy, one) for one in manual}
        self._set_policy(theme_id, replace(self.first_policy(theme_id), **settings))

    def _set_policy(self, theme_id: int, policy: Policy) -> None:
        theme = self.state.themes[theme_id]
        if policy.max_starts_per_minute != theme.policy.max_starts_per_minute:
            theme.starts = []
        before, theme.policy = theme.policy, policy
        if any(getattr(policy, name) != getattr(before, name) for name in GROUP_SETTINGS):
            self.cases["reindexing again"] += bool(theme.steps_left)
            has_line = before.in_order and not (theme.fills_line and theme.steps_left is not None)
            theme.fills_line = bool(policy.in_order and not has_line)
            theme.steps_left = 0
            if (steps := self._reindexing_steps(theme_id)) <= self.page_left:
                self.cases["reindexed at once"] += steps > 0
                self.page_used += steps
                theme.steps_left = None
        self.state.events.append((EventKind.POLICY_CHANGED, 0, theme_id, None, 0))

    def do_Pause(self, operation: Pause) -> Result:  # noqa: N802
        self._check_theme(operation.theme)
        self._open_theme(operation.theme).paused = True
        self.state.events.append((EventKind.POLICY_CHANGED, 0, operation.theme, None, 0))
        return None

    def do_Resume(self, operation: Resume) -> Result:  # noqa: N802
        self._check_theme(operation.theme)
        self._open_theme(operation.theme).paused = False
        self.state.events.append((EventKind.POLICY_CHANGED, 0, operation.theme, None, 0))
        return None

    def do_SetLimits(self, operation: SetLimits) -> Result:  # noqa: N802
        self.limits = replace(self.limits, **_checked(operation.settings, LIMIT_RANGES))
        return None

    def do_ForgetProposer(self, operation: ForgetProposer) -> Result:  # noqa: N802
        if operation.proposer == self.proposer:
            raise Fail(MALFORMED)
        window = self.windows.get(operation.proposer)
        if window is not None:
            # From now on, no batch of this incarnation is applied.
            self.windows[operation.proposer] = ModelWindow(window.incarnation, SEQUENCE_MAX)
        return None

    # Checks

    def _find_allowed(
        self,
        operation: Append
        | Replace
        | Remove
        | Store
        | Park
        | ParkMessage
        | Unpark
        | Cancel
        | SetPriority
        | Touch
        | Claim
        | AcquireSession
        | Finish
        | Send
        | Await
        | Link
        | Publish
        | SetValues
        | ResetFailures,
        epoch: int | None,
        act: Act,
        if_revision: int | None,
    ) -> ModelSession:
        session = self.find(operation.target)
        if session is None:
            raise Fail(SessionNotFound())
        phase = self.phase(session)
        if epoch is not None:
            if phase is not Phase.ACTIVE or epoch != session.epoch:
                raise Fail(LeaseLost(session.session_id, epoch, session.epoch))
        elif phase not in ALLOWED_WITHOUT_EPOCH[act]:
            raise Fail(WrongPhase(session.session_id, phase.name.lower(), act.value))
        if if_revision is not None and if_revision != session.revision:
            raise Fail(RevisionMismatch(session.session_id, if_revision, session.revision))
        inbox = self.state.ended.get(session.session_id, session).messages
        if act in PASSING and len(inbox) > SMALL_INBOX:
            self._check_work()
        return session

    def _check_work(self) -> None:
        """An overloaded entry begins no more passes. A transaction that has begun some goes on."""
        in_txn = self.passed - self.passed_before_txn if self.is_in_txn else 0
        self.cases["too many passes"] += in_txn > self.limits.session_chunks
        _check_limit("txn_messages", in_txn, self.limits.session_chunks)
        if self.is_overloaded and not in_txn:
            raise Fail(Overloaded(20))
        self.cases["transaction goes on"] += self.is_overloaded

    def _check_theme(self, theme_id: int) -> None:
        if not 0 <= theme_id <= THEME_MAX:
            raise Fail(MALFORMED)
        if theme_id not in self.state.themes:
            _check_limit("themes", len(self.state.themes) + 1, self.limits.themes)

    def _check_consumer(self, consumer: bytes | None) -> None:
        consumers = self.state.consumers
        if consumer is not None and consumer not in consumers:
            if not 0 < len(consumer) <= self.limits.consumer_bytes:
                _raise_exceeded("consumer_bytes", len(consumer), self.limits.consumer_bytes)
            _check_limit("consumers", len(consumers) + 1, self.limits.consumers)

    def _check_repeat(self, repeat_after_ms: int) -> None:
        if not 0 <= repeat_after_ms <= self.limits.repeat_after_ms:
            _raise_exceeded("repeat_after_ms", repeat_after_ms, self.limits.repeat_after_ms)

    def _check_room(self, theme_id: int, group: str) -> None:
        limit_reached = (
            self.limit_reached(theme_id, group) if theme_id in self.state.themes else None
        )
        if limit_reached is not None:
            raise Fail(limit_reached)

    def _check_growth(self, session: ModelSession, data: bytes) -> None:
        limits = self.limits
        if data:
            _check_limit("chunk_bytes", len(data), limits.chunk_bytes)
            _check_limit("session_chunks", len(session.chunks) + 1, limits.session_chunks)
            self._check_own_bytes(replace_chunks(session, [*session.chunks, data]))
            is_held = session.phase is Phase.ACTIVE
            self._check_share(len(data) + CHUNK_OVERHEAD_BYTES, is_held=is_held)

    # Changes

    def _open_theme(self, theme_id: int) -> ModelTheme:
        """The theme, which is created if necessary. A new theme is served after all others."""
        first = ModelTheme(self.first_policy(theme_id), served=self.state.turn)
        return self.state.themes.setdefault(theme_id, first)

    def first_policy(self, theme_id: int) -> Policy:
        return Policy(backoff=int(Backoff.EXPONENTIAL)) if theme_id in self.names else Policy()

    def _record_consumer(self, consumer: bytes | None) -> bytes | None:
        """Check the consumer, and record its request. Operations make all other checks first."""
        self._check_consumer(consumer)
        if consumer is not None:
            self.state.consumers[consumer] = self.now_ms
        return consumer

    def _count_pass(self, session: ModelSession) -> None:
        if len(session.messages) > SMALL_INBOX:
            self.passed += len(session.messages)

    def _revise(self, session: ModelSession) -> None:
        session.revision += 1
        session.updated_ms = self.now_ms

    def _renew_if_active(self, session: ModelSession) -> None:
        if session.phase is Phase.ACTIVE:
            session.touched_ms = self.now_ms

    def _activate(self, session: ModelSession, act: Act, consumer: bytes | None) -> Acquired:
        policy = self.state.themes[session.theme].policy
        source = self.phase(session)
        self._revise(session)
        session.phase = Phase.ACTIVE
        session.epoch += 1
        session.attempts += 1
        session.touched_ms = self.now_ms
        session.consumer = consumer
        session.lease_ms = policy.lease_ms
        session.progress_ms = policy.progress_ms
        has_limit = policy.max_starts_per_minute or policy.max_starts_per_minute_per_group
        if act is Act.ACQUIRE_SESSION and has_limit:
            session.history.append(HistoryEntry(Cause.SHUTDOWN, TAKEN, 1, self.now_ms, self.now_ms))
        is_last = 0 < policy.max_attempts <= self.failures(session)
        if is_last and consumer == CONFIRMING:
            mark = HistoryEntry(Cause.SHUTDOWN, UNCONFIRMED, 1, self.now_ms, self.now_ms)
            session.history.append(mark)
        if session.first_unseen is not None:
            session.first_unseen = session.next_message
        if session.messages and not self.is_run(session):
            session.first_unseen = session.next_message
            if self.is_in_txn or not self.with_messages:
                self.cases["holder without messages"] += 1
                session.first_unseen = max(min(session.messages), self._handled_so_far(session))
                session.next_message = max(max(session.messages) + 1, session.first_unseen)
        self._emit(EventKind.ACQUIRED, session)
        self._move(source, act, session)
        return Acquired(session.session_id, session.epoch, session.revision)

    def _drop_mark(self, session: ModelSession, reason: str) -> bool:
        has_mark = bool(session.history) and session.history[-1].reason == reason
        if has_mark:
            session.history.pop()
        return has_mark

    def _deactivate(self, session: ModelSession, cause: int, reason: str) -> None:
        self._drop_mark(session, UNCONFIRMED)
        self._drop_mark(session, TAKEN)
        session.phase = Phase.STORED
        session.consumer = None
        session.lease_ms = session.progress_ms = 0
        self._add_history(session, cause, reason)

    def _is_far_above_limit(self) -> bool:
        return self.size_bytes > self.limits.state_bytes * 110 // 100

    def _add_history(self, session: ModelSession, cause: Cause, reason: str) -> None:
        is_far_above_limit = self._is_far_above_limit()
        if session.history and session.history[-1][:2] != (cause, reason):
            session.history = self._lasting(session)
        last = session.history[-1] if session.history else None
        if last is not None and (last.cause, last.reason) == (cause, reason):
            again = last._replace(times=last.times + 1, last_ms=self.now_ms)
            session.history[-1] = again
            return
        max_attempts = self.state.themes[session.theme].policy.max_attempts
        bound = max(self.limits.history_entries, 2 * max_attempts)
        pauses: tuple[Cause, ...] = PAUSES
        merged_after: tuple[list[int], ...] = ([0],)
        if bound > 3 and is_far_above_limit:
            self.cases["short history"] += len(session.history) >= 3
            bound, pauses, merged_after = 3, PAUSES[1:], ([0], [])
        session.history.append(HistoryEntry(cause, reason, 1, self.now_ms, self.now_ms))
        while len(session.history) > bound:
            # Drop shutdowns first, since they do not count as attempts.
            causes = [one.cause for one in session.history[:-1]]
            places = [at for at, one in enumerate(session.history) if one.cause in pauses]
            if shutdowns := [at for at, cause in enumerate(causes) if cause in SHUTDOWNS]:
                del session.history[shutdowns[0]]
            elif places in merged_after and len(causes) > 2:
                one = session.history.pop(1)
                two = session.history[1]
                session.history[1] = (one if one.cause == Cause.REQUESTED else two)._replace(
                    times=one.times + two.times, first_ms=one.first_ms, last_ms=two.last_ms
                )
            else:
                del session.history[0]

    def _emit(self, kind: EventKind, session: ModelSession) -> None:
        self.state.events.append(
            (kind, session.session_id, session.theme, session.key, session.revision)
        )

    def _emit_stored(self, session: ModelSession) -> None:
        self._emit(EventKind.STORED, session)
        if self.phase(session) is Phase.READY:
            session.phase = Phase.STORED
            self._emit(EventKind.READY, session)

    def _move(self, source: Phase, act: Act, session: ModelSession) -> None:
        self.state.moves.append((source, act, self.phase(session)))


# The phases in which an operation is allowed without an epoch.
NOT_ACTIVE = (Phase.STORED, Phase.READY, Phase.WAITING)
ALLOWED_WITHOUT_EPOCH: dict[Act, tuple[Phase, ...]] = {
    Act.APPEND: NOT_ACTIVE,
    Act.REPLACE: NOT_ACTIVE,
    Act.REMOVE: (*NOT_ACTIVE, Phase.PARKED, Phase.DONE),
    Act.STORE: NOT_ACTIVE,
    Act.ACQUIRE_SESSION: NOT_ACTIVE,
    Act.SEND: (*NOT_ACTIVE, Phase.PARKED, Phase.ACTIVE),
    Act.LINK: (*NOT_ACTIVE, Phase.PARKED, Phase.ACTIVE),
    Act.CANCEL: (*NOT_ACTIVE, Phase.PARKED, Phase.ACTIVE),
    Act.SET_PRIORITY: (*NOT_ACTIVE, Phase.PARKED, Phase.ACTIVE),
    Act.PUBLISH: (),
    Act.RESET_FAILURES: (),
    Act.FINISH: (),
    Act.AWAIT: (),
    Act.UNPARK: (Phase.PARKED,),
    Act.TOUCH: (),
    Act.CLAIM: (),
    Act.PARK: (),
    Act.REAP: (),
}


def replace_chunks(session: ModelSession, chunks: list[bytes]) -> ModelSession:
    """A copy of a session with different chunks."""
    new = copy.copy(session)
    new.chunks = chunks
    return new


def without_texts(result: Any) -> Any:
    """A result without the texts of `Malformed`."""
    if isinstance(result, Malformed):
        return MALFORMED
    if isinstance(result, TxnAborted):
        return replace(result, cause=without_texts(result.cause))
    return result


def failures_of(result: Result) -> Counter[str]:
    """The codes of a failure and of its causes."""
    found: Counter[str] = Counter()
    while isinstance(result, Failure):
        found[result.code] += 1
        result = result.cause if isinstance(result, TxnAborted) else None
    return found


def _repeats(policy: Policy) -> tuple[int, ...]:
    return policy.repeat_ms, policy.backoff, policy.repeat_cap_ms


def _weight(results: tuple[Any, ...]) -> int:
    """The number of results, including nested ones."""
    weight = 0
    for result in results:
        weight += 1
        if isinstance(result, Done):
            weight += _weight(result.results)
        elif type(result) is tuple:
            weight += len(result)
        elif isinstance(result, Linked):
            weight += len(result.ids) // 8
    return weight


def _raise_exceeded(limit: str, value: int, bound: int) -> None:
    raise Fail(LimitExceeded(limit, value, bound))


def _check_limit(limit: str, value: int, bound: int) -> None:
    if value > bound:
        _raise_exceeded(limit, value, bound)


def _checked(settings: Sequence[tuple[str, int]], ranges: dict[str, Range]) -> dict[str, Any]:
    changes: dict[str, Any] = {}
    for name, value in settings:
        if name not in ranges:
            raise Fail(MALFORMED)
        one = ranges[name]
        if value < one.minimum or value > one.maximum:
            raise Fail(OutOfRange(name, value, one.minimum, one.maximum))
        changes[name] = value
    return changes


def _without_consumer_and_trace(operation: Operation) -> Operation:
    match operation:
        case New():
            return replace(operation, consumer=None, trace=b"")
        case Txn(operations):
            return Txn(tuple(map(_without_consumer_and_trace, operations)))
        case _:
            return operation
