"""The states of a wait. Each change of a state is in `MOVES`, and goes through `Waits`.

    a step            NEW → STARTING → RUNNING → ENDED → OVER
    any other wait    NEW → WAITING → OVER
    in a replay       NEW → RECORDED → OVER

The function can cancel a wait at any time. So each state also leads to `OVER`.
"""

from dataclasses import dataclass, field
from heapq import heappop, heappush

from ritornello.functions.core.events import Events
from ritornello.functions.core.waits import For, State, Wait

MOVES: dict[tuple[State, State], str] = {
    (State.NEW, State.RECORDED): "the journal has its event",
    (State.NEW, State.WAITING): "it is no step, and its event is still to come",
    (State.NEW, State.STARTING): "the replay is over, and the step fits the journal",
    (State.NEW, State.IN_THREAD): "threads have no records, so they begin at once",
    (State.WAITING, State.DOOMED): "the run is cancelled",
    (State.STARTING, State.RUNNING): "all earlier events are given and written",
    (State.STARTING, State.DOOMED): "the run is cancelled",
    (State.STARTING, State.BARRED): "the attempt has failed",
    (State.RUNNING, State.ENDED): "the step has returned, or raised a final error",
    (State.RUNNING, State.FAILED): "the step has raised another error",
    (State.RUNNING, State.STARTING): "the step must not make its next try now",
    (State.RUNNING, State.CLEANING): "the function has cancelled the step",
}

# The attribute of `Waits` that lists the waits in a state
_LISTS = {
    State.NEW: "new",
    State.STARTING: "starting",
    State.RUNNING: "running",
    State.ENDED: "running",
    State.FAILED: "failed",
    State.DOOMED: "doomed",
    State.CLEANING: "cleaning",
    State.IN_THREAD: "threads",
}


@dataclass(slots=True, eq=False, repr=False)
class Waits:
    """The waits of an activation, by their states. Each dict is a set that keeps its order."""

    open: dict[Wait, None] = field(default_factory=dict)  # all that a task waits for
    new: dict[Wait, None] = field(default_factory=dict)
    starting: dict[Wait, None] = field(default_factory=dict)
    running: dict[Wait, None] = field(default_factory=dict)  # with the steps that have ended
    failed: dict[Wait, None] = field(default_factory=dict)
    doomed: dict[Wait, None] = field(default_factory=dict)
    cleaning: dict[Wait, None] = field(default_factory=dict)
    threads: dict[Wait, None] = field(default_factory=dict)
    # A heap, also of waits that are over
    _recorded: list[tuple[int, int, Wait]] = field(default_factory=list)
    # About the waits in `WAITING`:
    events: Events = field(default_factory=Events)
    listening: int = 0  # how many wait for messages and runs
    # Their beginning or deadline is not written
    unnoted: dict[Wait, None] = field(default_factory=dict)

    def add(self, wait: Wait) -> None:
        """Add a wait that is `NEW`."""
        self.open[wait] = self.new[wait] = None

    def move(self, wait: Wait, to: State) -> None:
        was = wait.state
        if to is not State.OVER and (was, to) not in MOVES:
            raise AssertionError(f"a wait cannot go from {was} to {to}")
        wait.state = to
        if was is State.WAITING:
            self._stop_waiting(wait)
        elif name := _LISTS.get(was):
            getattr(self, name).pop(wait, None)
        if to is State.WAITING:
            self._start_waiting(wait)
        elif name := _LISTS.get(to):
            getattr(self, name)[wait] = None
        if to is State.OVER or to is State.CLEANING:
            self.open.pop(wait, None)

    def _start_waiting(self, wait: Wait) -> None:
        if wait.kind is For.MESSAGE or wait.kind is For.RUN:
            self.listening += 1
            self.events.add_receiver(wait)

    def _stop_waiting(self, wait: Wait) -> None:
        self.unnoted.pop(wait, None)
        if wait.kind is For.MESSAGE or wait.kind is For.RUN:
            self.listening -= 1
            self.events.remove_receiver(wait)

    def add_running(self, step: Wait) -> None:
        """A short way for `add`, and the moves to `RUNNING`."""
        step.state = State.RUNNING
        self.open[step] = self.running[step] = None

    def remove_running(self, step: Wait) -> None:
        """A short way for the moves from `RUNNING` to `OVER`."""
        step.state = State.OVER
        del self.open[step], self.running[step]

    def replay(self, wait: Wait, turn: int) -> None:
        """Move a wait to `RECORDED`, with its position among the events of the run."""
        self.move(wait, State.RECORDED)
        wait.turn = turn
        heappush(self._recorded, (turn, wait.number, wait))

    def first_recorded(self) -> Wait | None:
        recorded = self._recorded
        while recorded and recorded[0][2].state is not State.RECORDED:
            heappop(recorded)
        return recorded[0][2] if recorded else None

    def of(self, *kinds: For) -> list[Wait]:
        return [one for one in self.open if one.kind in kinds]

    def clear(self) -> None:
        """End all open waits."""
        for one in [*self.open]:
            self.move(one, State.OVER)
        self._recorded.clear()
        self.events.clear()
