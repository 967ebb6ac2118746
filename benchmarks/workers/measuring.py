"""Starts a system with its client process, and measures bursts of a load."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack
from functools import cache
from pathlib import Path
from statistics import mean

from benchmarks.peers.__main__ import compile_load, generate_load
from benchmarks.peers.peer import Peer, Readable
from benchmarks.programs import SystemFailed, ask_program, last_words, running
from benchmarks.workers.driver import Timing
from benchmarks.workers.loads import READ_IN_C, Load

ROOT = Path(__file__).parents[2]

_TIMEOUT_S = 60.0  # a burst that takes this much longer than planned has lost a job
_BATCHES_MIN = 4
_WARM_UPS = 2  # the first burst is too short to find the size of the others

_compile_once = cache(compile_load)


class System:
    """The nodes of a system, and one client process that runs all its bursts."""

    def __init__(self, name: str, peer: Peer, python: str = sys.executable) -> None:
        self.name = name
        self.peer = peer
        self._python = python
        self._log = peer.directory / "client.log"
        self._each_s: dict[Load, float] = {}  # from the last burst, to size the next one

    async def start(self, stack: AsyncExitStack, loop: str) -> None:
        self.peer.directory.mkdir()
        await self.peer.start(stack)
        command = [self._python, "-m", "benchmarks.workers.driver", self.peer.module, loop]
        self._driver = await stack.enter_async_context(
            running(command, self._log, cwd=ROOT, stdin=PIPE, stdout=PIPE)
        )

    async def measure(self, load: Load, seconds: float) -> float:
        """Run a burst of about this duration. Returns its latency, or its seconds per job."""
        if load.command == READ_IN_C:
            return await self._read_in_c(load, seconds)

        # The followers may differ in how far they lag, so each gets its share of every burst.
        ports = self._readable.follower_ports() if load.at_followers else [self.peer.port()]
        expected = seconds / len(ports) / self._each_s.get(load, seconds)
        count = max(_BATCHES_MIN, round(expected / load.concurrency)) * load.concurrency
        timings = [await self._ask(load, port, count, seconds) for port in ports]

        self._each_s[load] = mean(timing.each_s for timing in timings)
        return timings[0].latency_s if load.is_latency else self._each_s[load]

    @property
    def _readable(self) -> Readable:
        assert isinstance(self.peer, Readable)  # noqa: S101 - narrows the type
        return self.peer

    async def _ask(self, load: Load, port: int, count: int, seconds: float) -> Timing:
        command = {
            "do": load.command,
            "port": port,
            "count": count,
            "concurrency": load.concurrency,
        }
        try:
            return Timing(*await ask_program(self._driver, command, seconds + _TIMEOUT_S))
        except SystemFailed as error:
            message = f"{self.name}, {load.name}: {error}:\n{last_words(self._log)}"
            raise SystemFailed(message) from error

    async def _read_in_c(self, load: Load, seconds: float) -> float:
        peer = self._readable
        # The Python client stores the value and verifies it, which the load generator cannot do.
        await self._ask(load._replace(command="read"), peer.port(), 1, seconds)
        program = _compile_once(peer.directory.parent)
        burst = await asyncio.to_thread(
            generate_load, program, peer, peer.read, load.concurrency, seconds
        )
        return 1 / burst.rate


async def compare(
    systems: list[System], load: Load, bursts: int, seconds: float
) -> dict[System, list[float]]:
    """Measure the systems that can run a load, in turns."""
    builds = [system for system in systems if system.peer.module == "ritornello"]
    peers = [system for system in systems if system.peer.module in load.peers]
    times_s: dict[System, list[float]] = {system: [] for system in builds + peers}
    for number in range(_WARM_UPS + bursts):
        for system in builds + peers:
            time_s = await system.measure(load, seconds)
            if number >= _WARM_UPS:
                times_s[system].append(time_s)
        # The two builds stay next to each other, and each follows a peer equally often.
        builds.reverse()
        peers.reverse()
    return times_s
