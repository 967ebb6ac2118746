"""The records of the state: sessions, themes, consumers, windows of results, receipts and others.

Records have no reference cycles, so reference counting is enough to free them: a session refers to
its theme and its consumer, and these know sessions only by id.

`tables` has the indexes of the records, `layout` their format in checkpoints.
"""

from collections.abc import Iterator
from typing import Any, ClassVar, Final, NamedTuple

from ritornello_state.containers.blocks import Blocks
from ritornello_state.containers.group_queues import GroupQueues
from ritornello_state.containers.id_index import IdIndex
from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.containers.sharded_dict import ShardedDict
from ritornello_state.errors import Failure
from ritornello_state.limits import (
    BUNDLE_OVERHEAD_BYTES,
    CHUNK_OVERHEAD_BYTES,
    DECLARATION_OVERHEAD_BYTES,
    DECLARED_BYTES,
    GROUP_OVERHEAD_BYTES,
    HISTORY_OVERHEAD_BYTES,
    INBOX_BYTES,
    MESSAGE_OVERHEAD_BYTES,
    NOTICE_BYTES,
    PACE_BYTES,
    RECEIPT_OVERHEAD_BYTES,
    SESSION_OVERHEAD_BYTES,
    START_OVERHEAD_BYTES,
    SUPERSEDED_BYTES,
    TIME_MAX_MS,
    VALUE_OVERHEAD_BYTES,
    WORKER_OVERHEAD_BYTES,
)
from ritornello_state.operations import GROUP_PAUSES, SHUTDOWNS, Cause
from ritornello_state.policy import DEFAULT_POLICY, Defaults, Policy, starts_at_once
from ritornello_state.results import Result, weight
from ritornello_state.size_accounting import SizeDiscounts
from ritornello_state.transitions import ACTIVE, DONE, NOTHING, READY, STORED, WAITING, Phase

# The kinds of records, in the order of a checkpoint: records refer only to earlier ones.
META: Final = 0
THEME: Final = 1
CONSUMER: Final = 2
WINDOW: Final = 3
ANSWERS: Final = 4
RECEIPT: Final = 5
SESSION: Final = 6
MESSAGE: Final = 7
NAME: Final = 8
GROUP: Final = 9
VALUE: Final = 10
PARENT: Final = 11
LINK: Final = 12
FUNCTION: Final = 13
DECLARATION: Final = 14
WORKER: Final = 15
PULSE: Final = 16
DELETION: Final = 17
TURN: Final = 18
INBOX: Final = 19
START: Final = 20
SUPERSEDED: Final = 21
OLD_PACE: Final = 22
PACE: Final = 23
REINDEXING: Final = 24
BUNDLE: Final = 25
CHECK: Final = 26

NEVER: Final = -1
FOLLOWS: Final = 2  # the stored `is_own` of a link with `follows`
# The due time of a result that has expired, and stays only for a parent. No Tick reaches it.
HELD_MS: Final = 2 * TIME_MAX_MS
NOTICE: Final = "ritornello.ended"  # the name of the message that tells a parent about a child
# The data of a signed `CANCEL` message: this prefix, then the sender's name.
CANCELLED_BY: Final = b"cancelled by "
CANCEL: Final = "ritornello.cancel"  # the name of the message that asks a job or a run to stop
# The key of the session that runs a function at its scheduled times.
SCHEDULE_KEY: Final = b"schedule"
# A shutdown whose reason begins like this is a *hand-back*: see `interruptions`.
UNSTARTED: Final = "handed back unstarted"
# Ends the history of a session while it is held without a start: see `interruptions`.
TAKEN: Final = f"{UNSTARTED}: if so, no start is refunded"
# Follows the number in the name of a consumer that confirms: see `last_attempts`.
CONFIRMS: Final = b"~"
# The name of the value in which a worker stores a handler's traceback.
ERROR: Final = "ritornello.error"

# A session's *place* is its sort key in an index: an int with the session's id in its lowest bits.
ID_BITS: Final = 64
ID_MASK: Final = (1 << ID_BITS) - 1
PRIORITY_SHIFT: Final = 2 * ID_BITS  # A queue sorts by priority first, then by due time and id
PRIORITIES_LOOKED_AT: Final = 256


class HistoryEntry(NamedTuple):
    """Why a session stopped being active. If it stops again for the same reason, `times` rises."""

    cause: int
    reason: str
    times: int
    first_ms: int
    last_ms: int

    @property
    def size_bytes(self) -> int:
        return HISTORY_OVERHEAD_BYTES + len(self.reason)


class Record:
    """Base class of all records. Its fields belong to `change_tracker`."""

    __slots__ = ("captured", "digest", "mark", "saved")
    kind: ClassVar[int]
    # Fields that a transaction may change, and that a rollback must restore.
    changeable: ClassVar[tuple[str, ...]] = ()

    def __init__(self) -> None:
        self.mark = 0  # the change tracker's mark at the last recorded change
        self.digest = 0  # the record's part of the state's last digest; 0: none
        self.captured = 0  # number of the last capture that contains the record
        self.saved = NEVER  # chunks in the last checkpoint; NEVER: the record is not in it


class Theme(Record):
    """A kind of work, with its policy and its queue of ready sessions."""

    __slots__ = (
        "counts",
        "defaults",
        "discounts",
        "done_bytes",
        "expiry",
        "finished_bytes",
        "grouped",
        "groups",
        "history",
        "id_index",
        "keep_ms",
        "keys",
        "overflows",
        "packed_groups",
        "parked",
        "paused",
        "policy",
        "ready",
        "reindexing",
        "served",
        "size_bytes",
        "started_us",
        "theme_id",
        "throttled_until_ms",
    )
    kind = THEME
    changeable: ClassVar[tuple[str, ...]] = ("served", "started_us", "overflows")

    def __init__(self, theme_id: int, turn: int, policy: Policy = DEFAULT_POLICY) -> None:
        super().__init__()
        self.theme_id = theme_id
        self.policy = policy
        self.defaults: Defaults | None = None  # already applied to `policy`
        self.paused = False
        self.overflows = False  # no deliveries until the state has capacity: see `capacity`
        self.reindexing: Reindexing | None = None  # no deliveries until it is done

        # The value of `Tables.turn` when this theme last handed out a session. Acquire prefers the
        # theme with the lowest value. A new theme starts with the current turn. Otherwise, a theme
        # that is dropped whenever it is empty would always come first.
        self.served = turn
        # When the next session would start if all earlier ones had kept the policy's pace; 0
        # without a pace. This is a leaky bucket, as in the generic cell rate algorithm.
        self.started_us = 0

        # By the ids of sessions with a group. For a packed session, only the group's name is kept.
        self.grouped: ShardedDict[int, SessionGroup] = ShardedDict()
        self.packed_groups = Blocks()

        # Derived from the sessions, and not stored:
        self.keys: ShardedDict[bytes, int] = ShardedDict()  # key -> id, except for packed results
        # priority << 128 | due_ms << 64 | id; at most the first session of each group
        self.ready = OrderedInts()
        self.groups = GroupQueues(self.ready)
        # time of parking << 64 | id. A parked schedule is left out, because it must not expire
        # unnoticed.
        self.parked = OrderedInts()
        self.expiry = 0  # the theme's entry in `Tables.expiring`; 0: none
        self.throttled_until_ms = 0  # no start before this time, to keep the pace; 0: now

        self.counts = [0] * len(Phase)  # number of sessions by phase
        self.size_bytes = 0
        self.done_bytes = 0  # the part of `size_bytes` that belongs to results
        self.discounts = SizeDiscounts()  # on `done_bytes`
        # The size of all results since this node loaded the theme. Only forecasts use it.
        self.finished_bytes = 0

        self.history = 0  # a `History`, from the policy or the deciding declaration
        self.keep_ms = 0  # copied from the deciding declaration
        self.id_index = IdIndex()  # ids of the theme's sessions, and of some removed sessions

    def group_of(self, session_id: int) -> str:
        """The name of a session's group, or empty."""
        record = self.grouped.get(session_id) if self.grouped.size else None
        if record is not None:
            return record.name
        name = self.packed_groups.get(session_id) if self.packed_groups.size else None
        return "" if name is None else name.decode()

    def group_bytes(self, session_id: int) -> int:
        """How much the group of a session adds to the session's size."""
        name = self.group_of(session_id)
        return GROUP_OVERHEAD_BYTES + len(name) if name else 0

    @property
    def has_room(self) -> bool:
        """Whether one more session may become active."""
        return not self.policy.max_active or self.counts[ACTIVE] < self.policy.max_active

    @property
    def can_serve(self) -> bool:
        """Whether Acquire can hand out one of the theme's sessions now."""
        is_free = not self.paused and not self.overflows and not self.throttled_until_ms
        return is_free and self.reindexing is None and len(self.ready) > 0 and self.has_room

    @property
    def next_id(self) -> int:
        """The session that Acquire hands out next. The theme must be able to serve."""
        session_id = (self.ready.first() or 0) & ID_MASK
        ranks = self.groups.ranks

        # If groups take turns, `ranks` decides which group is next.
        if ranks is not None and self.group_of(session_id):
            return (ranks.first() or 0) & ID_MASK
        return session_id

    @property
    def oldest_due_ms(self) -> int | None:
        """The earliest due time of the theme's ready sessions, or None if there are none.

        Checks only the `PRIORITIES_LOOKED_AT` most urgent priorities in use, and only the first
        session of each group, if the group may have one more active session.
        """
        oldest_ms = None
        place = self.ready.first()
        for _ in range(PRIORITIES_LOOKED_AT):
            if place is None:
                break
            due_ms = place >> ID_BITS & ID_MASK
            oldest_ms = due_ms if oldest_ms is None else min(oldest_ms, due_ms)

            # Skip to the oldest session of the next priority.
            place = self.ready.first_from((place >> PRIORITY_SHIFT) + 1 << PRIORITY_SHIFT)
        return oldest_ms

    @property
    def available_count(self) -> int:
        """About how many sessions Acquire can hand out now. May be too high with groups."""
        policy = self.policy
        count = self.counts[READY]
        if not self.can_serve:
            return 0

        if policy.max_active:
            count = min(count, policy.max_active - self.counts[ACTIVE])
        if self.grouped.size or self.packed_groups.size:
            if policy.max_active_per_group:
                count = min(count, policy.max_active_per_group * len(self.ready))
            if policy.max_starts_per_minute_per_group:
                per_group = starts_at_once(policy.max_starts_per_minute_per_group)
                count = min(count, per_group * len(self.ready))
        if policy.in_order:
            count = min(count, len(self.ready))
        if policy.max_starts_per_minute:
            count = min(count, starts_at_once(policy.max_starts_per_minute))
        return count

    @property
    def population(self) -> int:
        """The number of the theme's sessions, in any phase."""
        return sum(self.counts)

    @property
    def stored(self) -> int:
        """The number of the theme's sessions that wait for their due time or a message."""
        return self.counts[STORED] + self.counts[WAITING]

    @property
    def unfinished(self) -> int:
        """The number of the theme's sessions that are not done."""
        return sum(self.counts) - self.counts[DONE]

    @property
    def is_idle(self) -> bool:
        """Whether the theme has no sessions, no pause and no defaults. Its policy may matter."""
        if self.groups.paces.size or self.reindexing is not None:
            return False
        return not self.paused and not self.population and self.defaults is None


class Consumer(Record):
    """A holder of sessions. One heartbeat of the holder renews the leases of all its sessions."""

    __slots__ = ("buckets", "consumer_id", "groups", "population", "seen_ms")
    kind = CONSUMER
    changeable: ClassVar[tuple[str, ...]] = ("seen_ms",)

    def __init__(self, consumer_id: bytes, seen_ms: int) -> None:
        super().__init__()
        self.consumer_id = consumer_id
        self.seen_ms = seen_ms  # time of the last heartbeat or other request

        # Derived from the sessions, and not stored:
        self.population = 0  # number of sessions that the consumer holds
        # lease_ms -> ids of the sessions with that lease (as a dict, to keep their order). An empty
        # group stays until `LeaseCalendar` checks it.
        self.groups: dict[int, dict[int, None]] = {}
        self.buckets: dict[int, int] = {}  # lease_ms -> bucket of the group in `LeaseCalendar`


class Window(Record):
    """The recent batches of a proposer, all of its current incarnation.

    A window never expires, or a late retry would be applied twice. It is checked before any limit,
    so an applied batch is always answered as applied. The lowest sequence is dropped first.
    """

    __slots__ = ("answers", "floor", "incarnation", "proposer", "result_count")
    kind = WINDOW

    def __init__(self, proposer: str, incarnation: int) -> None:
        super().__init__()
        self.proposer = proposer
        self.incarnation = incarnation
        self.floor = -1  # batches up to this sequence number have no results here

        # Derived from the `Answers` records, and not stored:
        self.answers: dict[int, Answers] = {}  # by sequence
        self.result_count = 0  # the sum of `weight` over all answers


class Answers(Record):
    """The results of one batch."""

    __slots__ = ("failure", "proposer", "results", "sequence", "weight")
    kind = ANSWERS

    def __init__(
        self,
        proposer: str,
        sequence: int,
        results: tuple[Result, ...],
        failure: Failure | None,
    ) -> None:
        super().__init__()
        self.proposer = proposer
        self.sequence = sequence
        self.results = results
        self.failure = failure  # why the whole batch was refused; then `results` is empty
        self.weight = weight(results)


class Receipt(Record):
    """The result that is stored for an idempotency key."""

    __slots__ = ("expires_ms", "fingerprint", "key", "result", "size_bytes", "unused_id")
    kind = RECEIPT

    def __init__(
        self,
        key: bytes,
        fingerprint: bytes,
        expires_ms: int,
        result: Result,
        unused_id: int = 0,
    ) -> None:
        """`unused_id`: when the session with this id is first used, the key is dropped. 0: none."""
        self.mark = 0
        self.digest = 0
        self.captured = 0
        self.saved = NEVER

        self.unused_id = unused_id
        self.key = key
        self.fingerprint = fingerprint
        self.expires_ms = expires_ms
        self.result = result
        self.size_bytes = RECEIPT_OVERHEAD_BYTES * weight((result,)) + len(key)


class Session(Record):
    """A durable piece of work."""

    __slots__ = (
        "attempts",
        "chunks",
        "consumer",
        "created_ms",
        "data_digest",
        "digested_chunks",
        "epoch",
        "history",
        "key",
        "lease_bucket",
        "lease_ms",
        "phase",
        "place",
        "priority",
        "progress_ms",
        "revision",
        "session_id",
        "size_bytes",
        "theme",
        "touched_ms",
        "trace",
        "updated_ms",
    )
    kind = SESSION
    changeable: ClassVar[tuple[str, ...]] = (
        "key",
        "chunks",
        "size_bytes",
        "phase",
        "priority",
        "epoch",
        "revision",
        "attempts",
        "updated_ms",
        "place",
        "touched_ms",
        "history",
        "consumer",
        "lease_ms",
        "progress_ms",
    )

    def __init__(
        self,
        session_id: int,
        theme: Theme,
        key: bytes | None,
        chunks: list[bytes],
        size_bytes: int,
        priority: int,
        now_ms: int,
        trace: bytes = b"",
    ) -> None:
        self.mark = 0
        self.digest = 0
        self.captured = 0
        self.saved = NEVER

        self.session_id = session_id
        self.theme = theme
        self.key = key
        self.trace = trace
        self.chunks = chunks
        self.size_bytes = size_bytes  # includes all parts and overheads, except links

        self.phase = NOTHING
        self.priority = priority
        self.epoch = 0
        self.revision = 1
        self.attempts = 0

        self.created_ms = now_ms
        self.updated_ms = now_ms
        self.place = now_ms << ID_BITS | session_id  # due time and id, for `Tables.due_index`
        # Time of the last operation while active. After a hand-back: the due time to restore.
        self.touched_ms = now_ms
        self.history: tuple[HistoryEntry, ...] = ()

        # While active:
        self.consumer: Consumer | None = None
        self.lease_ms = 0  # copied from the policy, so that a policy change is O(1)
        self.progress_ms = 0
        # The session's bucket in `LeaseCalendar`; 0 if only its consumer's group has an entry.
        self.lease_bucket = 0

        # Chained digest of the first `digested_chunks` chunks.
        self.data_digest = 0
        self.digested_chunks = 0

    @property
    def group(self) -> str:
        """The name of the session's group, or empty."""
        return self.theme.group_of(self.session_id)

    @property
    def due_ms(self) -> int:
        """The session's current or last due time, or its creation time if it was never stored."""
        return self.place >> ID_BITS

    @due_ms.setter
    def due_ms(self, due_ms: int) -> None:
        self.place = due_ms << ID_BITS | self.session_id

    @property
    def data_bytes(self) -> int:
        """The total size of the session's chunks, messages and values; chunks have no overhead."""
        overhead_bytes = SESSION_OVERHEAD_BYTES + CHUNK_OVERHEAD_BYTES * len(self.chunks)
        overhead_bytes += self.history_bytes
        overhead_bytes += self.theme.group_bytes(self.session_id)
        return self.size_bytes - overhead_bytes - len(self.key or b"") - len(self.trace)

    @property
    def history_bytes(self) -> int:
        size_bytes = 0
        for entry in self.history:
            size_bytes += entry.size_bytes
        return size_bytes

    @property
    def deadline_ms(self) -> int:
        """When the session's lease expires, or its time limit for progress if that is earlier."""
        consumer = self.consumer
        seen_ms = self.touched_ms
        if consumer is not None and consumer.seen_ms > seen_ms:
            seen_ms = consumer.seen_ms
        deadline_ms = seen_ms + self.lease_ms
        if self.progress_ms:
            return min(deadline_ms, self.touched_ms + self.progress_ms)
        return deadline_ms

    @property
    def failures(self) -> int:
        """The number of consecutive failed attempts if the current attempt fails too."""
        failures = 1
        for entry in reversed(self.history):
            if entry.cause in {Cause.REPEATED, Cause.PAUSES_GROUP}:
                break
            if entry.cause not in SHUTDOWNS:
                failures += entry.times
        return min(failures, self.attempts)  # unparking resets `attempts`, but not the history

    @property
    def pauses_group(self) -> bool:
        """Whether the session pauses its group as long as it is not due."""
        return bool(self.history) and self.history[-1].cause in GROUP_PAUSES

    @property
    def last_reason(self) -> str:
        """The reason in the session's last history entry, or empty."""
        return self.history[-1].reason if self.history else ""

    @property
    def data(self) -> bytes:
        return b"".join(self.chunks)


class Message(Record):
    """A message to a session. Messages never change, and are dropped when the session is done.

    The next number follows from the newest message. So only `Handled` and `ParkMessage` may delete
    the newest message of an open session, because its `Inbox` then has the next number.
    """

    __slots__ = ("at_ms", "data", "name", "number", "session_id")
    kind = MESSAGE

    def __init__(self, session_id: int, number: int, name: str, data: bytes, at_ms: int) -> None:
        super().__init__()
        self.session_id = session_id
        self.number = number  # counts from 0 in each session
        self.name = name
        self.data = data
        self.at_ms = at_ms  # when the message was added; NEVER if that was below level 6

    @property
    def is_notice(self) -> bool:
        """Whether a link has sent the message. Below level 6, any client could use this name."""
        return self.name == NOTICE and self.at_ms != NEVER

    @property
    def size_bytes(self) -> int:
        """How much the message adds to the session's data size."""
        if self.is_notice:
            return NOTICE_BYTES
        return MESSAGE_OVERHEAD_BYTES + len(self.name) + len(self.data)


class Inbox(Record):
    """Marks where the unseen messages of an open session begin. A change makes a new record."""

    __slots__ = ("first_unseen", "session_id", "start", "start_number", "timeout_at_ms")
    kind = INBOX

    def __init__(
        self,
        session_id: int,
        first_unseen: int,
        start_number: int = 0,
        start: bytes | None = None,
        timeout_at_ms: int = 0,
    ) -> None:
        super().__init__()
        self.session_id = session_id
        self.first_unseen = first_unseen  # the next message's number if all messages were seen
        # The first unseen message that can begin a new session, and that session's data. Only
        # level 12 sets these: later levels have a `Start` for each such message.
        self.start_number = start_number
        self.start = start
        # When the last wait for a message ends, or has ended; 0: never. Unlike the due time, it
        # survives failures and early deliveries. An inbox with a `start` has none.
        self.timeout_at_ms = timeout_at_ms

    @property
    def size_bytes(self) -> int:
        """How much the inbox adds to the state's size. The session's limits do not count it."""
        return INBOX_BYTES + len(self.start or b"")


class Start(Record):
    """The `start` of consecutive messages that can begin the next session. It never changes."""

    __slots__ = ("data", "first_number", "last_number", "session_id")
    kind = START

    def __init__(self, session_id: int, first_number: int, last_number: int, data: bytes) -> None:
        super().__init__()
        self.session_id = session_id
        self.first_number = first_number
        self.last_number = last_number
        self.data = data

    @property
    def size_bytes(self) -> int:
        """How much the start adds to the state's size. The session's limits do not count it."""
        return START_OVERHEAD_BYTES + len(self.data)


class Superseded(Record):
    """Says that a result has lost its key to a `start`: see `superseded`."""

    __slots__ = ("key", "result_bytes", "session_id", "theme_id")
    kind = SUPERSEDED

    def __init__(self, session_id: int, key: bytes, theme_id: int, result_bytes: int) -> None:
        super().__init__()
        self.session_id = session_id
        self.key = key  # lets an erasure by key find the result

        # Derived from the session, and not stored:
        self.theme_id = theme_id
        self.result_bytes = result_bytes  # after its discount

    @property
    def size_bytes(self) -> int:
        return SUPERSEDED_BYTES + len(self.key)


class Value(Record):
    """A named value that a session has published. A new value is a new record."""

    __slots__ = ("at_ms", "data", "name", "session_id")
    kind = VALUE

    def __init__(self, session_id: int, name: str, data: bytes, at_ms: int) -> None:
        super().__init__()
        self.session_id = session_id
        self.name = name
        self.data = data
        self.at_ms = at_ms

    @property
    def size_bytes(self) -> int:
        """How much the value adds to the session's data size."""
        return VALUE_OVERHEAD_BYTES + len(self.name) + len(self.data)


class Parent(Record):
    """Names the generation of an open session's links that is still valid: see `links`."""

    __slots__ = ("generation", "session_id")
    kind = PARENT

    def __init__(self, session_id: int, generation: int) -> None:
        super().__init__()
        self.session_id = session_id
        self.generation = generation


class SessionLink(Record):
    """A link to the session `session_id` from one of its parents, which may no longer exist."""

    __slots__ = ("follows", "generation", "is_own", "notify", "parent_id", "session_id")
    kind = LINK
    changeable: ClassVar[tuple[str, ...]] = ("notify",)

    def __init__(
        self, session_id: int, parent_id: int, generation: int, notify: int, *, is_own: bool
    ) -> None:
        super().__init__()
        self.session_id = session_id
        self.parent_id = parent_id
        self.generation = generation
        self.notify = notify  # when the parent gets its next notice, such as `links.ON_END`
        self.is_own = is_own  # whether one transaction has created the session and the link
        self.follows = False  # whether it is an own job that is cancelled together with the parent


class SessionGroup(Record):
    """The group of a session, which never changes. Most sessions have no group."""

    __slots__ = ("name", "session_id", "theme")
    kind = GROUP

    def __init__(self, session_id: int, theme: Theme, name: str) -> None:
        super().__init__()
        self.session_id = session_id
        self.theme = theme
        self.name = name

    @property
    def size_bytes(self) -> int:
        return GROUP_OVERHEAD_BYTES + len(self.name)


class Turn(Record):
    """When Acquire has last served a group that takes turns. A new turn is a new record."""

    __slots__ = ("at_ms", "name", "number", "theme_id")
    kind = TURN

    def __init__(self, theme_id: int, name: str, at_ms: int, number: int) -> None:
        super().__init__()
        self.theme_id = theme_id
        self.name = name
        self.at_ms = at_ms
        self.number = number  # the value of `Tables.turn`


class Pace(Record):
    """Like `Theme.started_us`, for a group with a rate limit. A new start is a new record.

    It stays until a Tick drops it after that time, also if the group has no sessions.
    """

    __slots__ = ("group_hash", "name", "per_minute", "started_us", "theme_id", "throttled_until_ms")
    kind = PACE
    size_bytes: ClassVar[int] = PACE_BYTES

    def __init__(
        self,
        theme_id: int,
        group_hash: bytes,
        started_us: int,
        per_minute: int,
        throttled_until_ms: int,
    ) -> None:
        super().__init__()
        self.theme_id = theme_id
        self.group_hash = group_hash
        self.started_us = started_us
        self.per_minute = per_minute  # the pace counts only while its theme has this rate
        # As for a theme. But Ticks reset only a page of these, so the clock alone cannot tell.
        self.throttled_until_ms = throttled_until_ms
        self.name = ""  # not stored, but known while the group waits

    @property
    def wake_ms(self) -> int:
        """When the group may start a session again, or else when the record is dropped."""
        return self.throttled_until_ms or -(-self.started_us // 1000)  # rounded up


class OldPace(Pace):
    """A pace of level 15. It stores the group's name, and its start. The rest is derived."""

    __slots__ = ()
    kind = OLD_PACE
    size_bytes: ClassVar[int] = 0


class Reindexing(Record):
    """Says that the queues of a theme's groups do not follow its policy yet: see `reindexing`."""

    __slots__ = ("fills_line", "steps", "steps_left", "theme_id")
    kind = REINDEXING

    def __init__(self, theme_id: int, steps_left: int, fills_line: int) -> None:
        super().__init__()
        self.theme_id = theme_id
        self.steps_left = steps_left  # 0: no Tick has begun
        self.fills_line = fills_line  # 1: `in_order` is new, so each session is a step
        self.steps: Iterator[Any] = iter(())  # not stored: a loaded state needs none


class Bundle(Record):
    """Consecutive messages of an ended session that a Tick will park. It never changes."""

    __slots__ = ("data", "position", "session_id")
    kind = BUNDLE

    def __init__(self, session_id: int, position: int, data: bytes) -> None:
        super().__init__()
        self.session_id = session_id
        self.position = position  # its first message's index among the end's parked messages
        self.data = data  # see `parked_messages.bundle`

    @property
    def size_bytes(self) -> int:
        return BUNDLE_OVERHEAD_BYTES + len(self.data)


class ThemeName(Record):
    """The name of a theme. Names never change, and stay even if the theme has no sessions."""

    __slots__ = ("name", "theme_id")
    kind = NAME

    def __init__(self, theme_id: int, name: str) -> None:
        super().__init__()
        self.theme_id = theme_id
        self.name = name


class Declaration(Record):
    """One version of a function, as its workers have described it. It never changes."""

    kind = DECLARATION

    def __init__(
        self,
        theme_id: int,
        body_hash: str,
        number: int,
        first_ms: int,
        history: int,
        keep_ms: int,
        body: bytes,
    ) -> None:
        super().__init__()
        self.theme_id = theme_id
        self.body_hash = body_hash
        self.number = number  # rises with each new declaration of the function
        self.first_ms = first_ms
        self.history = history  # a `History`
        self.keep_ms = keep_ms
        self.body = body
        self.worker_count = 0  # derived from the workers, and not stored

    @property
    def identity(self) -> tuple[int, str]:
        """How a worker names the declaration."""
        return self.theme_id, self.body_hash

    @property
    def size_bytes(self) -> int:
        return DECLARATION_OVERHEAD_BYTES + len(self.body)


class Removal(NamedTuple):
    """How the session of a function's schedule has last ended."""

    is_abandoned: bool  # True: its worker gave the schedule up; False: somebody cancelled it
    at_ms: int
    has_begun: bool
    call: bytes  # the session's first chunk; empty if the chunk is too long


class Function(Record):
    """A theme that workers have declared: see `worker_operations`."""

    kind = FUNCTION
    changeable: ClassVar[tuple[str, ...]] = ("removal",)

    def __init__(self, theme_id: int, deciding_hash: str) -> None:
        super().__init__()
        self.theme_id = theme_id
        self.deciding_hash = deciding_hash
        self.removal: Removal | None = None
        self.declarations: list[Declaration] = []  # oldest first; derived, and not stored

    def find(self, body_hash: str) -> Declaration | None:
        for declaration in self.declarations:
            if declaration.body_hash == body_hash:
                return declaration
        return None

    @property
    def deciding(self) -> Declaration:
        """The newest live declaration. It stays when the last worker goes."""
        declaration = self.find(self.deciding_hash)
        if declaration is None:
            raise LookupError(f"function {self.theme_id} lacks its deciding declaration")
        return declaration

    @property
    def live(self) -> list[Declaration]:
        """The declarations that have a worker, newest first."""
        return [
            declaration for declaration in reversed(self.declarations) if declaration.worker_count
        ]

    @property
    def worker_count(self) -> int:
        return sum([declaration.worker_count for declaration in self.declarations])


class Worker(Record):
    """A process that has declared functions. A change makes a new record."""

    kind = WORKER

    def __init__(
        self,
        worker_id: bytes,
        name: str,
        host: str,
        release: str,
        slots: int,
        started_ms: int,
        declared: tuple[tuple[int, str], ...],
    ) -> None:
        super().__init__()
        self.worker_id = worker_id
        self.name = name
        self.host = host
        self.release = release
        self.slots = slots
        self.started_ms = started_ms
        self.declared = declared  # theme and hash of each declaration, sorted

    @property
    def size_bytes(self) -> int:
        """How much the worker and its pulse add to the state's size."""
        text_bytes = len(self.worker_id) + len(self.name) + len(self.host) + len(self.release)
        return WORKER_OVERHEAD_BYTES + text_bytes + DECLARED_BYTES * len(self.declared)


class Pulse(Record):
    """A worker's last heartbeat: the fields that each renewal changes."""

    kind = PULSE

    def __init__(self, worker_id: bytes, active: int, seen_ms: int, expires_ms: int) -> None:
        super().__init__()
        self.worker_id = worker_id
        self.active = active  # the number of the worker's runs
        self.seen_ms = seen_ms
        self.expires_ms = expires_ms


class Deletion(Record):
    """Says that rows of a session were deleted from the history: see `tombstones`."""

    __slots__ = ("expires_ms", "log_index", "only_details", "session_id")
    kind = DELETION

    def __init__(
        self, session_id: int, log_index: int, expires_ms: int, *, only_details: bool
    ) -> None:
        super().__init__()
        self.session_id = session_id
        self.only_details = only_details
        self.log_index = log_index
        self.expires_ms = expires_ms
