"""Three nodes and three workers, and their kills.

A restart would hide a leak. So the first node and the first worker are never killed.
"""

import asyncio
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import TextIO

from aiohttp import ClientSession

from ritornello_api.dev.local_cluster import LocalCluster, State

SPARED_NODE, SPARED_WORKER = "node-1", "worker-1"
_KILLED_WORKERS = ("worker-2", "worker-3")
_READY_S = 120
_DOWN_S = (4, 8)  # long enough for an election


class Processes:
    def __init__(self, folder: Path, log: TextIO) -> None:
        self._log = log
        self.cluster = LocalCluster(folder, http_port=0, on_line=self._write, restarts=False)
        self.workers: dict[str, subprocess.Popen[bytes]] = {}
        self.faults: Counter[str] = Counter()

    def _write(self, name: str, line: str) -> None:
        print(name, line, file=self._log, flush=True)

    def start_worker(self, name: str) -> None:
        program = Path(sys.executable).with_name("ritornello")
        self.workers[name] = subprocess.Popen(  # noqa: S603 - our own program
            [program, "--url", ",".join(self.cluster.urls), "run", "tests.soak.worker:app"],
            cwd=self.cluster.directory,
            env={**self.cluster.environment, "PYTHONPATH": os.fspath(Path(__file__).parents[2])},
            stdout=self._log,
            stderr=self._log,
        )

    def kill_worker(self, name: str) -> None:
        worker = self.workers[name]
        worker.kill()
        worker.wait()

    def exited(self) -> Iterator[str]:
        """The processes that have exited unexpectedly."""
        yield from (name for name, one in self.cluster.nodes.items() if one.state is State.FAILED)
        yield from (name for name, one in self.workers.items() if one.poll() is not None)

    async def metrics(self, node: str) -> dict[str, float]:
        url = f"{self.cluster.nodes[node].url}/metrics"
        async with ClientSession(raise_for_status=True) as http, http.get(url) as answer:
            lines = (await answer.text()).splitlines()
        pairs = (one.rsplit(" ", 1) for one in lines if one.startswith("ritornello_"))
        return {name: float(value) for name, value in pairs}

    async def disturb(self, random: Random) -> None:
        """Kill a worker and a node, and wait until the cluster is whole again."""
        node = random.choice([*self.cluster.nodes])
        role = "leader" if (await self.metrics(node))["ritornello_is_leader"] else "follower"
        worker = random.choice(_KILLED_WORKERS)
        self._count("killed worker", worker)
        self.kill_worker(worker)
        self.start_worker(worker)
        if node == SPARED_NODE:  # otherwise it would stay the leader for ever
            self._count(f"paused {role}", node)
            self.cluster.pause(node)
            await asyncio.sleep(random.uniform(*_DOWN_S))
            self.cluster.resume(node)
        else:
            self._count(f"killed {role}", node)
            await self.cluster.kill(node)
            await asyncio.sleep(random.uniform(*_DOWN_S))
            await self.cluster.restart(node)
        await self.cluster.wait_until_ready(timeout_s=_READY_S)

    def _count(self, fault: str, name: str) -> None:
        self.faults[fault] += 1
        self._write("soak", f"{time.strftime('%T')} {fault}: {name}")


@asynccontextmanager
async def running(folder: Path) -> AsyncIterator[Processes]:
    with (folder / "log.txt").open("a") as log:
        processes = Processes(folder, log)
        async with processes.cluster:
            await processes.cluster.wait_until_ready(timeout_s=_READY_S)
            try:
                for name in (SPARED_WORKER, *_KILLED_WORKERS):
                    processes.start_worker(name)
                yield processes
            finally:
                for name in processes.workers:
                    processes.kill_worker(name)
