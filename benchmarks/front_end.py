"""Measures the front end of three nodes on this machine: `python -m benchmarks.front_end`.

Runs three `ritornello-server serve` on loopback, each with its own directory below --directory,
which should be on a real disk. The client is another process on the same machine. Each *operator*
is a simulated client that works on one session after another (New, Append, Append, Remove, 256
bytes each), over HTTP or WebSocket. Each load runs twice, with all operators at the leader, and
spread over the nodes. The table has the faster run.

If other programs use the machine, only the ratios are meaningful. Failures are printed to standard
error, with a count for each reason. The operators of a lost connection (`connection_lost`) stop, so
the rate is too low then.

Exit status: 0 if all goals were met, 3 if one was missed, 1 if the run failed.
"""

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
import time
import urllib.request
from asyncio.subprocess import PIPE
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

from benchmarks import programs
from benchmarks.latencies import Latencies
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.status import MISSED_STATUS
from ritornello_api.dev import HOST, LocalCluster, LocalNode

READY_S = 60.0
WARM_UP_S = 1.0


class Load(NamedTuple):
    name: str
    kind: str
    connections: int
    lives: int = 1
    per_frame: int = 1
    goal: int = 0  # operations per second


LOADS = (
    Load("HTTP, 1 connection", "http", 1),
    Load("HTTP, 64 connections", "http", 64, goal=8_000),
    Load("WebSocket, 256 connections", "ws", 256, goal=20_000),
    Load("WebSocket, 16 connections, 16 in flight each", "ws", 16, 16, goal=40_000),
    Load("WebSocket, 16 connections, 256 in flight each, 32 per frame", "ws", 16, 256, 32, 100_000),
)
HEAD = (
    "Load",
    "Throughput, operations/s",
    "Latency p50, p99, ms",
    "CPU time of all nodes per operation, µs",
)


class RunError(Exception):
    """The run failed."""


def read_proc(node: LocalNode, file: str) -> str:
    """Read a file in `/proc` about a node's process."""
    if node.process is None:
        raise RunError(f"{node.name} is not running")
    return Path(f"/proc/{node.process.pid}/{file}").read_text(encoding="ascii")


def cpu_s(*nodes: LocalNode) -> float:
    """The CPU time of nodes so far."""
    return programs.cpu_s(one.process.pid for one in nodes if one.process)


class Figures(NamedTuple):
    """The result of a load."""

    rate: float
    p50_ms: float
    p99_ms: float
    nodes_us: float  # CPU time per operation
    failed: dict[str, int]

    @classmethod
    def of(cls, answer: dict[str, Any], nodes_cpu_s: float, lasted_s: float) -> Self:
        latencies = Latencies.of([answer["latencies"]])
        rate = answer["done"] / answer["took_s"]
        return cls(
            rate,
            latencies.p50_ms,
            latencies.p99_ms,
            nodes_cpu_s / max(rate * lasted_s, 1) * 1e6,
            answer["failed"],
        )


def leader_of(cluster: LocalCluster) -> LocalNode:
    """The leader, according to the first node."""
    url = f"{cluster.urls[0]}/v1/cluster"
    with urllib.request.urlopen(url, timeout=5) as answer:  # noqa: S310 - http
        leader = json.load(answer)["leader"]
    if leader not in cluster.nodes:
        raise RunError("there is no leader")
    return cluster.nodes[leader]


async def measure(
    nodes: Sequence[LocalNode], at: Sequence[LocalNode], load: Load, seconds: float
) -> Figures:
    """Run a load against the nodes in `at`, and measure all `nodes`."""
    plan = {
        "kind": load.kind,
        "connections": load.connections,
        "lives": load.lives,
        "per_frame": load.per_frame,
        "addresses": [(HOST, one.http_port) for one in at],
        "warm_up_s": WARM_UP_S,
        "seconds": seconds,
    }
    command = [sys.executable, "-m", "benchmarks.front_end_client", json.dumps(plan)]
    client = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
    await asyncio.sleep(WARM_UP_S + seconds * 0.2)
    used_s, begin_s = cpu_s(*nodes), time.monotonic()
    await asyncio.sleep(seconds * 0.6)
    used_s = cpu_s(*nodes) - used_s
    lasted_s = time.monotonic() - begin_s
    output, _ = await asyncio.wait_for(client.communicate(), seconds + READY_S)
    if client.returncode != 0:
        raise RunError("the client failed")
    return Figures.of(json.loads(output), used_s, lasted_s)


async def run(arguments: argparse.Namespace, directory: Path) -> int:
    """Measure all loads, and print a table. Returns the exit status."""
    missed = 0
    async with LocalCluster(directory, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready(timeout_s=READY_S)
        nodes = list(cluster.nodes.values())
        leader = leader_of(cluster)
        print(head(*HEAD))
        for load in LOADS:
            if arguments.only not in load.name:
                continue
            places = [leader], nodes
            found = [await measure(nodes, at, load, arguments.seconds) for at in places]
            best = max(found, key=lambda one: one.rate)
            latencies = f"{best.p50_ms:.1f}, {best.p99_ms:.1f}"
            print(
                row(load.name, f"{best.rate:,.0f}", latencies, f"{best.nodes_us:.0f}"), flush=True
            )
            if any(one.failed for one in found):
                print(f"{load.name}: failed: {[one.failed for one in found]}", file=sys.stderr)
            if best.rate < load.goal:
                missed += 1
                print(f"{load.name}: missed the goal of {load.goal:,}/s", file=sys.stderr)
    return MISSED_STATUS if missed else 0


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure the front end of three nodes.")
    parser.add_argument("--directory", type=Path, help="where to put the nodes' data")
    parser.add_argument(
        "--seconds", type=float, default=5.0, help="duration of each load (default: 5)"
    )
    parser.add_argument("--only", default="", help="only loads with this text in their name")
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="ritornello-bench-", dir=arguments.directory))
    print(describe(directory))
    try:
        return asyncio.run(run(arguments, directory))
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
