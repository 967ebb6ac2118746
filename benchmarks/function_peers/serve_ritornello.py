"""Nodes and workers of Ritornello, with default settings, which include the history.

A client with all addresses connects to the leader. Behind a load balancer it gets a random node,
and a follower forwards each write to the leader. Random picks would make the rounds vary much. So
the rounds of `ANYWHERE` go through placements with the same odds: in three rounds, the workers are
at the leader once, the starter is once, and they share a node once.
"""

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.request import urlopen

from benchmarks.function_peers.system import PEERS, Server, System
from benchmarks.peers.peer import ask
from benchmarks.programs import SystemFailed
from ritornello_api.dev import HOST, LocalCluster

# The nodes of the workers and of the starter in each round. Node 0 is the leader.
ANYWHERE = ((0, 1), (1, 0), (1, 1))


async def _check_history(ports: list[int]) -> None:
    for _ in range(50):
        if all(ask(one, "/v1/runs?ended=true&limit=1")["runs"] for one in ports):
            return
        await asyncio.sleep(0.1)
    raise SystemFailed("a node has not kept a history")


def check_at_the_leader(ports: list[int]) -> None:
    """Raise `SystemFailed` unless the leader is the only node that has served WebSockets."""
    for port in ports:
        with urlopen(f"http://{HOST}:{port}/metrics") as answer:
            has_frames = re.search(rb"\nritornello_websocket_frames_total\S* [1-9]", answer.read())
        status = ask(port, "/v1/cluster")
        if bool(has_frames) != (status["node"] == status["leader"]):
            raise SystemFailed("the clients have not used only the leader")


def _workers(processes: int, concurrency: int) -> list[list[str]]:
    run = [sys.executable, "-m", "ritornello.cli", "run", f"{PEERS}.on_ritornello:app"]
    return [[*run, "--processes", str(processes), "--concurrency", str(concurrency)]]


def ritornello(name: str, nodes: int, placements: tuple[tuple[int, int], ...] = ()) -> System:
    """Without `placements`, each client has the addresses of all nodes."""

    @asynccontextmanager
    async def serve(directory: Path, round_number: int, _open_runs: int) -> AsyncIterator[Server]:
        async with LocalCluster(directory, nodes=nodes, http_port=0, restarts=False) as cluster:
            await cluster.wait_until_ready()
            leader = ask(cluster.nodes["node-1"].http_port, "/v1/cluster")["leader"]
            ordered = sorted(cluster.nodes.values(), key=lambda one: one.name != leader)
            ports = [one.http_port for one in ordered]
            urls = [f"http://{HOST}:{one}" for one in ports]
            workers = starter = {"RITORNELLO_URL": ",".join(urls)}
            if placements:
                placement = placements[round_number % len(placements)]
                workers, starter = ({"RITORNELLO_URL": urls[one]} for one in placement)

            async def check() -> None:
                await _check_history(ports)
                if not placements:
                    check_at_the_leader(ports)

            processes = [one.process.pid for one in ordered if one.process]
            yield Server(processes, workers, starter, after_loads=check)

    return System(f"Ritornello, {name}", f"{PEERS}.on_ritornello", serve, _workers)
