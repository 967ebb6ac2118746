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
from benchmarks.workers.jobs import Settings
from benchmarks.workers.loads import READ_IN_C, Load
from benchmarks.workers.quorum import Quorum

ROOT = Path(__file__).parents[2]

_TIMEOUT_S = 60.0  # a burst that takes this much longer than planned has lost a job
_BATCHES_MIN = 4
_WARM_UPS = 2  # the first burst is too short to find the size of the others

_compile_once = cache(compile_load)


class System:
    """One client process that runs all bursts of a system, and the nodes that it uses.

    `client` names its module. With `has_equal_fetch`, it fetches as many jobs as Ritornello
    prefetches.
    """

    def __init__(
        self,
        name: str,
        peer: Peer | Quorum,
        python: str = sys.executable,
        *,
        client: str = "ritornello",
        has_equal_fetch: bool = False,
    ) -> None:
        self.name = name
        self.peer = peer
        self._python = python
        self._client = client
        self._has_equal_fetch = has_equal_fetch
        self._log = peer.directory / f"client of {name}.log"
        self._each_s: dict[Load, float] = {}  # from the last burst, to size the next one

    @property
    def is_ritornello(self) -> bool:
        return self._client == "ritornello"

    def is_peer_in(self, load: Load) -> bool:
        if self._has_equal_fetch and not load.prefetch:
            return False
        return self._client in load.peers

    async def start(self, stack: AsyncExitStack, loop: str) -> None:
        if not self.peer.directory.exists():  # several systems may share the nodes
            self.peer.directory.mkdir()
            await self.peer.start(stack)
        command = [self._python, "-m", "benchmarks.workers.driver", loop]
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
        prefetch = load.prefetch if self.is_ritornello or self._has_equal_fetch else 0
        has_result = load.has_result and self.is_ritornello
        command = {
            "do": load.command,
            "client": "app" if self.is_ritornello and load.uses_app else self._client,
            "port": port,
            "count": count,
            "settings": Settings(load.concurrency, prefetch, load.batch, has_result),
            "sleep_s": load.sleep_s,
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
    builds = [system for system in systems if system.is_ritornello]
    peers = [system for system in systems if system.is_peer_in(load)]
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
