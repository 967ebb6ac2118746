"""The table of all transitions between the phases of a session.

The state machine checks the table before it applies an operation (`Rule.by_producer` and
`Rule.by_holder`), and again when the phase changes (`Rule.check`). The page in the docs and the
exhaustive test use the same table. An operation without a row for the session's phase is refused as
`wrong_phase`.

There are three kinds of callers. An *operator* is the holder of a session, and gives its current
epoch. With an older epoch, an operator gets `lease_lost`, regardless of the phase. A *producer*
gives no epoch, and changes sessions that are not active. The *cluster* is the clock and the reaper.

Release has no rows, because it is a Store for each session of a disconnected consumer. A Send with
`start` may first create the session, with a New. A notice to a parent is a Send. A Store with
`handled` is an Await.
"""

from enum import IntEnum, StrEnum
from typing import Final, NamedTuple

from ritornello_state.errors import ImpossibleMoveError


class Phase(IntEnum):
    """The phase of a session. The numbers are stored in checkpoints."""

    NOTHING = 0
    STORED = 1
    READY = 2  # stored and due; checkpoints have it as STORED
    ACTIVE = 3
    PARKED = 4
    DONE = 5  # kept until its result expires, and no parent needs it
    WAITING = 6  # stored until a message arrives or it is due


class Actor(StrEnum):
    """The kind of caller."""

    OPERATOR = "operator"
    PRODUCER = "producer"
    CLUSTER = "cluster"


class Act(StrEnum):
    """An operation on one session."""

    NEW = "New"
    APPEND = "Append"
    REPLACE = "Replace"
    REMOVE = "Remove"
    STORE = "Store"
    ACQUIRE = "Acquire"
    ACQUIRE_SESSION = "AcquireSession"
    TOUCH = "Touch"
    CLAIM = "Claim"
    PARK = "Park"
    UNPARK = "Unpark"
    FINISH = "Finish"
    SEND = "Send"
    AWAIT = "Await"
    LINK = "Link"
    PUBLISH = "Publish"
    RESET_FAILURES = "ResetFailures"
    CANCEL = "Cancel"
    SET_PRIORITY = "SetPriority"
    REAP = "Reap"  # the reaper's Store, cause `stale`
    TICK = "Tick"


NOTHING: Final = Phase.NOTHING
STORED: Final = Phase.STORED
READY: Final = Phase.READY
ACTIVE: Final = Phase.ACTIVE
PARKED: Final = Phase.PARKED
DONE: Final = Phase.DONE
WAITING: Final = Phase.WAITING


class Transition(NamedTuple):
    """A row: `act` by `actor` moves a session from `source` to `target`, if `when` is true."""

    source: Phase
    act: Act
    actor: Actor
    target: Phase
    when: str = ""


_OPERATOR = Actor.OPERATOR
_PRODUCER = Actor.PRODUCER
_CLUSTER = Actor.CLUSTER

TRANSITIONS: Final[tuple[Transition, ...]] = (
    Transition(NOTHING, Act.NEW, _PRODUCER, ACTIVE, "no repeat_after"),
    Transition(NOTHING, Act.NEW, _PRODUCER, STORED, "repeat_after given"),
    Transition(NOTHING, Act.NEW, _PRODUCER, READY, "repeat_after is 0"),
    # If another session has the key, `on_conflict` determines what New does.
    Transition(STORED, Act.NEW, _PRODUCER, STORED, "on_conflict=return_existing"),
    Transition(STORED, Act.NEW, _PRODUCER, READY, "on_conflict=bring_forward"),
    Transition(READY, Act.NEW, _PRODUCER, READY, "on_conflict=return_existing or bring_forward"),
    Transition(ACTIVE, Act.NEW, _PRODUCER, ACTIVE, "on_conflict=return_existing"),
    Transition(PARKED, Act.NEW, _PRODUCER, PARKED, "on_conflict=return_existing"),
    Transition(WAITING, Act.NEW, _PRODUCER, WAITING, "on_conflict=return_existing"),
    Transition(WAITING, Act.NEW, _PRODUCER, READY, "on_conflict=bring_forward"),
    Transition(
        DONE,
        Act.NEW,
        _PRODUCER,
        DONE,
        "on_conflict=return_existing. A linked result also survives bring_forward, and a plain one "
        "survives a Send with start. Both then lose their key",
    ),
    Transition(
        DONE,
        Act.NEW,
        _PRODUCER,
        NOTHING,
        "on_conflict=bring_forward; then a new session is created",
    ),
    Transition(STORED, Act.TICK, _CLUSTER, READY, "due"),
    Transition(WAITING, Act.TICK, _CLUSTER, READY, "due"),
    Transition(READY, Act.ACQUIRE, _PRODUCER, ACTIVE, "first in its theme's queue"),
    Transition(STORED, Act.ACQUIRE_SESSION, _PRODUCER, ACTIVE),
    Transition(READY, Act.ACQUIRE_SESSION, _PRODUCER, ACTIVE),
    Transition(WAITING, Act.ACQUIRE_SESSION, _PRODUCER, ACTIVE),
    Transition(ACTIVE, Act.APPEND, _OPERATOR, ACTIVE),
    Transition(ACTIVE, Act.REPLACE, _OPERATOR, ACTIVE),
    Transition(ACTIVE, Act.TOUCH, _OPERATOR, ACTIVE),
    Transition(ACTIVE, Act.PUBLISH, _OPERATOR, ACTIVE),
    Transition(ACTIVE, Act.RESET_FAILURES, _OPERATOR, ACTIVE),
    Transition(ACTIVE, Act.CLAIM, _OPERATOR, ACTIVE, "in a new epoch"),
    Transition(ACTIVE, Act.REMOVE, _OPERATOR, NOTHING),
    Transition(ACTIVE, Act.STORE, _OPERATOR, STORED),
    Transition(ACTIVE, Act.STORE, _OPERATOR, READY, "due immediately"),
    Transition(ACTIVE, Act.STORE, _OPERATOR, PARKED, "attempts have reached max_attempts"),
    Transition(ACTIVE, Act.PARK, _OPERATOR, PARKED),
    Transition(ACTIVE, Act.AWAIT, _OPERATOR, WAITING),
    Transition(ACTIVE, Act.AWAIT, _OPERATOR, READY, "has unseen messages, or due immediately"),
    Transition(ACTIVE, Act.FINISH, _OPERATOR, DONE),
    Transition(ACTIVE, Act.FINISH, _OPERATOR, NOTHING, "keep is 0, and not linked"),
    Transition(ACTIVE, Act.REAP, _CLUSTER, STORED, "stale"),
    Transition(ACTIVE, Act.REAP, _CLUSTER, READY, "stale, due immediately"),
    Transition(ACTIVE, Act.REAP, _CLUSTER, PARKED, "stale, attempts have reached max_attempts"),
    Transition(STORED, Act.APPEND, _PRODUCER, STORED),
    Transition(STORED, Act.REPLACE, _PRODUCER, STORED),
    Transition(STORED, Act.REMOVE, _PRODUCER, NOTHING),
    Transition(STORED, Act.STORE, _PRODUCER, STORED, "new due time"),
    Transition(STORED, Act.STORE, _PRODUCER, READY, "due immediately"),
    Transition(READY, Act.APPEND, _PRODUCER, READY),
    Transition(READY, Act.REPLACE, _PRODUCER, READY),
    Transition(READY, Act.REMOVE, _PRODUCER, NOTHING),
    Transition(READY, Act.STORE, _PRODUCER, READY, "due immediately"),
    Transition(READY, Act.STORE, _PRODUCER, STORED, "new due time"),
    Transition(WAITING, Act.APPEND, _PRODUCER, WAITING),
    Transition(WAITING, Act.REPLACE, _PRODUCER, WAITING),
    Transition(WAITING, Act.REMOVE, _PRODUCER, NOTHING),
    Transition(WAITING, Act.STORE, _PRODUCER, WAITING, "new due time"),
    Transition(WAITING, Act.STORE, _PRODUCER, READY, "due immediately"),
    Transition(PARKED, Act.UNPARK, _PRODUCER, READY, "due immediately; attempts reset to 0"),
    Transition(PARKED, Act.REMOVE, _PRODUCER, NOTHING),
    Transition(PARKED, Act.TICK, _CLUSTER, NOTHING, "keep_parked_ms has expired"),
    Transition(DONE, Act.REMOVE, _PRODUCER, NOTHING),
    Transition(DONE, Act.TICK, _CLUSTER, NOTHING, "keep has expired, and not linked"),
    Transition(
        DONE, Act.TICK, _CLUSTER, DONE, "keep has expired, but linked: it loses a chosen key"
    ),
    Transition(STORED, Act.SEND, _PRODUCER, STORED),
    Transition(STORED, Act.SEND, _PRODUCER, READY, "cancels a run"),
    Transition(READY, Act.SEND, _PRODUCER, READY),
    Transition(ACTIVE, Act.SEND, _PRODUCER, ACTIVE),
    Transition(PARKED, Act.SEND, _PRODUCER, PARKED),
    Transition(WAITING, Act.SEND, _PRODUCER, READY),
    Transition(STORED, Act.LINK, _PRODUCER, STORED),
    Transition(READY, Act.LINK, _PRODUCER, READY),
    Transition(ACTIVE, Act.LINK, _PRODUCER, ACTIVE),
    Transition(PARKED, Act.LINK, _PRODUCER, PARKED),
    Transition(WAITING, Act.LINK, _PRODUCER, WAITING),
    Transition(STORED, Act.CANCEL, _PRODUCER, NOTHING),
    Transition(READY, Act.CANCEL, _PRODUCER, NOTHING),
    Transition(WAITING, Act.CANCEL, _PRODUCER, NOTHING),
    Transition(PARKED, Act.CANCEL, _PRODUCER, NOTHING),
    Transition(ACTIVE, Act.CANCEL, _PRODUCER, NOTHING, "force"),
    Transition(ACTIVE, Act.CANCEL, _PRODUCER, ACTIVE, "its holder is asked to stop"),
    Transition(ACTIVE, Act.STORE, _OPERATOR, NOTHING, "cancelled"),
    Transition(ACTIVE, Act.PARK, _OPERATOR, NOTHING, "cancelled"),
    Transition(ACTIVE, Act.AWAIT, _OPERATOR, NOTHING, "cancelled"),
    Transition(ACTIVE, Act.REAP, _CLUSTER, NOTHING, "stale, cancelled"),
    Transition(STORED, Act.SET_PRIORITY, _PRODUCER, STORED),
    Transition(READY, Act.SET_PRIORITY, _PRODUCER, READY),
    Transition(WAITING, Act.SET_PRIORITY, _PRODUCER, WAITING),
    Transition(PARKED, Act.SET_PRIORITY, _PRODUCER, PARKED),
    Transition(ACTIVE, Act.SET_PRIORITY, _PRODUCER, ACTIVE),
)


def permitted_phases(act: Act, actor: Actor) -> frozenset[Phase]:
    """The phases in which `actor` may do `act`."""
    return frozenset(row.source for row in TRANSITIONS if (row.act, row.actor) == (act, actor))


class Rule:
    """The rows of one act, as tuples by phase for fast checks."""

    __slots__ = ("_targets", "act", "by_holder", "by_producer")

    def __init__(self, act: Act) -> None:
        self.act = act

        # For each phase: whether a caller without an epoch (`by_producer`) or with the current
        # epoch (`by_holder`) may do the act.
        producer = permitted_phases(act, Actor.PRODUCER)
        holder = permitted_phases(act, Actor.OPERATOR) | permitted_phases(act, Actor.CLUSTER)
        self.by_producer = tuple(phase in producer for phase in Phase)
        self.by_holder = tuple(phase in holder for phase in Phase)

        moves = {(row.source, row.target) for row in TRANSITIONS if row.act is act}
        # If too many sessions are due for one Tick, the rest stay STORED until the next Tick. So a
        # session may become STORED where the table has READY.
        moves |= {(source, STORED) for source, target in moves if target is READY}
        self._targets = tuple(
            tuple((source, target) in moves for target in Phase) for source in Phase
        )

    def allows(self, source: Phase, target: Phase) -> bool:
        """Whether the table has this transition."""
        return self._targets[source][target]

    def check(self, source: Phase, target: Phase) -> None:
        """Raise `ImpossibleMoveError` unless the table has this transition."""
        if not self._targets[source][target]:
            raise ImpossibleMoveError(f"{self.act} from {source.name} to {target.name}")


RULES: Final = {act: Rule(act) for act in Act}
