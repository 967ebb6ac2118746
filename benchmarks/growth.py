"""Compares a node with ten million sessions and one with a thousand: `python -m benchmarks.growth`.

A single node without HTTP is filled, killed, and started again. Each session has a key of 16 bytes
and 256 bytes of data. Every tenth session is a result that expires. Another tenth have one group
each. Another caller writes all the time. Ten million sessions need about 20 minutes and 8 GiB.

Exits with 3 if the event loop stalled for longer than 100 ms.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from itertools import islice
from pathlib import Path
from random import Random
from statistics import median, quantiles
from typing import Any

import uvloop

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.sizing import MIB, READY_MS, memory_mib, settle
from benchmarks.status import MISSED_STATUS
from benchmarks.turns import LoopWatch, Turn
from ritornello_cluster import Node, NodeSettings
from ritornello_cluster.memory import memory_bytes
from ritornello_state import Failure, Operation, Phase, Result, encode
from ritornello_state.limits import DAY_MS, GIB
from ritornello_state.operations import Append, Finish, New, Remove, SetLimits, SetPolicy

THEME, OTHER_THEME = 1, 2
DATA = bytes(256)
FEW = 1000
SESSION_BYTES = 1000  # more than the memory of one session
IN_FLIGHT = 512
PHASE_S = 7.0  # at least, so that each phase has a checkpoint
GOAL_MS = 100
TURNS_SHOWN = 3


class Run:
    """Measures one node, and sends each result to the parent as a line of JSON."""

    def __init__(self, node: Node, watch: LoopWatch, sessions: int) -> None:
        self._node = node
        self._watch = watch
        self._sessions = sessions

    async def fill(self) -> None:
        await self._node.submit(SetLimits((("state_bytes", 1024 * GIB),)))
        async with self._phase("sessions are created"):
            await self._submit_all(_creations(self._sessions))
            await settle(self._node)
        async with self._phase("nothing else happens"):
            pass
        report("Memory", f"{memory_mib('VmRSS'):,.0f} MiB")
        state_bytes = (self._node.settings.data_directory / "state.db").stat().st_size
        report("`state.db`", f"{state_bytes / MIB:,.0f} MiB")
        async with self._phase("sessions change and are checkpointed"):
            checkpoints = self._node.replica.checkpoints
            await _until(lambda: not checkpoints.is_writing)
            scattered = Random(1).sample(range(self._sessions), FEW)
            keys = (_key(one | 1) for one in scattered)  # no odd number belongs to a result
            await self._submit_all(Append((THEME, key), None, DATA) for key in keys)
            begin_s = time.perf_counter()
            checkpoints.begin()
            await settle(self._node)
            report(f"Checkpoint of {FEW:,} changes", f"{time.perf_counter() - begin_s:.1f} s")

    async def wake(self) -> None:
        node = self._node
        theme = node.machine.theme(THEME)
        if theme is None:
            raise RuntimeError("the sessions are gone")
        async with self._phase("all become due or expire"):
            node.replica.clock.wall_ms = lambda: int(time.time() * 1000) + 2 * DAY_MS
            await _until(lambda: not theme.counts[Phase.STORED] and not theme.counts[Phase.DONE])
        async with self._phase("their policy changes"):
            for name in ("max_active_per_group", "max_active", "max_starts_per_minute"):
                await node.submit(SetPolicy(THEME, ((name, 1),)))

    @asynccontextmanager
    async def _phase(self, name: str) -> AsyncIterator[None]:
        """Report the longest turns of a block, and the latencies of another caller."""
        print(f"{self._sessions:,} sessions: {name} ...", file=sys.stderr)
        await asyncio.sleep(0.01)  # the turn in which the last phase was evaluated does not count
        self._watch.take(0)
        latencies_ms: list[float] = []
        writing = asyncio.create_task(self._write(latencies_ms))
        end_s = time.monotonic() + PHASE_S
        yield
        await asyncio.sleep(end_s - time.monotonic())
        if not writing.cancel():
            writing.result()  # it has failed
        turns = self._watch.take(TURNS_SHOWN)
        latency = f"{median(latencies_ms):.1f}, {quantiles(latencies_ms, n=100)[98]:.0f}"
        longest = f"{turns[0].took_ms:.0f}" if turns else "below 10"
        report(f"While {name}", f"{latency}; {longest}", turns)

    async def _write(self, latencies_ms: list[float]) -> None:
        new = New(OTHER_THEME, data=DATA, repeat_after_ms=7 * DAY_MS)
        while True:
            begin_s = time.perf_counter()
            created: Any = await self._node.submit(new)
            latencies_ms.append((time.perf_counter() - begin_s) * 1000)
            await self._node.submit(Remove(created.session_id, None))
            await asyncio.sleep(0.005)

    async def _submit_all(self, operations: Iterable[Operation]) -> None:
        results: list[Result] = []
        is_answered = asyncio.Event()

        def answered(result: Result) -> None:
            results.append(result)
            if len(results) == len(some):
                is_answered.set()

        todo = iter(operations)
        while some := list(islice(todo, IN_FLIGHT)):
            for one in some:
                self._node.submit_encoded(encode(one), answered, timeout_ms=READY_MS)
            await is_answered.wait()
            if failure := next((one for one in results if isinstance(one, Failure)), None):
                raise RuntimeError(f"refused: {failure}")
            results.clear()
            is_answered.clear()


def _key(number: int) -> bytes:
    return b"%016d" % number


def _creations(sessions: int) -> Iterator[Operation]:
    due = Random(1)
    for number in range(sessions):
        key, after_ms = _key(number), DAY_MS + int(due.random() * DAY_MS / 2)
        if number % 10:
            group = "" if number % 10 > 1 else str(number)
            yield New(THEME, key, DATA, repeat_after_ms=after_ms, group=group)
        else:
            yield New(THEME, key)
            yield Finish((THEME, key), 1, DATA, after_ms)


async def _until(holds: Callable[[], bool]) -> None:
    while not holds():  # noqa: ASYNC110 - nodes have no such events
        await asyncio.sleep(0.01)


def report(name: str, value: str, turns: Iterable[Turn] = ()) -> None:
    print(f"  {name}: {value}", file=sys.stderr)
    print(json.dumps([name, value, list(turns)]), flush=True)


async def step(name: str, directory: Path, sessions: int) -> None:
    begin_s = time.perf_counter()
    node = Node(NodeSettings(directory))
    await node.start()
    await node.wait_until_ready(timeout_ms=READY_MS)
    with LoopWatch() as watch:
        run = Run(node, watch, sessions)
        if name == "fill":
            await run.fill()
        else:
            report("Startup time after a kill", f"{time.perf_counter() - begin_s:.1f} s")
            report("Memory after the restart", f"{memory_mib('VmRSS'):,.0f} MiB")
            await run.wake()
    os._exit(0)  # as if killed


def measure(directory: Path, sessions: int) -> Iterator[tuple[str, str, list[Turn]]]:
    """Run both steps, each in a new process."""
    for name in ("fill", "start"):
        command = [sys.executable, "-m", "benchmarks.growth", "--step", name]
        command += ["--directory", str(directory), "--sessions", str(sessions)]
        for line in subprocess.check_output(command).splitlines():  # noqa: S603 - ours
            what, value, turns = json.loads(line)
            yield what, value, [Turn(*one) for one in turns]


def compare(directory: Path, sessions: int) -> bool:
    """Print the tables. Returns whether all turns were short enough."""
    few = list(measure(directory / "few", FEW))
    many = list(measure(directory / "many", sessions))
    print("\nRows with 'While' show write latency p50, p99; the longest event-loop stall, in ms.")
    print(head("One node", f"{FEW:,} sessions", f"{sessions:,} sessions"))
    for (name, one, _), (_, other, _) in zip(few, many, strict=True):
        print(row(name, one, other))
    print(head(f"Longest event-loop stalls with {sessions:,} sessions", "ms", "Mostly spent in"))
    for name, _, turns in many:
        for turn in turns:
            print(row(name, f"{turn.took_ms:.0f}", turn.did))
    return all(turn.took_ms <= GOAL_MS for _, _, turns in many for turn in turns)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.growth",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    most = min(10_000_000, memory_bytes() // SESSION_BYTES // 10_000 * 10_000)
    parser.add_argument("--sessions", type=int, default=most, help="default: %(default)s")
    parser.add_argument("--directory", type=Path, help="directory for all data, on a real disk")
    parser.add_argument("--step", choices=("fill", "start"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.sessions < FEW or options.sessions % 10:
        parser.error(f"--sessions must be a multiple of 10, and at least {FEW}")
    if options.step:
        uvloop.run(step(options.step, options.directory, options.sessions))
    with tempfile.TemporaryDirectory(prefix="ritornello-bench-", dir=options.directory) as place:
        print(describe(Path(place)), flush=True)
        if compare(Path(place), options.sessions):
            return 0
    print(f"missed the goal: a turn took over {GOAL_MS} ms", file=sys.stderr)
    return MISSED_STATUS


if __name__ == "__main__":
    sys.exit(main())
