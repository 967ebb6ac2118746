"""The oracle: a script in one plain asyncio process, which has no journal and is never replayed.

From the run, it takes only the times: when steps and children ended, and when to pause.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from ritornello import Cancelled
from ritornello.errors import DeadlineExceeded, RunParked
from ritornello.functions.event_loop.internals import raise_in
from tests.sdk.functions.generator.clock import BEGIN_MS, Clock, Loop, Wrong
from tests.sdk.functions.generator.oracle.diary import Step
from tests.sdk.functions.generator.oracle.durable import Durable
from tests.sdk.functions.generator.oracle.player import Declined, Past, Player
from tests.sdk.functions.generator.oracle.scripts import Part

Child = tuple[float, int, bool]  # its end, its number, and whether it is parked then
_LOCAL = ("nap", "get", "acquire", "join", "await", "next")  # waits that are no operations


class _Timeout(asyncio.Timeout):
    """After a pause, it fires in the order of its time. asyncio's own would come first."""

    def reschedule(self, when: float | None) -> None:
        own: Any = self
        own._timeout_handler = asyncio.get_running_loop().call_at(when or 0, own._on_timeout)


@dataclass(eq=False)
class _Wait:
    name: str  # as in the notes
    due_ms: Callable[[], float]
    step: Step | None = None
    is_doomed: bool = False
    future: asyncio.Future[None] = field(default_factory=asyncio.Future)


class Plain(Clock):
    """When the function is at rest, it gets the event with the earliest time, even a past one."""

    def __init__(self, run: Durable) -> None:
        super().__init__()
        script = run.script
        self._run = run
        self._notes = run.diary.notes
        self._place = 0  # of the next note
        self._waits: list[_Wait] = []
        self._local: dict[str, Any] = {}  # the tasks in such waits, by the wait's name
        self._beginnings: list[asyncio.Event] = []  # each is set once its step may begin
        self._cleaning: list[asyncio.Future[None]] = []
        self._unread = {n: (BEGIN_MS + at, name) for n, (at, name) in enumerate(script.messages)}
        self._cancel_ms = inf if script.cancel_ms is None else BEGIN_MS + script.cancel_ms
        self._is_cancelled = self._is_over = False
        self._wrong: list[str] = []
        # Of all events. If two are equal, either order is right.
        self._times = [self._cancel_ms, *run.ends_ms.values()]
        self._times += [at for at, _ in self._unread.values()]

    @property
    def has_ties(self) -> bool:
        times = [one for one in self._times if one != inf]
        return len({*times}) < len(times)

    def compare(self) -> None:
        """Run the function. Raises `Wrong` unless it does what the diary says."""
        loop = Loop(self)
        main = loop.create_task(self._play())
        loop.run_while(lambda: not self._is_over and not self._wrong)
        if self._wrong:
            raise Wrong(self._wrong[0])
        if self._run.session.chunks != [b"%d" % main.result()]:
            raise Wrong("the run has another result than plain asyncio")

    async def _play(self) -> int:
        past, restarts = Past(), True
        while restarts:
            self._is_cancelled = False  # a new call learns of it in the order of its events
            past, restarts = await Player(self._run.script, self, past).play()
        self._is_over = True
        return past.checksum

    @property
    def _expected(self) -> tuple[str, int]:
        """The next note of the run, and its time."""
        return self._notes[self._place] if self._place < len(self._notes) else ("", self.now_ms)

    def note(self, text: str) -> None:
        expected, time_ms = self._expected
        where = f"note {self._place}, {text}"
        if text != expected:
            self._wrong.append(f"{where}: the run has {expected or 'no more'} instead")
        elif time_ms < self.now_ms:
            self._wrong.append(f"{where}: the run is {self.now_ms - time_ms} ms early")
        elif late_ms := self._run.unexcused_ms(self.now_ms, time_ms):
            self._wrong.append(f"{where}: the run is {late_ms} ms late without a cause")
        if text.startswith(_LOCAL) and text.endswith(" begins"):
            self._local[text.removesuffix(" begins")] = asyncio.current_task()
        self._place += 1
        self.now_ms = max(self.now_ms, time_ms)  # a pause

    def fail(self) -> None:
        self._wrong.append(f"note {self._place}: the run has a message that is not there yet")

    # Events

    def call_at(self, when_ms: int, call: Callable[..., object], *args: object) -> None:
        self._times.append(when_ms)
        super().call_at(when_ms, call, *args)

    def goes_first(self) -> bool:
        if not self._cleaning:
            return False
        if not (future := self._cleaning.pop(0)).done():
            future.set_result(None)
        return True

    def advance(self) -> None:
        if self._tell() or self._interrupt():
            return
        waits = [one for one in self._waits if not one.is_doomed]
        for one in waits:
            if one.step is not None and one.step.overtakes and self._is_next(one):
                for may_begin in self._beginnings:  # other steps may have begun with it
                    may_begin.set()
                one.future.set_result(None)
                return
        first = min(waits, key=lambda one: one.due_ms(), default=None)
        due_ms = inf if first is None else first.due_ms()
        cancel_ms = inf if self._is_cancelled else self._cancel_ms
        if self.run_next(min(due_ms, cancel_ms)):
            return
        if cancel_ms < due_ms:
            self.now_ms = max(self.now_ms, int(cancel_ms))
            self._is_cancelled = True
            for one in waits:
                self._mark_for_cancellation(one)
        elif first is not None and due_ms < inf:
            self.now_ms = max(self.now_ms, int(due_ms))
            first.future.set_result(None)
        else:
            self._wrong.append(f"note {self._place}: only the run goes on to {self._expected[0]}")

    def _is_next(self, wait: _Wait) -> bool:
        text = self._expected[0]
        is_result = text.startswith((f"{wait.name} returns", f"{wait.name} raises Declined"))
        return is_result and wait.due_ms() < inf

    def _mark_for_cancellation(self, wait: _Wait) -> None:
        step = wait.step
        is_running = step is not None and (step.end_ms is not None or step.was_cancelled)
        wait.is_doomed = not is_running and "undo" not in wait.name

    def _tell(self) -> bool:
        """Let the oldest operation raise `Cancelled`, if no step is in progress."""
        doomed = [one for one in self._waits if one.is_doomed]
        steps = [one for one in self._waits if one.step is not None]
        if not doomed or any(not one.is_doomed and "undo" not in one.name for one in steps):
            return False
        # Other steps may have been in progress, until they ended, failed or lost their worker.
        if steps and self._expected[0] != f"{doomed[0].name} raises Cancelled":
            return False
        doomed[0].future.set_exception(Cancelled())
        return True

    def _interrupt(self) -> bool:
        """Raise `Cancelled` in a local wait, if the run has done so and was allowed to."""
        name = self._expected[0].removesuffix(" raises Cancelled")
        if not self._is_cancelled or name not in self._local or "undo" in name:
            return False

        async def interrupt() -> None:
            raise_in(self._local.pop(name), Cancelled())

        self._interrupting = asyncio.create_task(interrupt())
        return True

    async def _wait(self, due_ms: Callable[[], float], step: Step | None = None) -> None:
        wait = _Wait(self._notes[self._place - 1][0].removesuffix(" begins"), due_ms, step)
        if self._is_cancelled:
            self._mark_for_cancellation(wait)
        self._waits.append(wait)
        try:
            await wait.future
        finally:
            self._waits.remove(wait)

    async def _until(self, comes_ms: Callable[[], float], timeout: float | None) -> bool:
        """Wait for a message or a result. After the timeout, a late one counts too."""
        until_ms = inf if timeout is None else self.now_ms + round(1000 * timeout)
        self._times.append(until_ms)
        await self._wait(lambda: min(comes_ms(), until_ms))
        got_ms = self._expected[1]
        if until_ms < got_ms == comes_ms():
            self._times.append(got_ms)
        return comes_ms() <= max(got_ms, self.now_ms)

    async def _step(self) -> None:
        step = self._run.diary.steps.get(self._notes[self._place - 1][0], Step())
        end_ms = inf if step.end_ms is None else step.end_ms
        self._times.append(end_ms)
        try:
            await self._wait(lambda: end_ms, step)
        except asyncio.CancelledError:
            if not self._is_over:  # the step cleans up while the other tasks react
                self._cleaning.append(asyncio.Future())
                await self._cleaning[-1]
            raise

    # Operations

    async def step(self, part: Part, checksum: int) -> None:  # noqa: ARG002
        called_ms, begun_ms = self.now_ms, self._run.begun_ms.get(part.id, 0)
        if late_ms := self._run.unexcused_ms(called_ms, begun_ms):
            self._wrong.append(f"step {part.id} has begun {late_ms} ms late without a cause")
        may_begin = asyncio.Event()
        self._beginnings.append(may_begin)
        super().call_at(called_ms, may_begin.set)  # after all earlier events
        try:
            await self._step()
        except asyncio.CancelledError:
            if begun_ms >= called_ms and not may_begin.is_set() and not self._is_over:
                self._wrong.append(f"step {part.id} has begun after it was due to be cancelled")
            raise
        if part.kind == "decline":
            raise Declined

    async def sleep(self, time: float) -> None:
        await self._until(lambda: inf, time)

    async def receive(self, names: tuple[str, ...], timeout: float | None) -> int | None:
        def oldest() -> tuple[float, int]:
            found = ((at, n) for n, (at, name) in self._unread.items() if name in names)
            return next(found, (inf, 0))

        if not await self._until(lambda: oldest()[0], timeout):
            return None
        number = oldest()[1]
        del self._unread[number]
        return number

    async def start(self, part: Part) -> list[Child]:
        await self._step()
        ends = self._run.ends_ms
        return [(ends[part.id, n], n, one < 0) for n, one in enumerate(part.children)]

    async def result(self, run: Child, timeout: float | None) -> object:
        (found,) = await self.results([run], timeout)
        if isinstance(found, RunParked):
            raise found
        return found

    async def results(self, runs: list[Child], timeout: float | None) -> list[object]:
        if not await self._until(lambda: max(runs)[0], timeout):
            raise DeadlineExceeded("late")
        return [RunParked("parked") if is_parked else number for _, number, is_parked in runs]

    async def as_completed(self, runs: list[Child]) -> AsyncIterator[Any]:
        for one in sorted(runs):
            await self.results([one], None)
            yield one

    def in_order(self, calls: list[Any]) -> list[Any]:
        return [*map(asyncio.create_task, calls)]

    def timeout_at(self, when: float) -> asyncio.Timeout:
        return _Timeout(when)
