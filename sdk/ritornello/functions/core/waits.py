"""What a function waits for, and what `EventScheduler` decides about it."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Any, NamedTuple, Protocol

from msgspec import Struct

from ritornello.runs.choices import Choices
from ritornello.runs.records import Alarm, Record
from ritornello.verdicts import Store


@dataclass(slots=True, eq=False, repr=False)
class Branch:
    """A task of a function."""

    parent: Branch | None = None
    path: str = ""
    asked: int = 0  # how many operations the task has called
    begun: int = 0  # how many child tasks it has started
    timers: dict[str, int] = field(default_factory=dict)  # number of timers, by label
    # The failed step of this task or of a child task, with its error
    failure: tuple[str, BaseException] | None = None
    undoes: bool = False  # whether the task has begun a cleanup for `Cancelled`, or began in one
    has_raised_cancelled: bool = False  # whether one of its waits has raised `Cancelled`
    is_aside: bool = False  # whether this task or an ancestor began in the main task's clean-up

    def __post_init__(self) -> None:
        if (parent := self.parent) is not None:
            parent.begun += 1
            self.path = f"{parent.path}.{parent.begun}" if parent.path else str(parent.begun)
            self.failure = parent.failure

    def alarm(self, kind: str) -> Alarm:
        """Name the task's next timer of this kind."""
        label = f"{self.asked} {kind}"
        number = self.timers.get(label, 0) + 1
        self.timers[label] = number
        return self.path, label, number


def is_timeout(alarm: Alarm) -> bool:
    """Whether a timer is anything but `asyncio.sleep`."""
    return not alarm[1].endswith("sleep")


class For(Choices):
    """What a task waits for."""

    STEP = auto()
    SLEEP = auto()
    MESSAGE = auto()
    RUN = auto()  # the end of other runs, or a value that a run publishes
    TIMER = auto()  # a timer of asyncio
    THREAD = auto()  # a job of `run_in_executor`
    OUTSIDE = auto()  # a lock, I/O or `asyncio.sleep`, when a cancellation interrupts it


class State(Choices):
    """How far a wait has come. `states` has the table of their changes."""

    NEW = auto()  # the wait has no record, and is held back until the replay ends
    RECORDED = auto()  # the wait gets its recorded event, in the recorded order
    WAITING = auto()  # the wait's event has not happened yet
    STARTING = auto()  # the step waits for earlier events and writes
    RUNNING = auto()
    ENDED = auto()  # the step waits for its turn
    FAILED = auto()  # the step waits for the other steps to end
    TO_CANCEL = auto()  # the wait will raise `Cancelled` when no step runs
    BARRED = auto()  # the step will not begin in this attempt
    CLEANING = auto()  # the function has cancelled the step, which has not ended yet
    IN_THREAD = auto()  # the thread runs, or has an `event` and waits for its turn
    OVER = auto()  # the wait has got its event, or the function has cancelled it


_NOTHING = Record()


class Wait(Struct, eq=False):
    """One call in which a task waits."""

    kind: For
    branch: Branch
    record: Record = _NOTHING  # the operation; a wait for runs is recorded as a step
    length_ms: int | None = None  # the duration of the sleep, timer or timeout
    is_spared: bool = False  # whether the wait is shielded from `Cancelled`
    names: tuple[str, ...] = ()  # the names of the messages that the wait accepts
    refuses: Callable[[int], bool] | None = None  # tells `Record.refused` by a message's number
    alarm: Alarm | None = None  # names the deadline of a timer, or of a wait for runs
    # The clock reading or deadline that a timer counts from, and the ms from there to its end
    origin: tuple[Alarm, int] | None = None
    late: Record = _NOTHING  # the event of a wait for runs after its timeout
    text: str = ""  # names the awaited runs for people
    is_repeatable: bool = False  # whether the step does no harm if it is done twice
    until_ms: int | None = None  # the deadline; in a replay, `EventScheduler` sets the recorded one
    is_in_finally: bool = False  # whether the wait is part of a cleanup, so it is shielded
    place: object = None  # identifies the call of such a wait, unless the cleanup may repeat it

    # For the code that executes the function:
    work: Any = None
    future: Any = None

    # Set by `EventScheduler`:
    state: State = State.NEW
    number: int = 0  # decides between equal times
    turn: int = 0  # the position of its recorded event
    asked_ms: int = 0
    failed_ms: int = 0
    is_poll: bool = False  # a wait for a message that is too short to leave the worker
    is_followed: bool = False  # whether the function has got an event since the wait began
    event: Record | None = None
    error: BaseException | None = None  # the step's error, even if `event` has recorded it


class Outside(IntEnum):
    """What tasks wait for besides their run's events. The highest value among the tasks counts."""

    NOTHING = 0
    LOCK = 1  # a lock, event or queue, which other runs may share
    ANYTHING = 2


Inspect = Callable[[], tuple[Outside, str]]
"""Tells what the function's tasks wait for besides events, and at which line."""


class Driver(Protocol):
    """What `EventScheduler` can ask about a function that is at rest."""

    def outside(self) -> tuple[Outside, str]:
        """What the function's tasks wait for besides events, and at which line."""

    def blocked_waits(self) -> Iterable[Wait]:
        """A wait `For.OUTSIDE` for each task that a cancellation must reach, but no event can."""

    def unread(self) -> BaseException | None:
        """The error of a step that has ended a task, if the function has not read it."""

    def failures(self) -> tuple[int, int]:
        """The number of failed attempts in a row before this one, and this attempt's number."""


class Pace(NamedTuple):
    """How long a run stays on its worker for each kind of wait, in ms."""

    sleep_ms: int = 1_000  # a sleep
    timer_ms: int = 1_000  # a timer of asyncio, if the run could leave for another wait
    lone_timer_ms: int = 60_000  # a timer of asyncio, if the run has no other wait
    poll_ms: int = 100  # a message; a loop of longer waits would block other runs
    child_ms: int = 1_000  # other runs, but no longer than a replay would take
    lock_ms: int = 60_000  # a lock; the run may leave earlier
    outside_ms: int = 60_000  # anything else that is no event, such as I/O
    patience_ms: int = 60_000  # a stuck replay, or the other steps after a failure
    store_ms: int = 60_000  # a store that refuses the result of a step
    comes_back: bool = True  # whether a run that left a lock or I/O tries it again later


class Asleep(NamedTuple):
    """The run is stored while it waits.

    After this decision, the driver goes on if the run comes back, and else calls
    `EventScheduler.stop`.
    """

    due_ms: int | None
    seen: int | None = None  # if set, a message with this number or a later one wakes the run


End = BaseException | Store | Asleep
"""Why an activation ends before its function does."""


# Decisions


class Deliver(Struct):
    """Let a task continue with the `event` or `error` of its wait, after appending `records`."""

    wait: Wait
    records: list[Record] | None = None


class Begin(Struct):
    """Begin these steps, and call `EventScheduler.on_ended` or `on_failed` for each."""

    steps: list[Wait]


class Write(Struct):
    """Append these records. If they only test the capacity for a step, `before` is that step."""

    records: list[Record]
    before: Wait | None = None


class Poll(Struct):
    """Find out what has happened in the cluster, and call `EventScheduler.on_looked`."""

    waits: list[Wait]  # new waits for runs
    reads: bool  # whether to read the messages even if the cluster has announced none
    polls: bool  # whether to ask again about runs whose end the cluster does not report


class PropagateCancel(Struct):
    """Cancel the run's children, because these waits are about to raise `Cancelled`."""

    waits: list[Wait]


class Idle(Struct):
    """Do nothing until something happens, or until this time."""

    until_ms: int | None = None


class Stop(Struct):
    """The activation is over. `EventScheduler.end` says why, unless the function has ended."""


Decision = Deliver | Begin | Write | Poll | PropagateCancel | Idle | Asleep | Stop
