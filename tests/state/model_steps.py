"""Chooses random steps for `model_run`, preferably ones that conflict with each other.

There are few themes, keys, consumers and proposers, the limits are small, and Ticks often go to the
exact time of an event. So rare cases happen often.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from random import Random
from typing import TypeVar

from ritornello_state import LIMITS, Cause, OnConflict, Phase
from ritornello_state import operations as op
from ritornello_state.apply.worker_operations import hash_of
from ritornello_state.errors import Malformed, TxnAborted, UnknownOperation, UnsupportedVersion
from ritornello_state.limits import (
    DAY_MS,
    LIMIT_RANGES,
    MIB,
    NAME_CHARS_MAX,
    PRIORITY_MAX,
    SEQUENCE_MAX,
    THEME_MAX,
    TIME_MAX_MS,
    TRACE_BYTES_MAX,
    Range,
)
from ritornello_state.operations import (
    Acquire,
    AcquireSession,
    Append,
    Await,
    Barrier,
    Behind,
    Claim,
    Finish,
    ForgetProposer,
    Heartbeat,
    Idempotent,
    Link,
    NameTheme,
    New,
    Operation,
    Park,
    Pause,
    Publish,
    Release,
    Remove,
    Replace,
    ResetFailures,
    ResetPolicy,
    Resume,
    Send,
    SetDefaults,
    SetLimits,
    SetPolicy,
    SetValues,
    Store,
    Target,
    Tick,
    Touch,
    Txn,
    Unpark,
)
from ritornello_state.policy import POLICY_RANGES
from ritornello_state.records import CANCEL, ERROR, NOTICE, SCHEDULE_KEY
from tests.state.model import (
    ASLEEP,
    CONFIRMING,
    GROUP_SETTINGS,
    IN_IDEMPOTENT,
    IN_TXN,
    MALFORMED,
    ON_FUNCTIONS,
    SMALL_INBOX,
    UNSTARTED,
    Asked,
    ModelSession,
    Raw,
)
from tests.state.model_run import (
    Abandon,
    Batch,
    BeginCapture,
    Compare,
    Coverage,
    FindStale,
    Junk,
    ReadCapture,
    Restart,
    Run,
    Step,
    Swap,
    failure_of_script,
    shorten,
)
from tests.state.model_workers import DeclaringModel

T = TypeVar("T")

_LONG_TRACES = (b"t" * TRACE_BYTES_MAX, b"t" * (TRACE_BYTES_MAX + 1))
MANY = 1_000_000
POPULATION = 25
_CALL = b'{"function":"n"}'  # makes a run of a session, if its theme is declared or has this name

_JUNK: tuple[Junk, ...] = (
    Junk(b"", Malformed),
    Junk(b"\x96\x01", Malformed),
    Junk(b"\xc1\xff\x00", Malformed),
    Junk(b"\x96\x01\xa1a\x00\x00\x00\x80", Malformed),  # the operations are a map, not an array
    Junk(b"\x96\x01\xa1z\x00\x00\x00\x91", Malformed),  # an operation is missing
    Junk(b"\x96\x01\xa1a\x00\xff\x00\x90", Malformed),  # sequence -1
    Junk(b"\x97\x02\xa1a\x00\x00\x00\x90\xc0", UnsupportedVersion),
)
_RAW: tuple[Raw, ...] = (
    Raw(b"\x91\x63", UnknownOperation(99)),
    Raw(b"\x91\xff", UnknownOperation(-1)),
    Raw(b"\x90", MALFORMED),
    Raw(b"\xc0", MALFORMED),
    Raw(b"\x91\x01", MALFORMED),  # New without fields
    Raw(b"\x92\x11\x05", MALFORMED),  # Heartbeat of 5
    Raw(b"\x94\x06\x91\xa1a\x01\xc0", MALFORMED),  # Acquire of themes ("a",)
    Raw(b"\x95\x02\x91\x01\xc0\xc4\x00\xc0", MALFORMED),  # Append to (1,)
    Raw(b"\x93\x0b\x01\x91\x91\xa1a", MALFORMED),  # SetPolicy with (("a",),)
    Raw(b"\x92\x0e\x91\x91\x63", TxnAborted(0, UnknownOperation(99))),
    Raw(b"\x92\x0e\x91\x05", TxnAborted(0, MALFORMED)),
)

_SMALL_LIMITS: dict[str, tuple[int, ...]] = {
    "batch_bytes": (64 * 1024,),
    "batch_operations": (2, 3),
    "batch_acquired": (1, 2, 3),
    "txn_operations": (1, 2, 3),
    "chunk_bytes": (1, 2, 20),
    "session_bytes": (1, 3, 22, 800),
    "session_chunks": (1, 2, 3),
    "key_bytes": (1, 2),
    "consumer_bytes": (1,),
    "reason_chars": (0, 1, 2),
    "history_entries": (1, 2, 3),
    "repeat_after_ms": (1, 100, 1000),
    "themes": (1, 2, 3, 4),
    "consumers": (1, 2, 3),
    "acquire_count": (1, 2),
    "acquire_themes": (1, 2),
    "proposers": (3,),
    "window_batches": (1, 2, 4),
    "window_results": (1, 2, 5, 9),
    "receipts": (0, 1, 2),
    "receipt_bytes": (1,),
    "receipt_expires_after_ms": (1, 400),
    "tick_page": (1, 1, 2, 3),
    "state_bytes": (MIB,),
}
_POLICIES: dict[str, tuple[int, ...]] = {
    "repeat_ms": (0, 1, 10, 300, 10_000),
    "backoff": (0, 1),
    "repeat_cap_ms": (1, 50, 1000),
    "jitter_permille": (0, 100, 1000),
    "lease_ms": (100, 128, 200, 1000),
    "progress_ms": (0, 1, 150, 500),
    "max_attempts": (0, 1, 2, 3),
    "max_active": (0, 1, 2),
    "max_sessions": (0, 2, 4),
    "max_active_per_group": (1, 1, 2),
    # The first value allows one start in 20 s, which is longer than most runs.
    "max_starts_per_minute": (3, 60, 300, 600),
    "max_starts_per_minute_per_group": (3, 60, 300, 600),
    "in_order": (1,),
    "history": (1, 2, 3, 3, 4),
    "take_turns": (1,),
    "keep_parked_ms": (1, 100, 1000),
}
# These limits are set more often, because they only matter in themes with several sessions.
_SHARING: tuple[str, ...] = (
    "max_active_per_group",
    "max_starts_per_minute",
    "max_starts_per_minute_per_group",
    "in_order",
    "in_order",
)
_SHARING += ("take_turns", "take_turns", "take_turns", "keep_parked_ms", "keep_parked_ms")

_WEIGHTS: dict[type[Operation | Raw], float] = {
    New: 16,
    Append: 7,
    Replace: 5,
    Remove: 6,
    Store: 20,
    Acquire: 10,
    AcquireSession: 6,
    Touch: 7,
    Park: 4,
    Unpark: 4,
    SetPolicy: 4,
    SetDefaults: 2,
    ResetPolicy: 1,
    Pause: 1,
    Resume: 2,
    Txn: 8,
    Tick: 9,
    Barrier: 1,
    Heartbeat: 4,
    Idempotent: 14,
    SetLimits: 3,
    ForgetProposer: 1,
    Release: 4,
    Claim: 5,
    Behind: 0.5,
    Finish: 6,
    Send: 12,
    Await: 8,
    NameTheme: 1,
    Link: 16,
    Publish: 5,
    SetValues: 4,
    ResetFailures: 3,
    op.Declare: 8,
    op.Renew: 2,
    op.Leave: 2,
    op.ForgetFunction: 1,
    op.DeleteHistory: 1,
    op.Erase: 1,
    op.ShortenKeep: 2,
    op.Signed: 3,
    op.Handled: 5,
    op.Received: 2,
    op.Cancel: 4,
    op.SetPriority: 4,
    op.Saving: 3,
    op.WithoutMessages: 2,
    op.Abandon: 3,
    op.RemoveMany: 2,
    Raw: 1,
}

_ON_SESSION = (
    *(Append, Replace, Remove, Store, AcquireSession, Touch, Claim, Park, Unpark),
    *(Finish, Send, Await, Link, Publish, SetValues, ResetFailures, op.Cancel, op.SetPriority),
)

# The operations that usually succeed in each phase, so that most attempts have an effect.
_USUAL_OPERATIONS: dict[Phase, tuple[type[Operation], ...]] = {
    Phase.STORED: (AcquireSession, Append, Replace, Remove, Store, New, Send, Link),
    Phase.READY: (AcquireSession, Append, Replace, Remove, Store, New, Send, Link),
    Phase.ACTIVE: (
        *(Append, Replace, Touch, Claim, Remove, Store, Store, Store, Store, Park),
        *(Finish, Send, Await, Await, Link, Publish, SetValues, ResetFailures),
    ),
    Phase.PARKED: (Unpark, Unpark, Remove, Send, Link),
    Phase.WAITING: (AcquireSession, Append, Replace, Remove, Store, Store, New, New, Send, Link),
    Phase.DONE: (Remove, New, New, Send),
}


class Writer:
    """Chooses the steps of a run with `random`.

    Each run uses some operations and limits often, and others rarely or never (Groce et al., Swarm
    Testing, 2012). This finds defects that need many operations of one kind.
    """

    def __init__(self, run: Run, random: Random) -> None:
        self.run = run
        self.random = random
        self._weights = {
            kind: weight * random.choice((0.1, 0.5, 1, 1, 4)) for kind, weight in _WEIGHTS.items()
        }
        self._limits = random.sample(
            tuple(_SMALL_LIMITS), random.choice((1, 3, 6, len(_SMALL_LIMITS)))
        )
        self._incarnations: Counter[str] = Counter()
        self._sequences: Counter[str] = Counter()
        self._recent: list[Batch] = []
        self._idempotent: list[Idempotent] = []

    @property
    def model(self) -> DeclaringModel:
        return self.run.model

    # Chances

    def chance(self, percent: float) -> bool:
        return self.random.random() * 100 < percent

    def mostly(self, usual: T, percent: float, *others: T) -> T:
        """Return `usual`, or with this probability one of `others`."""
        return self.random.choice(others) if self.chance(percent) else usual

    # Steps

    def step(self) -> Step:
        kinds = (
            (self.batch, 70),
            (self.converse, 14),
            (self.park_message, 2),
            (self.cancel_run, 1.5),
            (self.interrupt, 4),
            (self.overflow, 4),
            (self.flood, 3),
            (self.erase_parked, 4),
            (self.regroup, 10),
            (self.tick, 9),
            (self.reap, 4),
            (self.redeliver, 5),
            (self.junk, 0.7),
            (self.compare, 4),
            (self.begin_capture, 3),
            (self.read_capture, 18),
            (self.abandon, 0.7),
            (self.find_stale, 5),
            (self.restart, 1),
            (self.swap, 0.7),
        )
        makers = [maker for maker, _ in kinds]
        [maker] = self.random.choices(makers, [weight for _, weight in kinds])
        return maker()

    def batch(self) -> Step:
        count = self.random.choice((0, 1, 1, 1, 1, 2, 2, 3, 4, 6))
        return self._send([self.operation() for _ in range(count)])

    def tick(self) -> Step:
        return self._send([self._tick()])

    def converse(self) -> Step:
        """Send late messages to a held session, and then end its turn."""
        random = self.random
        if self.model.find((1, b"f")):
            return self._send([Remove((1, b"f"), None), SetLimits((("state_bytes", 64 * MIB),))])
        keyed = [session for session in self._sessions() if session.key]
        held = [session for session in keyed if session.phase is Phase.ACTIVE]
        if not held:
            taken = [AcquireSession(session.session_id) for session in keyed[-3:]]
            return self._send([New(self._theme(), b"k", self.mostly(b"", 20, _CALL)), *taken])

        session = random.choice(held)
        theme, key = target = session.theme, session.key or b""
        starts = random.choices((None, b"", b"start", _CALL), k=random.choice((0, 1, 1, 2, 3)))
        late = [Send(target, self.mostly("n", 10, CANCEL), self._data(), start) for start in starts]
        verdict = self._verdict(session, len(late))
        follower = random.choice((New(theme, key), New(theme, key, repeat_after_ms=50), *late))
        grows = Append(target, session.epoch, bytes(random.choice((1, 80_000, 200_000))))
        expiry = SetPolicy(theme, (("keep_parked_ms", 1),))
        endings: list[list[Asked]] = [
            [verdict],
            [verdict, AcquireSession(target)],
            [Txn((verdict,))],
            [Txn((verdict, follower))],
            [Txn((*late, verdict, Append(MANY, None, b"")))],
            [expiry, Park(target, session.epoch), Tick(self.model.now_ms + 1)],
            [op.Erase((session.session_id,), 300)],
            [verdict, op.Erase((session.session_id,), 300)],
            [verdict, Tick(self.model.now_ms + 30 * DAY_MS)],
            [follower],
            self._in_full_state(verdict),
            self._in_full_state(Txn((random.choice((follower, grows)), verdict, follower))),
            self._in_full_state(grows),
            self._in_full_state(verdict)[:3],  # the batch ends in a full state
        ]
        [ending] = random.choices(endings, (6, 4, 2, 4, 3, 3, 1, 1, 0.3, 1, 1, 1, 0.5, 0.5))
        return self._send([*late, *ending])

    def park_message(self) -> Step:
        """The holder of a conversation parks a message, usually a delivered message."""
        random = self.random
        held = [one for one in self._sessions() if one.phase is Phase.ACTIVE and one.messages]
        if not held:
            target = self._theme(), b"k"
            starts = random.choices((None, b"start"), k=2)
            sends = [Send(target, "n", self._data(), start) for start in (b"", *starts)]
            return self._send([*sends, AcquireSession(target)])

        session = random.choice(held)
        number = self.mostly(random.choice(tuple(session.messages)), 10, session.next_message)
        epoch = self.mostly(session.epoch, 5, session.epoch - 1)
        parking = op.ParkMessage(session.session_id, epoch, number, self._reason())
        again = AcquireSession(session.session_id)
        return self._send(
            random.choice(([parking], [parking, again], self._in_full_state(parking)))
        )

    def cancel_run(self) -> Step:
        """Cancel a run just before or after its worker puts it to sleep."""
        runs = [one for one in self._sessions() if self.model.is_run(one)]
        held = [run for run in runs if run.phase is Phase.ACTIVE]
        if not held:
            return self._send([NameTheme(1, "n"), New(1, data=_CALL)])

        run = self.random.choice(held)
        operations = [Send(run.session_id, CANCEL), Store(run.session_id, run.epoch, 300)]
        return self._send(self.random.sample(operations, 2))

    def flood(self) -> Step:
        """Give new sessions large inboxes, and pass over them in an entry with a small page."""
        random, theme = self.random, self.random.choice((3, 4))
        if len(self._sessions()) > POPULATION:
            return self.erase_parked()

        first = self.model.state.last_session_id + 1
        ids = range(first, first + random.choice((1, 2, 3, 3)))
        starts = random.choice(((None,), (None, None, None, b"start"), (b"start",)))
        restore = SetLimits((("session_chunks", LIMITS.session_chunks),))
        operations: list[Asked] = [restore]
        for session_id in ids:
            target = theme, b"%d" % session_id
            operations.append(New(*target, self.mostly(b"", 25, _CALL), consumer=b"flooded"))
            for _ in range(SMALL_INBOX + random.choice((0, 1, 1, 3))):
                name = self.mostly("n", 5, CANCEL)
                operations.append(Send(target, name, b"", random.choice(starts)))

        ends = [self._pass_over(session_id) for session_id in ids]
        cancels = [op.Cancel(session_id) for session_id in ids]
        parks = [Park(session_id, self.model.state.key_epoch + 1) for session_id in ids]
        expiry = SetPolicy(theme, (("keep_parked_ms", 1),))
        endings: list[list[Asked]] = [
            [*ends],
            [*ends, self._pass_over(first)],
            [*ends, op.Erase(tuple(ids), 300)],
            [ends[0], Txn(tuple(ends[1:]))],
            [Txn((*ends, Append(MANY, None, b""))), *ends],
            [
                SetLimits((("session_chunks", random.choice((8, 9, 20))),)),
                Txn(tuple(ends)),
                restore,
            ],
            [*cancels, Release(b"flooded", 3)],
            [expiry, *parks, Tick(self.model.now_ms + 1)],
        ]
        return self._send([*operations, self._set_page(), *random.choice(endings)])

    def _pass_over(self, session_id: int) -> Operation:
        held = session_id, self.model.state.key_epoch + 1
        return self.random.choice(
            (
                *(Remove(*held), Remove(session_id, None), Finish(*held, b"", 300)),
                *(op.Cancel(session_id, 1), op.Received((1, 2), Remove(*held))),
                *(op.Handled(2, Store(*held)), Replace(*held, b"", None, (0,))),
                *(op.Saving(*held, b"", 1, 0), Await(*held, 0)),
            )
        )

    def erase_parked(self) -> Step:
        """Erase the sessions that have left parked messages, or these would fill the state."""
        keys = {one.lost_key for one in self._sessions() if one.is_message and one.lost_key}
        ids = sorted(int(key, 16) for key in keys)
        return self._send([self._set_page(), op.Erase(tuple(ids), 300)])

    def regroup(self) -> Step:
        """Change the settings for groups, or go on with the work of a theme with many groups."""
        random, theme = self.random, self.mostly(2, 20, 1)
        names = random.sample(GROUP_SETTINGS, random.choice((1, 1, 2)))
        settings = [(name, self.mostly(random.choice(_POLICIES[name]), 35, 0)) for name in names]
        change = SetPolicy(theme, tuple(settings))
        news = [
            New(theme, repeat_after_ms=self.mostly(0, 20, 50), group=group)
            for group in random.choices("abcdg", k=max(7 - len(self.model.of_theme(theme)), 0))
        ]
        held = [(one.session_id, one.epoch) for one in self.model.of_theme(theme, Phase.ACTIVE)]
        ends = [
            random.choice((Remove(*one), Store(*one, 0, Cause.SHUTDOWN, self._reason())))
            for one in held[:3]
        ]
        take = Acquire((theme,), random.choice((1, 3, 5)))
        parts: list[list[Asked]] = [
            [self._set_page(), change],
            [change],
            [take],
            [take],
            [*ends],
            [Txn((take, *ends, *news[:1], Append(MANY, None, b"")))],
            [self._tick()],
            [self._tick(), take],
        ]
        return self._send([*news, *chain.from_iterable(random.sample(parts, 3))])

    def _set_page(self) -> SetLimits:
        return SetLimits((("tick_page", self.random.choice((1, 1, 1, 2, 3, 8, LIMITS.tick_page))),))

    def _verdict(self, session: ModelSession, late_count: int = 0) -> Operation:
        held = session.session_id, session.epoch
        verdict = self.random.choice(
            (Remove(*held), Finish(*held), Finish(*held, b"a", 300), Store(*held, self._repeat()))
        )
        if self.chance(40):
            numbers = range(session.next_message + late_count)
            return op.Received(tuple(number for number in numbers if self.chance(60)), verdict)
        handled = self.mostly(self._seen(session), 30, session.first_unseen, None)
        if isinstance(verdict, Store) and self.chance(30):
            return op.Saving(*held, b"state", handled, verdict.repeat_after_ms)
        return verdict if handled is None else op.Handled(handled, verdict)

    def _in_full_state(self, verdict: Operation) -> list[Asked]:
        return [
            New(1, b"f", bytes(MIB), repeat_after_ms=0),
            SetLimits((("state_bytes", MIB),)),
            verdict,
            SetLimits((("state_bytes", self.model.limits.state_bytes),)),
            Remove((1, b"f"), None),
        ]

    def overflow(self) -> Step:
        """Finish a session with a large result in a small state, and ask for the next one."""
        theme = self.random.choice((1, 2))
        held = self.model.state.last_session_id + 1, 1
        finish = Finish(*held, bytes(self.random.choice((1, 400_000, MIB))), 300)
        waiting = held[0] + 1
        take = AcquireSession(waiting)
        verdict = self.random.choice((finish, Txn((finish,)), Txn((finish, Remove(MANY, None)))))
        follower = self.random.choice((Acquire((1, 2), 2), take, Txn((take, Park(waiting, 1)))))
        return self._send(
            [
                *(SetLimits((("state_bytes", 64 * MIB),)), New(theme)),
                *(New(theme, repeat_after_ms=0), SetLimits((("state_bytes", MIB),))),
                *(verdict, follower),
            ]
        )

    def interrupt(self) -> Step:
        """Give a held session back without a pause, and often take it again at once."""
        held = [session for session in self._sessions() if session.phase is Phase.ACTIVE]
        if not held:
            return self._send([Acquire((1, 2), 3)])

        session = self.random.choice(held)
        operations: list[Asked] = []
        for epoch in range(session.epoch, session.epoch + self.random.choice((1, 1, 2, 7))):
            cause = self.mostly(Cause.SHUTDOWN, 30, Cause.FAILED)
            if self.chance(20):
                operations.append(ResetFailures(session.session_id, epoch))
            reason = self._reason()
            after_ms = self.random.choice((0, 1, 300)) if reason.startswith(UNSTARTED) else 0
            operations.append(Store(session.session_id, epoch, after_ms, cause, reason))
            operations.append(AcquireSession(session.session_id))
        return self._send(operations[:-1])

    def reap(self) -> Step:
        """Store stale sessions, like the reaper. A Store of another session must be refused."""
        active = [one for one in self._sessions() if one.phase is Phase.ACTIVE]
        stale = self.model.stale()
        found = [one for one in active if one.session_id in stale or self.chance(20)]
        return self._send([self._store(one, one.epoch, Cause.STALE) for one in found[:4]])

    def redeliver(self) -> Step:
        return self.random.choice(self._recent) if self._recent else self.batch()

    def junk(self) -> Step:
        return self.random.choice(_JUNK)

    def compare(self) -> Step:
        return Compare()

    def begin_capture(self) -> Step:
        return BeginCapture(self._node(), self.chance(30), self.chance(50))

    def read_capture(self) -> Step:
        return ReadCapture(self._node(), self.random.choice((1, 300, 1000, 5000, MANY)))

    def find_stale(self) -> Step:
        return FindStale()

    def abandon(self) -> Step:
        return Abandon(self._node(), self.chance(50))

    def restart(self) -> Step:
        return Restart(self._node())

    def swap(self) -> Step:
        return Swap()

    def _node(self) -> int:
        return self.random.randrange(len(self.run.nodes))

    def _send(self, operations: list[Asked]) -> Batch:
        proposer = self.random.choice(("a", "a", "b", "b", "cc", "d"))
        proposer = self.mostly(proposer, 0.5, "", "x" * 65)
        window = self.model.windows.get(proposer)
        forgotten = window is not None and window.floor == SEQUENCE_MAX
        if self.chance(50 if forgotten else 1.5):
            self._incarnations[proposer] += 1
            self._sequences[proposer] = 0
        incarnation = self._incarnations[proposer] - self.mostly(0, 1.5, 1)
        self._sequences[proposer] += self.mostly(1, 5, 2, 3)
        # Earlier sequence numbers may be unused, repeated, or below the window's floor.
        sequence = self._sequences[proposer] - self.mostly(0, 4, 1, 2, 5, 40)
        if operations and self.chance(20):
            operations = [self._behind(len(operations), max(sequence, 0)), *operations]
        batch = Batch(
            proposer,
            max(incarnation, 0),
            max(sequence, 0),
            max(self.model.term + self.mostly(0, 7, -1, 1), 0),
            tuple(operations),
            watched=self.chance(10),
        )
        self._recent = [*self._recent[-9:], batch]
        return batch

    def _behind(self, count: int, sequence: int) -> Behind:
        """Make some operations depend on others, which are in this batch or an earlier one."""
        random = self.random
        positions = random.sample(range(1, count + 1), random.randint(0, count))
        return Behind(
            tuple(
                (one, sequence - random.choice((0, 0, 0, 1, 1, 2)), random.randint(0, one))
                for one in positions
            )
        )

    # Operations

    def operation(self) -> Asked:
        [kind] = self.random.choices(tuple(self._weights), tuple(self._weights.values()))
        return self._make(kind)

    def _inside(self, allowed: Sequence[type[Operation]]) -> Operation:
        if self.chance(3):
            return self.random.choice(
                (Tick(0), Barrier(), Heartbeat(b"c"), SetLimits(()), Release(b"c", 1))
            )
        [kind] = self.random.choices(allowed, [self._weights[one] for one in allowed])
        made = self._make(kind)
        assert isinstance(made, Operation)
        return made

    def _make(self, kind: type[Asked]) -> Asked:
        random = self.random
        if kind in _ON_SESSION:
            return self._on_session(kind)
        if kind in {*ON_FUNCTIONS, op.Erase, op.ShortenKeep}:
            return self._on_functions(kind)
        match kind.__name__:
            case "New":
                if len(self._sessions()) < POPULATION:
                    return self._new()
                return self._on_session(Remove)
            case "Behind":
                return Behind(())  # rarely the first operation, so usually refused
            case "Acquire":
                themes = [self._theme() for _ in range(random.choice((1, 1, 2, 3)))]
                return Acquire(
                    tuple(self.mostly(themes, 2, [])),
                    self.mostly(random.choice((1, 1, 2, 3, 5)), 3, 0, -1, 2000),
                    self._consumer(),
                )
            case "SetPolicy":
                names = (*_POLICIES, *_SHARING)
                return SetPolicy(self._theme(), self._settings(names, _POLICIES, POLICY_RANGES))
            case "SetDefaults":
                settings = self._settings((*_POLICIES, *_SHARING), _POLICIES, POLICY_RANGES)
                return SetDefaults(self._theme(), self.mostly(settings, 20, ()))
            case "ResetPolicy":
                name = random.choice((*_POLICIES, *_SHARING))
                return ResetPolicy(self._theme(), self.mostly(name, 3, "colour"))
            case "Pause":
                return Pause(self._theme())
            case "Resume":
                return Resume(self._theme())
            case "Txn":
                return self._txn()
            case "Tick":
                return self._tick()
            case "Barrier":
                return Barrier()
            case "Heartbeat":
                return Heartbeat(self._consumer() or b"c")
            case "Idempotent":
                return self._make_idempotent()
            case "Signed":
                inner = self._inside((Remove, Send, Txn, Idempotent))
                if isinstance(inner, Send) and self.chance(50):
                    inner = Send(inner.target, "ritornello.cancel")
                return op.Signed(random.choice(("anna", "")), inner)
            case "RemoveMany":
                return self._remove_many()
            case "WithoutMessages":
                return op.WithoutMessages(self._inside((Acquire, AcquireSession)))
            case "Handled":
                handled = self.mostly(0, 50, -1, 1, 1, 2)
                return op.Handled(handled, self._inside((Remove, Finish, Store)))
            case "Saving":
                return self._saving()
            case "Received":
                numbers = tuple(random.sample(range(-1, 3), self.mostly(0, 50, 1, 2)))
                return op.Received(numbers, self._inside((Remove, Finish)))
            case "SetLimits":
                return SetLimits(self._settings(self._limits, _SMALL_LIMITS, LIMIT_RANGES))
            case "ForgetProposer":
                return ForgetProposer(random.choice(("a", "b", "cc", "d", "nobody", "x" * 65)))
            case "Release":
                return self._release()
            case "NameTheme":
                return NameTheme(self._theme(), self._name())
            case _:
                return random.choice(_RAW)

    def _on_functions(self, kind: type[Asked]) -> Operation:
        random = self.random
        worker, active = (
            self.mostly(random.choice((b"u", b"v", b"ww")), 1, b""),
            self.mostly(2, 2, -1),
        )
        match kind.__name__:
            case "Declare":
                return self._declare(worker, active)
            case "Renew":
                return op.Renew(worker, active)
            case "Leave":
                return op.Leave(worker)
            case "ForgetFunction":
                return op.ForgetFunction(self._theme())
            case "Erase":
                last = self.model.state.last_session_id
                ids = [random.randint(last - 5, last + 1) for _ in range(random.randrange(4))]
                return op.Erase(tuple(ids), random.choice((0, 300, 5000)), (self._theme(),))
            case "ShortenKeep":
                ids = [one.session_id for one in self._sessions() if self.chance(70)]
                return op.ShortenKeep((*ids, 0, *ids[:1]), random.choice((-1, 0, 1, 50, 5000)))
            case "DeleteHistory":
                return op.DeleteHistory(random.randrange(4), random.choice((0, 1, 300, 5000)))
            case _:
                found = [one for one in self._sessions() if one.key == SCHEDULE_KEY]
                if not found:
                    return op.Abandon(self.model.state.last_session_id, 1)
                one = random.choice(found)
                return op.Abandon(one.session_id, one.epoch if one.phase is Phase.ACTIVE else None)

    def _remove_many(self) -> op.RemoveMany:
        """Mostly active sessions; sometimes with a wrong epoch, twice, or without an epoch."""
        sessions = [
            one for one in self._sessions() if self.chance(50 if one.phase is Phase.ACTIVE else 10)
        ]
        sessions += sessions[: self.mostly(0, 20, 1)]
        epochs = [one.epoch + self.mostly(0, 10, 1) for one in sessions]
        ids = tuple(one.session_id for one in sessions)
        results: list[tuple[bytes, int] | None] = []
        if self.chance(60):
            results = [
                (self._data(), self.mostly(1000, 40, 0, 0, 1, -1)) if self.chance(70) else None
                for _ in ids[self.mostly(0, 3, 1) :]
            ]
        return op.RemoveMany(ids, tuple(epochs[self.mostly(0, 3, 1) :]), tuple(results))

    def _declare(self, worker: bytes, active: int) -> op.Declare:
        known, new = [], []
        for _ in range(self.random.choice((0, 1, 1, 2))):
            theme, version = self.mostly(1, 50, self._theme()), self.random.randrange(20)
            body = self.mostly(b"v%d" % version, 2, bytes(60_000), bytes(70_000))
            if self.chance(20):
                known.append((theme, hash_of(body)))
            else:
                name = self.mostly(self.model.names.get(theme, "n"), 5, self._name())
                new.append((theme, name, self.mostly(version % 4, 1, 4), version, body))
        name = self.mostly("h:1", 1, "n" * 201)
        return op.Declare(worker, name, "h", "1", 8, active, tuple(known), tuple(new))

    def _release(self) -> Release:
        usual = self.random.choice((Cause.FAILED, Cause.DISCONNECTED, Cause.SHUTDOWN))
        return Release(
            self._consumer() or b"c",
            self.mostly(self.random.choice((1, 1, 2, 3, 1024)), 3, 0, -1, 1025),
            self.mostly(usual, 3, Cause.REQUESTED, Cause.STALE, Cause.PARKED, 9, -1),
            self._reason(),
        )

    def _txn(self) -> Txn:
        count = self.random.choice((0, 1, 2, 2, 3, 4))
        operations = [self._inside(IN_TXN) for _ in range(count)]
        if self.chance(10):  # create a session, and end it at once
            session_id = self.model.state.last_session_id + 1
            kind = self.random.choice((Remove, Store, Park, Finish))
            operations[:0] = (replace(self._new(), repeat_after_ms=None), kind(session_id, 1))
        if self._sessions() and self.chance(20):  # start a child
            parent_id = self.random.choice(self._sessions()).session_id
            child_id = self.model.state.last_session_id + 1
            follows = child_id % 2
            operations[:0] = (self._new(), Link(parent_id, (child_id,), 1, follows=follows))
        if self.chance(30):  # fail at the end, so that everything is undone
            operations.append(Append(MANY, None, b""))
        return Txn(tuple(operations))

    def _saving(self) -> Asked:
        writing = self._on_session(Replace)
        if not isinstance(writing, Replace):  # the phase has suggested another one
            return writing
        held = writing.target, writing.epoch or 1
        handled = self.mostly(0, 50, None, None, -1, 1, 2)
        return op.Saving(*held, writing.data, handled, self._repeat(), "", writing.if_revision)

    def _make_idempotent(self) -> Idempotent:
        if self._idempotent and self.chance(40):
            again = self.random.choice(self._idempotent)
            again = replace(again, until_used=self.random.choice((0, again.until_used)))
            return self.mostly(again, 20, replace(again, operation=self._inside(IN_IDEMPOTENT)))
        inner = self._inside(IN_IDEMPOTENT)
        if self.chance(40):  # creates an active session, which may be used later
            inner = replace(self._new(), repeat_after_ms=None)
        made = Idempotent(
            self.mostly(
                self.random.choice((b"h", b"i", b"j", b"kk", b"l", b"m")), 2, b"", b"x" * 257
            ),
            self.mostly(
                self.random.choice((1, 1, 20, 100, 500, 5000)),
                2,
                0,
                -1,
                LIMITS.receipt_expires_after_ms + 1,
            ),
            inner,
            self.mostly(self.random.choice((0, 1, 1)), 2, 2, -1),
        )
        self._idempotent = [*self._idempotent[-7:], made]
        return made

    def _settings(
        self, names: Sequence[str], small: dict[str, tuple[int, ...]], ranges: dict[str, Range]
    ) -> tuple[tuple[str, int], ...]:
        random = self.random
        settings: list[tuple[str, int]] = []
        for _ in range(random.choice((1, 1, 2, 4))):
            name = random.choice(names)
            one = ranges[name]
            value = self.mostly(random.choice(small[name]), 50, one.default)
            value = self.mostly(value, 2, one.minimum - 1, one.maximum + 1)
            settings.append((self.mostly(name, 1, "no such setting"), value))
        return tuple(settings)

    def _tick(self) -> Tick:
        """A Tick, often to the exact time of the next event, or close to it."""
        model, random = self.model, self.random
        now_ms = model.now_ms
        by_ms = random.choice((0, 1, 20, 100, 127, 128, 129, 300, 1000, 5000))
        if self.chance(50):
            times = [one.due_ms for one in self._sessions() if one.phase in ASLEEP]
            times += [
                model.deadline_ms(one) for one in self._sessions() if one.phase is Phase.ACTIVE
            ]
            times += [one.expires_ms for one in model.receipts.values()] + model.expiries()[-1:]
            times += [expires_ms for expires_ms, *_ in model.parked_expiries()]
            times = [one for one in times if now_ms < one < now_ms + 100_000]
            if times:
                by_ms = random.choice(times) - now_ms + random.choice((-1, 0, 0, 0, 1, 128))
        time_ms = max(now_ms + self.mostly(by_ms, 5, -1, -1000), 0)
        return Tick(self.mostly(time_ms, 1, -1, TIME_MAX_MS + 1))

    def _new(self) -> New:
        random = self.random
        return New(
            self._theme(),
            self._key(),
            self._data(),
            self.mostly(random.choice((0, 1, 1, 5)), 1, -1, PRIORITY_MAX, PRIORITY_MAX + 1),
            self._repeat(),
            self.mostly(random.choice(tuple(OnConflict)), 1, 3, -1),
            self._consumer(),
            self.mostly(random.choice((b"", b"trace")), 1, *_LONG_TRACES),
            self.mostly(random.choice(("", "g", "g", "hh")), 1, "g" * (NAME_CHARS_MAX + 1)),
        )

    def _on_session(self, kind: type[Asked]) -> Operation:
        """An operation on a session, usually one that its phase allows."""
        random = self.random
        sessions = self._sessions()
        session: ModelSession | None = None
        if sessions and not self.chance(4):
            session = random.choice(sessions)
            phase = self.model.phase(session)
            if kind not in _USUAL_OPERATIONS[phase] and self.chance(80):
                kind = random.choice(_USUAL_OPERATIONS[phase])
        target: Target
        if session is None:
            # This may be the id of a session that an earlier operation of the batch creates.
            target = self.model.state.last_session_id + random.choice((1, 1, 2, -3, MANY))
            target = max(target, 0)
            epoch: int | None = self.mostly(1, 50, None)
        else:
            target = session.session_id
            epoch = session.epoch if session.phase is Phase.ACTIVE else None
            epoch = self.mostly(epoch, 10, None, session.epoch, session.epoch - 1, 99)
        if session is not None and session.key is not None and self.chance(30):
            target = (session.theme, session.key)
        elif self.chance(2):
            target = (self._theme(), random.choice((b"k", b"none", b"")))
        revision = None
        if self.chance(20):
            revision = random.choice((1, 2, 0 if session is None else session.revision))
        match kind.__name__:
            case "Append":
                return Append(target, epoch, self._data(), revision)
            case "Replace":
                taken = () if session is None else tuple(session.messages)
                taken = random.choice(((), taken, taken[:1], (7,)))
                return Replace(target, epoch, self._data(), revision, taken)
            case "Remove":
                return Remove(target, epoch, revision)
            case "AcquireSession":
                return AcquireSession(target, self._consumer(), revision)
            case "Touch":
                return Touch(target, epoch, self._consumer())
            case "Claim":
                was = () if session is None or session.consumer is None else (session.consumer,)
                was = self.mostly(was, 50, (), (b"d", b"ee"))
                return Claim(target, epoch, self._consumer() or b"c", was)
            case "Park":
                return Park(target, epoch, self._reason(), revision)
            case "Unpark":
                return Unpark(target, revision)
            case "Cancel":
                return op.Cancel(target, self.mostly(0, 30, 1, 1, 1, 2), revision)
            case "SetPriority":
                return op.SetPriority(target, random.choice((0, 1, 128, 200, 2**16)))
            case "New" if session is not None and session.key is not None:
                return replace(self._new(), theme=session.theme, key=session.key)
            case "Finish":
                return Finish(
                    target,
                    epoch,
                    self._data(),
                    self.mostly(1000, 40, 0, 0, 1, -1),
                    self._seen(session),
                )
            case "Send":
                start = self.random.choice((None, b"", self._data()))
                name = self.mostly(self._name(), 10, NOTICE, CANCEL)
                return Send(target, name, self._data(), start, "sent" if start == b"" else "")
            case "Link":
                notify = self.mostly(1, 30, 0, 0, 0, 0, 2)
                return Link(target, self._children(), notify, self.mostly("", 30, self._name()))
            case "ResetFailures":
                return ResetFailures(target, epoch)
            case "SetValues":
                values = {self._name(): self.random.choice((None, self._data())) for _ in range(2)}
                return SetValues(target, epoch, tuple(values.items()))
            case "Publish":
                return Publish(target, epoch, self.mostly(self._name(), 30, ERROR), self._data())
            case "Await":
                return Await(target, epoch, self._seen(session) or 0, self._repeat())
            case _:
                cause = self._cause()
                return Store(
                    target,
                    epoch,
                    self._repeat(),
                    cause,
                    self._reason(),
                    revision,
                )

    def _store(self, session: ModelSession, epoch: int, cause: Cause) -> Store:
        target = session.session_id
        return Store(target, epoch, self._repeat(), cause, self._reason())

    # Parts of operations

    def _sessions(self) -> list[ModelSession]:
        return list(self.model.state.sessions.values())

    def _children(self) -> tuple[Target, ...]:
        """Mostly active sessions, because they can end next."""
        known: list[Target] = [MANY, (self._theme(), b"k")]
        for one in self._sessions():
            known += [one.session_id] * (4 if one.phase is Phase.ACTIVE else 1)
        return tuple(self.random.choices(known, k=self.random.choice((0, 1, 2, 4, 8))))

    def _theme(self) -> int:
        usual = self.random.choice((1, 1, 2, 2, 3, 4))
        return self.mostly(usual, 1, 7, 0, THEME_MAX, -1, THEME_MAX + 1)

    def _key(self) -> bytes | None:
        usual = self.random.choice((None, None, b"k", SCHEDULE_KEY, b"mm"))
        return self.mostly(usual, 1, b"", b"x" * 257)

    def _consumer(self) -> bytes | None:
        usual = self.random.choice((None, b"c", b"c", b"d", CONFIRMING))
        return self.mostly(usual, 1, b"", b"x" * 65, b"f", b"g")

    def _data(self) -> bytes:
        usual = self.random.choice((b"", b"a", b"bb", b"c" * 20))
        usual = self.mostly(usual, 5, _CALL)
        if self.model.limits.state_bytes == MIB and self.chance(15):  # near the room for open runs
            wanted_bytes = MIB * self.random.choice((90, 92, 95)) // 100 - 1000
            return b"g" * max(wanted_bytes - self.model.size_bytes, 1)
        return self.mostly(usual, 1.5, b"d" * 70_000, b"e" * 400_000, b"f" * (MIB + 1))

    def _repeat(self) -> int | None:
        usual = self.random.choice((None, None, 0, 0, 1, 50, 127, 128, 300, 1000))
        return self.mostly(usual, 2, -1, 30_000, LIMITS.repeat_after_ms + 1)

    def _seen(self, session: ModelSession | None) -> int | None:
        count = 0 if session is None else session.next_message
        return self.mostly(count, 40, None, count - 1, count - 1, count + 1)

    def _name(self) -> str:
        return self.mostly(self.random.choice(("n", "oo")), 1, "", "n" * (NAME_CHARS_MAX + 1))

    def _cause(self) -> int:
        usual = self.random.choice(
            (Cause.REQUESTED, Cause.FAILED, Cause.DISCONNECTED, Cause.SHUTDOWN, Cause.STALE)
        )
        if self.chance(25):
            return self.random.choice((Cause.PAUSES_GROUP, Cause.POSTPONES_GROUP))
        return self.mostly(usual, 1, Cause.PARKED, 9, -1)

    def _reason(self) -> str:
        if self.chance(35):
            return UNSTARTED + self.random.choice(("", ": why"))
        return self.mostly(self.random.choice(("", "x", "yy")), 1, "r" * 257)


def play(seed: int | str, steps: int) -> Coverage:
    """Execute random steps. The notes of a failure tell how to repeat the run."""
    run = Run()
    writer = Writer(run, Random(seed))
    script: list[Step] = []
    try:
        for _ in range(steps):
            script.append(writer.step())
            run.do(script[-1])
        run.compare_nodes()
    except Exception as error:
        short = shorten(script)
        lines = "\n".join(f"    {step!r}," for step in short)
        error.add_note(f"step {len(script)}; to repeat: play({seed!r}, {steps})")
        error.add_note(f"a shorter script ends with {failure_of_script(short)!r}:\n{lines}")
        raise
    return run.coverage


def random_batches(seed: int) -> Iterator[bytes]:
    """The log entries of an endless random run."""
    run = Run()
    yield run.nodes[0].log[0].data  # the first list of members
    writer = Writer(run, Random(seed))
    while True:
        step = writer.step()
        run.do(step)
        if isinstance(step, Batch | Junk):
            yield run.nodes[0].log[-1].data
