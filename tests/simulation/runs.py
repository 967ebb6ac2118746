"""Invariants for the runs of a durable function, checked with the events of each batch.

Each event is checked once, when the first node has applied it. A run ends once, with the results of
its steps and all messages sent to it. A key has one run at a time, no group has more
active runs than its policy allows, and no run starts too soon.
"""

import json
from collections import Counter
from collections.abc import Sequence

from ritornello.common.names import theme_number
from ritornello_state import Applied, Backoff, Phase, StateMachine
from ritornello_state.events import EventKind
from tests.simulation.checks import ViolationError

NAME = "walk"
THEME = theme_number(NAME)
ACTIVE_PER_GROUP = 1
START_MS = 100  # minimum time between two starts
EARLY_MS = 150  # tolerance for a start that is too early
POLICY = (
    ("lease_ms", 2_000),
    ("repeat_ms", 100),
    ("backoff", Backoff.FIXED),
    ("max_active_per_group", ACTIVE_PER_GROUP),
    ("max_starts_per_minute", 60_000 // START_MS),
)

Told = str | int | None  # a step's result, a message, or None if no message came in time


class Run:
    """The state of one run, according to the events."""

    def __init__(self, key: bytes, group: str, call: bytes) -> None:
        self.key = key
        self.group = group
        self.name, self.shape, *_ = json.loads(call)["args"]
        self.messages: list[int] = []
        self.is_active = False


class Runs:
    """All runs of one function."""

    def __init__(self) -> None:
        self.by_session: dict[int, Run] = {}
        self.open: dict[bytes, Run] = {}  # runs that have not ended, by key
        self.seen: dict[tuple[int, int], int] = {}  # messages received, by session and epoch
        self.ended: set[str] = set()
        self._done: Counter[tuple[str, int]] = Counter()  # how often each step was done
        self._told: dict[tuple[str, int], Told] = {}
        self.calls = 0  # number of calls that wait for an answer
        self.is_closing = False  # whether no new calls may begin
        self._begun = 0
        self._messages: set[int] = set()
        self._index = 0
        self._starts = 0
        self._first_ms = 0  # see `_start`

    @property
    def is_over(self) -> bool:
        """Whether all calls and runs have ended."""
        return self.is_closing and not self.calls and not self.open

    def begin_call(self) -> int:
        """Count a call that waits for its answer, and return its number."""
        self.calls += 1
        self._begun += 1
        return self._begun

    def do(self, run: str, told: Sequence[Told]) -> str:
        """Do a step. `told` has all earlier results and messages of the run."""
        self.check_told(run, told)
        step = run, len(told)
        self._done[step] += 1
        return f"step {step[1]}, time {self._done[step]}"

    def check_told(self, run: str, told: Sequence[Told]) -> None:
        """Check that a run gets the same results and messages in each execution."""
        for place, one in enumerate(told):
            if self._told.setdefault((run, place), one) != one:
                raise ViolationError(f"{run} got two different results at {place}")
            if isinstance(one, str) and not self._done[run, place]:
                raise ViolationError(f"{run}: step {place} has a result, but was not done")

    def applied(self, machine: StateMachine, applied: Applied) -> None:
        """Check the events of a batch."""
        if applied.index <= self._index:
            return
        self._index = applied.index
        touched: dict[int, Run] = {}
        for kind, session_id, theme, key, _ in applied.raw_events:
            if theme != THEME or key is None:
                continue
            if kind is EventKind.CREATED:
                self._create(machine, session_id, key)
            run = touched[session_id] = self.by_session[session_id]
            if kind is EventKind.MESSAGE:
                self._send(machine, session_id, run)
            elif kind is EventKind.ACQUIRED:
                self._start(run, machine.now_ms)
            elif kind in {EventKind.STORED, EventKind.DONE}:
                run.is_active = False
                if kind is EventKind.DONE:
                    self._end(machine, session_id, run)
            elif kind is EventKind.PARKED or (
                kind is EventKind.REMOVED and run.name not in self.ended
            ):
                raise ViolationError(f"{run.name} is {kind.name}, and has not ended")
        for session_id, run in touched.items():
            session = machine.session(session_id)
            if (
                session is not None
                and session.phase is Phase.WAITING
                and self.seen.get((session_id, session.epoch), 0) < len(run.messages)
            ):
                raise ViolationError(f"{run.name} waits, but has an unread message")

    def _create(self, machine: StateMachine, session_id: int, key: bytes) -> None:
        session = machine.session(session_id)
        if session is None or key in self.open:
            raise ViolationError(f"{key!r} gets a second run before the first has ended")
        self.by_session[session_id] = self.open[key] = Run(key, session.group, session.chunks[0])

    def _send(self, machine: StateMachine, session_id: int, run: Run) -> None:
        number = len(run.messages)
        found = [
            json.loads(one.data) for one in machine.messages(session_id) if one.number == number
        ]
        if not found or found[0] in self._messages:
            raise ViolationError(f"message {number} of {run.name} is gone, or was sent before")
        self._messages.update(found)
        run.messages += found

    def _start(self, run: Run, now_ms: int) -> None:
        run.is_active = True
        group = [one for one in self.open.values() if one.is_active and one.group == run.group]
        if run.group and len(group) > ACTIVE_PER_GROUP:
            raise ViolationError(f"{len(group)} runs of group {run.group} are active")
        # The latest possible time of the first start, if all starts kept the minimum distance.
        first_ms = now_ms - self._starts * START_MS
        self._first_ms = max(self._first_ms, first_ms)
        if first_ms < self._first_ms - EARLY_MS:
            raise ViolationError(f"{run.name} starts too soon")
        self._starts += 1

    def _end(self, machine: StateMachine, session_id: int, run: Run) -> None:
        if run.name in self.ended:
            raise ViolationError(f"{run.name} ends twice")
        self.ended.add(run.name)
        del self.open[run.key]
        session = machine.session(session_id)
        if session is None:
            return  # the same batch has begun another run with this key
        told = json.loads(session.chunks[0])
        self.check_told(run.name, told)
        steps = [one for one in told if isinstance(one, str)]
        if len(steps) != run.shape.count("step"):
            raise ViolationError(f"{run.name} ends with {steps} of {run.shape}")
        messages = [one for one in told if isinstance(one, int)]
        if messages != run.messages:
            raise ViolationError(f"{run.name} was sent {run.messages}, but received {messages}")

    def sent(self, session_id: int, number: int, message: int) -> None:
        """Check that the run has a message that was acknowledged to a client."""
        messages = self.by_session[session_id].messages
        if messages[number : number + 1] != [message]:
            raise ViolationError(f"message {number} of {session_id} is not {message}: {messages}")
