"""The program that starts functions: `python -m benchmarks.function_peers.starter MODULE`.

The program reads commands from standard input, one JSON object per line, and answers each with one
line.
"""

import asyncio
import importlib
import inspect
import itertools
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType

import uvloop

from benchmarks.function_peers import marks

AHEAD_MAX = 2_000  # maximum number of functions that were started but are not done
PATIENCE_S = 60.0  # longest time without a finished function

_POLL_S = 0.001
_AHEAD_S = 0.02  # a pause while far ahead; with a short one, polling would be most of the work
_RUN_POLL_S = 0.01  # marks have their own time, so a slow poll does not change a figure
_WAITER_S = 0.25  # time for a system to store that a function waits
_SLEEPER_S = 5.0  # time for a function to leave its worker
_MESSAGE = 7


class Wrong(Exception):
    """A run did not do what the load is meant to measure."""


class Lost(Exception):
    """Some functions were started but never finished."""


class Starter:
    """Starts functions of one system, in threads, or in tasks if `start` is a coroutine."""

    def __init__(self, system: ModuleType, runner: asyncio.Runner) -> None:
        self._system = system
        self._start = system.start
        self._runner = runner
        self._numbers = itertools.count()
        self._key = ""  # of the run that waits for a message

    def choose(self, *, start: str) -> None:
        """From now on, use this function of the system's module instead of `start`."""
        self._start = getattr(self._system, start)

    def plain(self, *, seconds: float, at_a_time: int) -> dict[str, float]:
        return self._many(steps=False, seconds=seconds, at_a_time=at_a_time)

    def stepped(self, *, seconds: float, at_a_time: int) -> dict[str, float]:
        return self._many(steps=True, seconds=seconds, at_a_time=at_a_time)

    def _many(self, *, steps: bool, seconds: float, at_a_time: int) -> dict[str, float]:
        """Start functions for `seconds`, and wait until all are done."""
        before, first = marks.count(), next(self._numbers) + 1
        cpu_s, begin_s = time.process_time(), time.monotonic()

        def numbers() -> Iterator[int]:
            """At least one, even if the process has stalled for the whole time."""
            yield next(self._numbers)
            while time.monotonic() - begin_s < seconds:
                yield next(self._numbers)

        def is_far_ahead(number: int) -> bool:
            return number - first - (marks.count() - before) >= AHEAD_MAX

        def in_thread() -> None:
            for number in numbers():
                while is_far_ahead(number):
                    time.sleep(_AHEAD_S)
                self._start(number, steps=steps)

        async def in_task() -> None:
            for number in numbers():
                while is_far_ahead(number):  # noqa: ASYNC110 - workers are other processes
                    await asyncio.sleep(_AHEAD_S)
                await self._start(number, steps=steps)

        async def in_tasks() -> None:
            await asyncio.gather(*(in_task() for _ in range(at_a_time)))

        if inspect.iscoroutinefunction(self._start):
            self._runner.run(in_tasks())
        else:
            with ThreadPoolExecutor(at_a_time) as threads:
                for one in [threads.submit(in_thread) for _ in range(at_a_time)]:
                    one.result()
        cpu_s = time.process_time() - cpu_s
        started = next(self._numbers) - first
        found = _wait_for(started, before)
        return {
            "done": started,
            "repeated": len(found) - started,
            "took_s": max(time_s for _, time_s in found) - begin_s,
            "open_s": marks.open_s(before),
            "cpu_s": cpu_s,
        }

    def starts(self, *, count: int, pause_s: float) -> list[float]:
        """Measure the time until an idle worker has run a function, in seconds."""
        found = []
        for _ in range(count):
            time.sleep(random.uniform(0, pause_s))
            before, begin_s = marks.count(), time.monotonic()
            starting = self._start(next(self._numbers), steps=False)
            if inspect.iscoroutine(starting):
                self._runner.run(starting)
            found.append(_wait_for(1, before)[0][1] - begin_s)
        return found

    def kill(self, *, limit_s: float) -> float | None:
        """Measure the time until a killed worker's task runs again. None if over the limit."""
        before = marks.count()
        self._system.start_killer()
        killed_s = _wait_for(1, before)[0][1]
        while marks.count() == before + 1 and time.monotonic() - killed_s < limit_s:
            time.sleep(_RUN_POLL_S)
        return next((time_s - killed_s for _, time_s in marks.read(before + 1)), None)

    def long(self, *, count: int) -> dict[str, float]:
        """Measure the time from a start until the run has the results of all its steps."""
        return self._timed(self._system.begin("long", count), sum(range(count)))

    def fan_out(self, *, count: int) -> dict[str, float]:
        """Measure the time from a start until the run has the results of all its children."""
        return self._timed(self._system.begin("parent", count), sum(range(count)))

    def messages(self, *, count: int) -> list[float]:
        """Measure the time until a waiting function has a message, each time with a new run."""
        found = []
        for _ in range(count):
            self._runner.run(self._let_wait("waiter", 0, _WAITER_S))
            before = marks.count()
            found.append(self._timed(self._system.send(self._key, _MESSAGE), _MESSAGE)["took_s"])
            if marks.ENTERED in dict(marks.read(before)):
                raise Wrong("the function did not stay on its worker, so it was replayed")
        return found

    def fall_asleep(self, *, count: int) -> None:
        """Prepare `wake_up`: let a run do its steps, and leave its worker."""
        self._runner.run(self._let_wait("sleeper", count, _SLEEPER_S))

    def wake_up(self, *, count: int) -> dict[str, float]:
        """Measure the time from a message until the run is replayed, and has the message."""
        before = marks.count()
        found = self._timed(self._system.send(self._key, _MESSAGE), sum(range(count)) + _MESSAGE)
        if marks.ENTERED not in dict(marks.read(before)):
            raise Wrong("the run had not left its worker, so it was not replayed")
        return found

    async def _let_wait(self, name: str, count: int, pause_s: float) -> None:
        before = marks.count()
        self._key = await self._system.begin(name, count)
        await _first_mark(before, lambda number: number == marks.WAITS)
        await asyncio.sleep(pause_s)

    def _timed(self, request: Awaitable[object], expected: int) -> dict[str, float]:
        """Measure the time from a request until a run has its result."""

        async def timed() -> dict[str, float]:
            before, cpu_s, begin_s = marks.count(), time.process_time(), time.monotonic()
            await request
            cpu_s = time.process_time() - cpu_s
            result, end_s = await _first_mark(before, lambda number: number >= 0)
            if result != expected:
                raise Wrong(f"the result is {result}, but must be {expected}")
            return {"took_s": end_s - begin_s, "cpu_s": cpu_s}

        return self._runner.run(timed())


async def _first_mark(before: int, is_wanted: Callable[[int], bool]) -> tuple[int, float]:
    while True:
        for number, time_s in marks.read(before):
            if is_wanted(number):
                return number, time_s
        await asyncio.sleep(_RUN_POLL_S)


def _wait_for(functions: int, before: int) -> list[tuple[int, float]]:
    """Wait for this number of marks after the first `before` marks. Raises `Lost`."""
    last, last_s = 0, time.monotonic()
    while True:
        count = marks.count() - before
        if count > last:
            last, last_s = count, time.monotonic()
            if count >= functions:
                found = marks.read(before)
                if len({number for number, _ in found}) >= functions:
                    return found
        if time.monotonic() - last_s > PATIENCE_S:
            raise Lost(f"only {count} of {functions} functions finished")
        time.sleep(_POLL_S)


def main() -> None:
    module = importlib.import_module(sys.argv[1])
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        starter = Starter(module, runner)
        for line in sys.stdin:
            plan = json.loads(line)
            print(json.dumps(getattr(starter, plan.pop("do"))(**plan)), flush=True)


if __name__ == "__main__":
    main()
