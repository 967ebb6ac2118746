"""Drives one state machine through its public interface: operations in, results out."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from ritornello_state import (
    LIMITS,
    Applied,
    Cause,
    Created,
    Failure,
    Item,
    Limits,
    Operation,
    StateMachine,
    encode,
    encode_batch,
)
from ritornello_state.checkpoints.layout import FIELDS
from ritornello_state.levels import LEVEL, LOWEST_LEVEL
from ritornello_state.members import MemberEntry, Members, encode_members
from ritornello_state.operations import (
    Acquire,
    Append,
    Await,
    Declare,
    DeleteHistory,
    Finish,
    Heartbeat,
    Idempotent,
    Link,
    NameTheme,
    New,
    Park,
    Pause,
    Publish,
    Remove,
    ResetFailures,
    Send,
    SetDefaults,
    SetLimits,
    SetPolicy,
    Store,
    Target,
    Tick,
    Txn,
)
from ritornello_state.parked_messages import UNRECEIVED, ParkedMessage
from ritornello_state.records import ANSWERS, CHECK, META, WINDOW


def level_entry(level: int) -> bytes:
    """The log entry that raises a cluster to this level."""
    return encode_members(Members("c", level, (MemberEntry("node-1", "", 1, is_voter=True),)))


def machine_at(level: int = LEVEL, limits: Limits = LIMITS) -> StateMachine:
    """An empty machine. An old level comes from a list of members, which its checkpoints need."""
    if level in {LOWEST_LEVEL, LEVEL}:
        return StateMachine(limits, level=level)
    machine = StateMachine(limits, level=LOWEST_LEVEL)
    machine.apply(1, level_entry(level))
    return machine


class Driver:
    """A machine with one proposer. Counts the log index and the proposer's sequence numbers.

    A new machine has the current rules. A test of an old rule passes its `level`.
    """

    def __init__(
        self,
        machine: StateMachine | None = None,
        *,
        level: int = LEVEL,
        proposer: str = "driver",
        incarnation: int = 1,
        term: int = 1,
    ) -> None:
        self.machine = machine_at(level) if machine is None else machine
        self.proposer = proposer
        self.incarnation = incarnation
        self.sequence = 0
        self.term = term
        self.batches: list[bytes] = []  # all applied batches

    def batch(self, *operations: Operation | bytes, term: int | None = None) -> bytes:
        """The next batch, not applied yet."""
        encoded = [one if isinstance(one, bytes) else encode(one) for one in operations]
        self.sequence += 1
        return encode_batch(
            self.proposer,
            self.incarnation,
            self.sequence,
            self.term if term is None else term,
            encoded,
        )

    def apply_bytes(self, data: bytes) -> Applied:
        """Apply any bytes at the next index."""
        self.batches.append(data)
        return self.machine.apply(self.machine.applied_index + 1, data)

    def raise_level(self, level: int) -> None:
        """Apply a list of members with at least this level."""
        self.apply_bytes(level_entry(max(level, self.machine.level)))

    def apply(self, *operations: Operation | bytes, term: int | None = None) -> Applied:
        """Apply operations as one batch."""
        return self.apply_bytes(self.batch(*operations, term=term))

    def results(self, *operations: Operation | bytes, term: int | None = None) -> tuple[Any, ...]:
        """Apply operations as one batch, and return their results. The batch must be accepted."""
        applied = self.apply(*operations, term=term)
        assert applied.failure is None, f"the batch was refused: {applied.failure!r}"
        return applied.results

    def do(self, operation: Operation | bytes, *, term: int | None = None) -> Any:
        """Apply one operation, and return its result or failure."""
        (result,) = self.results(operation, term=term)
        return result

    def succeed(self, operation: Operation, *, term: int | None = None) -> Any:
        """Apply one operation, which must succeed, and return its result."""
        result = self.do(operation, term=term)
        assert not isinstance(result, Failure), f"{operation} was refused: {result!r}"
        return result

    def new(self, theme: int = 7, **fields: Any) -> int:
        """Create a session, and return its id."""
        created: Created = self.succeed(New(theme, **fields))
        return created.session_id

    def epoch(self, target: Target) -> int:
        """The current epoch of an existing session."""
        session = self.machine.session(target)
        assert session is not None, f"there is no session {target}"
        return session.epoch

    def tick(self, now_ms: int) -> int:
        """Set the replicated time."""
        now: int = self.succeed(Tick(now_ms))
        return now

    def advance(self, by_ms: int) -> int:
        """Move the replicated time forward."""
        return self.tick(self.machine.now_ms + by_ms)


def everything(machine: StateMachine) -> list[Item]:
    """All items of a machine's state."""
    return [item for piece in machine.capture_everything().pieces() for item in piece]


def parked_messages(machine: StateMachine) -> list[ParkedMessage]:
    """All parked messages, oldest first."""
    ids = sorted(one.session_id for one in machine.sessions() if one.theme.theme_id == UNRECEIVED)
    return [machine.parked_message(id) for id in ids]


def indexed_keys(machine: StateMachine) -> int:
    """The number of entries in both indexes of keys."""
    buckets = machine._tables.packed_keys.buckets  # noqa: SLF001 - no answer shows a forgotten entry
    return sum(map(len, buckets.values())) + sum(theme.keys.size for theme in machine.themes())


def contents(machine: StateMachine) -> dict[tuple[int, object], object]:
    """All records of a machine, without its recorded answers and its index in the log.

    The result stays equal after a batch that changes nothing.
    """
    found: dict[tuple[int, object], object] = {}
    for item in everything(machine):
        fields = item.fields or ()
        if item.kind == META:
            place = FIELDS[META].index("applied_index")
            fields = (*fields[:place], *fields[place + 1 :])
        if item.kind not in (WINDOW, ANSWERS, CHECK):
            found[item.kind, item.identity] = (fields, item.chunks)
    return found


# A state with every kind of record and every phase.

PARKED_ID, STORED_ID, READY_ID, ACTIVE_ID, CONSUMED_ID, REMOVED_ID = 1, 2, 3, 4, 5, 6
WAITING_ID, DONE_ID = 11, 12
RICH_THEME, PAUSED_THEME = 7, 8
PACED_THEME = 10
RICH_KEYS = {PARKED_ID: b"parked", STORED_ID: b"stored", READY_ID: b"ready", ACTIVE_ID: b"active"}
RICH_NOW_MS = 1_000_000
RICH_CONSUMER = b"consumer-1"
RICH_WORKER = b"worker-1"


def rich_batches(level: int = LEVEL) -> list[bytes]:
    """The batches that create a state with every kind of record and every phase.

    From an old `level`, they raise it whenever the next operations need that.
    """
    driver = Driver(level=level, proposer="rich")
    driver.raise_level(5)
    driver.apply(
        Tick(RICH_NOW_MS),
        SetPolicy(RICH_THEME, (("max_attempts", 9), ("backoff", 1), ("progress_ms", 600_000))),
    )
    for session_id, key in RICH_KEYS.items():
        made = driver.new(RICH_THEME, key=key, data=b"first", priority=session_id)
        assert made == session_id
    driver.apply(
        New(RICH_THEME, data=b"consumed", consumer=RICH_CONSUMER),
        New(PAUSED_THEME, key=b"gone soon", repeat_after_ms=0),
        Append(PARKED_ID, 1, b"second"),
        Park(PARKED_ID, 1, "enough"),
        Store(STORED_ID, 1, 3_600_000, Cause.FAILED, "no answer"),
        Store(READY_ID, 1, 0, Cause.SHUTDOWN),
        Heartbeat(RICH_CONSUMER),
        Remove(REMOVED_ID, None),
        Pause(PAUSED_THEME),
        New(PAUSED_THEME, repeat_after_ms=0),
        Idempotent(b"receipt", 3_600_000, New(PAUSED_THEME, key=b"once", repeat_after_ms=60_000)),
        Txn((New(9, repeat_after_ms=1000), New(9, data=b"pair"))),
        New(RICH_THEME, key=b"waiting"),
        New(RICH_THEME, key=b"done"),
        Await(WAITING_ID, 1, 0, 3_600_000),
        Finish(DONE_ID, 1, b"result", 3_600_000),
        Send(CONSUMED_ID, "paid", b"999"),
        NameTheme(RICH_THEME, "ship"),
        SetPolicy(9, (("max_active_per_group", 2), ("max_starts_per_minute", 60))),
        SetDefaults(9, (("max_active_per_group", 1), ("repeat_ms", 1000))),
        New(9, repeat_after_ms=0, group="ann"),
        Acquire((9,)),
    )
    driver.raise_level(6)
    driver.apply(
        Send(STORED_ID, "timed"),
        Publish(CONSUMED_ID, 1, "url", b"here"),
        ResetFailures(CONSUMED_ID, 1),
        Link(WAITING_ID, (ACTIVE_ID, CONSUMED_ID, DONE_ID), 1),
        SetPolicy(9, (("in_order", 1),)),
    )
    driver.raise_level(7)
    driver.apply(
        Declare(RICH_WORKER, "h:1", "h", "0.7.0", 10, new=((RICH_THEME, "ship", 2, 1000, b"{}"),)),
        New(RICH_THEME, b"schedule", b"call", repeat_after_ms=0),
        Remove((RICH_THEME, b"schedule"), None),
        DeleteHistory(REMOVED_ID, 3_600_000),
        SetPolicy(9, (("history", 2),)),
    )
    driver.raise_level(11)
    driver.advance(1000)
    driver.apply(
        SetPolicy(9, (("take_turns", 1), ("keep_parked_ms", 3_600_000))),
        New(9, priority=0, repeat_after_ms=0, group="bob"),
        Acquire((9,)),
    )
    driver.raise_level(12)
    driver.apply(Send((RICH_THEME, RICH_KEYS[PARKED_ID]), "late", b"data", b"start"))
    driver.raise_level(13)
    renewed = PAUSED_THEME, b"renewed"
    driver.apply(Send((RICH_THEME, RICH_KEYS[PARKED_ID]), "later", start=b"other"), New(*renewed))
    driver.apply(
        Finish(renewed, driver.epoch(renewed), b"result", 3_600_000),
        Send(renewed, "again", start=b""),
    )
    driver.raise_level(15)
    driver.apply(
        SetPolicy(PACED_THEME, (("max_starts_per_minute_per_group", 1),)),
        New(PACED_THEME, repeat_after_ms=0, group="ann"),
        Acquire((PACED_THEME,)),
    )
    driver.raise_level(16)
    ended = PACED_THEME, b"ended"
    driver.apply(New(*ended), *[Send(ended, "unreceived")] * 2)
    driver.apply(
        SetLimits((("tick_page", 1),)),
        Remove(ended, driver.epoch(ended)),
        SetPolicy(PACED_THEME, (("take_turns", 1),)),
        SetLimits((("tick_page", LIMITS.tick_page),)),
    )
    return driver.batches


def replay(
    batches: Iterable[bytes], limits: Limits = LIMITS, *, level: int = LEVEL
) -> StateMachine:
    """A new machine that has applied these batches."""
    machine = machine_at(level, limits)
    for index, batch in enumerate(batches, machine.applied_index + 1):
        machine.apply(index, batch)
    return machine


def add_defect(machine: StateMachine) -> None:
    """Let each operation raise RuntimeError after its changes, also in a compiled machine."""

    def fail(handler: Callable[..., object], operation: object) -> None:
        handler(operation)
        raise RuntimeError("a defect after some changes")

    for by_code in machine._handlers[tuple].values():  # noqa: SLF001
        by_code.update({code: partial(fail, handler) for code, handler in by_code.items()})
