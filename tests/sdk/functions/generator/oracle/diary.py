"""What the function of a run has done, and when, over the lives of all its workers.

Each worker calls the function from the top. What it replays keeps its earlier time. What a lost
worker did without writing it gets a later time, as if the process had been paused before it.

The diary looks into `EventScheduler` to tell these apart. That needs no trust, because it only
proposes the pauses: plain asyncio must still do the same with them, and each needs an excuse.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ritornello.functions.core.event_scheduler import EventScheduler
from ritornello.functions.core.waits import Decision, Deliver, Driver, For, State, Wait
from ritornello.runs.records import Alarm, Record
from tests.sdk.functions.generator.clock import Clock


@dataclass
class Step:
    """The last try of a step."""

    end_ms: int | None = None
    was_cancelled: bool = False  # by the function, while it was in progress
    # If the function has ended meanwhile, the step is recorded, but its last events may not be.
    overtakes: bool = False


class Diary:
    """The notes of a function that count, with their times."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.notes: list[tuple[str, int]] = []
        self.steps: dict[str, Step] = {}  # by the note of their beginning
        self._settled = 0  # number of notes whose times no worker may change

    def add(self, page: Page, *, is_lost: bool) -> None:
        """Add the notes of a worker that no longer has the run."""
        place, kept = page.first, min(max(page.kept, self._settled), len(self.notes))
        for text, _ in page.notes:
            if place >= kept or self.notes[place][0] != text:
                break
            place += 1
        self.notes[place:] = page.notes[place - page.first :]
        self._settled = min(self._settled, place) if is_lost else len(self.notes)


class Page:
    """The notes of one worker."""

    def __init__(self, diary: Diary, first: int) -> None:
        self.diary = diary
        self.first = self.kept = first  # `kept`: number of notes that the journal has replayed
        self.notes: list[tuple[str, int]] = []
        self.is_closed = False
        self.steps: dict[Wait, Step] = {}  # new ones, until their results are given and written
        self.dropped: set[Wait] = set()
        self.recorded: set[Wait] = set()
        self.continued: dict[Wait, int] = {}  # begun by earlier workers; with the `length` then
        self.alarms: set[object] = set()  # several waits may share a deadline

    def note(self, text: str) -> None:
        if not self.is_closed:
            self.notes.append((text, self.diary.clock.now_ms))

    @property
    def length(self) -> int:
        return self.first + len(self.notes)

    def keep(self, length: int) -> None:
        if not self.is_closed:
            self.kept = max(self.kept, length)

    def close(self) -> None:
        """Called when the function ends, or is about to fail."""
        self.is_closed = True
        for one in self.steps.values():
            one.overtakes = True


page: ContextVar[Page] = ContextVar("page")


class WatchedOrder(EventScheduler):
    """Decides as `EventScheduler` does, and tells the worker's page what is a replay."""

    __slots__ = ("page",)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.page = page.get()

    def ask(self, wait: Wait, now_ms: int) -> None:
        own = self.page
        has_deadline = wait.alarm not in own.alarms and self.journal.deadlines.get(wait.alarm)  # type: ignore[arg-type]
        own.alarms.add(wait.alarm)
        super().ask(wait, now_ms)
        if own.is_closed:
            return
        if wait.state is State.RECORDED:
            is_outside = wait.kind is For.OUTSIDE
            if is_outside or not own.diary.steps.get(own.notes[-1][0], Step()).overtakes:
                own.recorded.add(wait)
        elif has_deadline or (wait.state is State.WAITING and wait.kind is not For.TIMER):
            own.continued[wait] = own.length
        elif wait.kind is For.STEP:
            own.steps[wait] = own.diary.steps[own.notes[-1][0]] = Step()

    def read_clock(self, alarm: Alarm, time_ms: int) -> None:
        if self.journal.deadlines.get(alarm):
            self.page.keep(self.page.length)
        super().read_clock(alarm, time_ms)

    def begin_alone(self, step: Wait) -> bool:
        own, has_begun = self.page, super().begin_alone(step)
        if has_begun and not own.is_closed:
            own.steps[step] = own.diary.steps[own.notes[-1][0]] = Step()
        return has_begun

    def end_alone(self, step: Wait, event: Record, now_ms: int) -> bool:
        has_ended = super().end_alone(step, event, now_ms)
        if has_ended and step in self.page.steps:
            self.page.steps.pop(step).end_ms = self.page.diary.clock.now_ms
        return has_ended

    def drop(self, wait: Wait, now_ms: int) -> None:
        self.page.dropped.add(wait)
        step = self.page.steps.pop(wait, None)
        if step is not None and not self.page.is_closed:
            step.was_cancelled = wait.state is State.RUNNING
        super().drop(wait, now_ms)

    def on_ended(self, wait: Wait, event: Record, time_ms: int) -> None:
        if wait in self.page.steps:
            self.page.steps[wait].end_ms = self.page.diary.clock.now_ms
        super().on_ended(wait, event, time_ms)

    def close(self, *, has_failed: bool) -> None:
        self.page.close()
        super().close(has_failed=has_failed)

    def decide(self, now_ms: int, driver: Driver) -> Decision:
        own = self.page
        for wait, length in own.continued.items():
            if wait.state is not State.OVER:
                own.keep(length)
        own.continued.clear()
        decision = super().decide(now_ms, driver)
        if isinstance(decision, Deliver) and decision.wait in own.recorded - own.dropped:
            own.keep(own.length + 1)  # the next note tells when the function got the event
        self._forget_written_steps()
        return decision

    def _forget_written_steps(self) -> None:
        """The result of a start is given first, and written with the next wait."""
        unwritten = {id(item.record) for item in self._unwritten.items}
        for wait in [*self.page.steps]:
            is_given = wait.state is State.OVER and wait.event is not None
            if is_given and id(wait.event) not in unwritten:
                del self.page.steps[wait]
