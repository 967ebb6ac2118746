"""Nodes and workers of Ritornello, with default settings, which include the history.

By default, a client picks a random node, and a follower forwards each write to the leader. Random
picks would make the rounds vary much. So the rounds go through placements with the same odds: in
three rounds, the workers are at the leader once, the starter is once, and they share a node once.
"""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.function_peers.system import PEERS, Server, System
from benchmarks.peers.peer import ask
from benchmarks.programs import SystemFailed
from ritornello_api.dev import HOST, LocalCluster

# The nodes of the workers and of the starter in each round. Node 0 is the leader.
ANYWHERE = ((0, 1), (1, 0), (1, 1))
AT_THE_LEADER = ((0, 0),)


async def _check_history(ports: list[int]) -> None:
    for _ in range(50):
        if all(ask(one, "/v1/runs?ended=true&limit=1")["runs"] for one in ports):
            return
        await asyncio.sleep(0.1)
    raise SystemFailed("a node has not kept a history")


def _workers(processes: int, concurrency: int) -> list[list[str]]:
    run = [sys.executable, "-m", "ritornello.cli", "run", f"{PEERS}.on_ritornello:app"]
    return [[*run, "--processes", str(processes), "--concurrency", str(concurrency)]]


def ritornello(name: str, nodes: int, placements: tuple[tuple[int, int], ...]) -> System:
    @asynccontextmanager
    async def serve(directory: Path, round_number: int) -> AsyncIterator[Server]:
        async with LocalCluster(directory, nodes=nodes, http_port=0, restarts=False) as cluster:
            await cluster.wait_until_ready()
            leader = ask(cluster.nodes["node-1"].http_port, "/v1/cluster")["leader"]
            ordered = sorted(cluster.nodes.values(), key=lambda one: one.name != leader)
            ports = [one.http_port for one in ordered]
            workers, starter = (
                {"RITORNELLO_URL": f"http://{HOST}:{ports[one]}"}
                for one in placements[round_number % len(placements)]
            )
            processes = [one.process.pid for one in ordered if one.process]
            yield Server(
                processes, workers, starter, after_loads=lambda: _check_history(ports), ports=ports
            )

    return System(f"Ritornello, {name}", f"{PEERS}.on_ritornello", serve, _workers)
