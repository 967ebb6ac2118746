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
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks.function_peers import marks

AHEAD_MAX = 2_000  # maximum number of functions that were started but are not done
PATIENCE_S = 60.0  # longest time without a finished function

_POLL_S = 0.001
_AHEAD_S = 0.02  # a pause while far ahead; with a short one, polling would be most of the work


class Lost(Exception):
    """Some functions were started but never finished."""


class Starter:
    """Starts functions of one system, in threads, or in tasks if `start` is a coroutine."""

    def __init__(self, start: Callable[..., Any], runner: asyncio.Runner) -> None:
        self._start = start
        self._runner = runner
        self._numbers = itertools.count()

    def load(self, *, steps: bool, seconds: float, at_a_time: int) -> dict[str, float]:
        """Start functions for `seconds`, and wait until all are done."""
        before, first = marks.count(), next(self._numbers) + 1
        cpu_s, begin_s = time.process_time(), time.monotonic()

        def is_over() -> bool:
            return time.monotonic() - begin_s >= seconds

        def is_far_ahead(number: int) -> bool:
            return number - first - (marks.count() - before) >= AHEAD_MAX

        def in_thread() -> None:
            while not is_over():
                number = next(self._numbers)
                while is_far_ahead(number):
                    time.sleep(_AHEAD_S)
                self._start(number, steps=steps)

        async def in_task() -> None:
            while not is_over():
                number = next(self._numbers)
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
            "cpu_s": cpu_s,
        }

    def latencies(self, *, count: int) -> list[float]:
        """Measure the time until an idle worker has run a function, in seconds."""
        found = []
        for _ in range(count):
            time.sleep(random.random())  # a random moment between two polls of a worker
            before, begin_s = marks.count(), time.monotonic()
            starting = self._start(next(self._numbers), steps=False)
            if inspect.iscoroutine(starting):
                self._runner.run(starting)
            found.append(_wait_for(1, before)[0][1] - begin_s)
        return found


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
    with asyncio.Runner() as runner:
        starter = Starter(module.start, runner)
        for line in sys.stdin:
            plan = json.loads(line)
            print(json.dumps(getattr(starter, plan.pop("do"))(**plan)), flush=True)


if __name__ == "__main__":
    main()
