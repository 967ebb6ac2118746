"""Measures the memory and the start of a large state, beside Redis: `python -m benchmarks.memory`.

A single node without HTTP and history is filled with one kind of sessions. It is then started again
in a new process. Redis starts from its RDB file, and is left out if redis-server is missing. Memory
is the resident memory above that of an empty server, in bytes for each session.
"""

import argparse
import asyncio
import json
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import uvloop

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.memory_kinds import KINDS, THEME, Kind
from benchmarks.peers.redis import Redis, encode_command
from benchmarks.programs import SystemFailed, first, running
from benchmarks.sizing import MIB, READY_MS, memory_mib, settle
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST
from ritornello_cluster import Node, NodeSettings
from ritornello_state import Failure, Operation, Result, encode
from ritornello_state.limits import DAY_MS, GIB
from ritornello_state.operations import Declare, SetLimits, SetPolicy

AT_ONCE = 500
HEAD = (
    "Counted against the limit",
    "Memory",
    "After a restart",
    "`state.db`",
    "Startup time",
    "Redis memory",
    "Redis startup time",
)


class Figures(NamedTuple):
    """What one process of a server has needed."""

    start_s: float
    memory_bytes: float
    counted_bytes: int = 0


def batches_of_keys(count: int) -> Iterator[list[bytes]]:
    for done in range(0, count, AT_ONCE):
        if not done % 500_000:
            print(f"{done:,} of {count:,} sessions", file=sys.stderr)
        yield [str(uuid4()).encode() for _ in range(min(AT_ONCE, count - done))]


async def submit_all(node: Node, operations: list[Operation]) -> list[Any]:
    results: asyncio.Queue[Result] = asyncio.Queue()
    for one in operations:
        node.submit_encoded(encode(one), results.put_nowait, timeout_ms=READY_MS)
    found = [await results.get() for _ in operations]
    if failure := next((one for one in found if isinstance(one, Failure)), None):
        raise RuntimeError(f"refused: {failure}")
    return found


async def fill(node: Node, kind: Kind, count: int) -> None:
    await node.submit(SetLimits((("state_bytes", 1024 * GIB),)))
    await node.submit(SetPolicy(THEME, (("lease_ms", READY_MS),)))
    await node.submit(Declare(b"worker", new=((THEME, "ship", 0, DAY_MS, b"{}"),)))
    for keys in batches_of_keys(count):
        sessions = await submit_all(node, list(map(kind.new, keys)))
        await submit_all(node, [later for session in sessions for later in kind.then(session)])


async def run_node(directory: Path, kind: Kind, count: int) -> Figures:
    """Start a node in this process, and add `count` sessions."""
    begin_s = time.perf_counter()
    async with Node(NodeSettings(directory)) as node:
        await node.wait_until_ready(timeout_ms=READY_MS)
        start_s = time.perf_counter() - begin_s
        if count:
            await fill(node, kind, count)
            await settle(node)
        return Figures(start_s, memory_mib("VmRSS") * MIB, node.machine.size_bytes)


def measure_node(directory: Path, name: str, count: int) -> list[str]:
    """The node's cells of a row."""

    def run(added: int) -> Figures:
        command = [sys.executable, "-m", "benchmarks.memory", "--step", "--kind", name]
        command += ["--directory", str(directory), "--sessions", str(added)]
        return Figures(*json.loads(subprocess.check_output(command)))  # noqa: S603 - ours

    empty = run(0)
    filled = run(count)
    started = run(0)
    sizes = (
        started.counted_bytes,
        filled.memory_bytes - empty.memory_bytes,
        started.memory_bytes - empty.memory_bytes,
        (directory / "state.db").stat().st_size,
    )
    return [*(f"{size / count:,.0f}" for size in sizes), f"{started.start_s:.1f} s"]


def ask_redis(port: int, commands: list[tuple[bytes, ...]]) -> bool:
    """Send commands that have answers of one line. Returns whether all have succeeded."""
    with socket.create_connection((HOST, port)) as link, link.makefile("rb") as answers:
        link.sendall(b"".join(encode_command(*words) for words in commands))
        return all(answers.readline().startswith((b"+", b":")) for _ in commands)


@asynccontextmanager
async def run_redis(directory: Path, port: int) -> AsyncIterator[Figures]:
    command = [Redis.program, "--bind", HOST, "--port", str(port), "--save", ""]
    log = directory / "redis.log"
    begin_s = time.perf_counter()
    async with running(command, log, cwd=directory) as process:
        await first(lambda: ask_redis(port, [(b"DBSIZE",)]) or None, process, log)
        yield Figures(time.perf_counter() - begin_s, memory_mib("VmRSS", process.pid) * MIB)


async def measure_redis(directory: Path, kind: Kind, count: int) -> list[str]:
    """Redis's cells of a row."""
    if kind.in_redis is None or Redis.is_missing():
        return ["-", "-"]

    (port,) = free_ports(1)
    async with run_redis(directory, port) as empty:
        for keys in batches_of_keys(count):
            if not ask_redis(port, [words for key in keys for words in kind.in_redis(key)]):
                raise SystemFailed("Redis has refused a write")
        if not ask_redis(port, [(b"SAVE",)]):
            raise SystemFailed("Redis cannot save its data")

    async with run_redis(directory, port) as started:
        each_bytes = (started.memory_bytes - empty.memory_bytes) / count
        return [f"{each_bytes:,.0f}", f"{started.start_s:.1f} s"]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.memory", description=__doc__)
    parser.add_argument("--sessions", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument("--kind", choices=KINDS, help="measure only this kind of session")
    parser.add_argument("--directory", type=Path, default=Path(), help="for the servers' data")
    parser.add_argument("--step", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.step:
        print(json.dumps(uvloop.run(run_node(given.directory, KINDS[given.kind], given.sessions))))
        return
    if given.sessions < 1:
        parser.error("--sessions must be at least 1")

    print(describe(given.directory))
    print(head(f"Bytes per session, with {given.sessions:,} sessions", *HEAD))
    for name in [given.kind] if given.kind else KINDS:
        with tempfile.TemporaryDirectory(prefix="ritornello-bench-", dir=given.directory) as place:
            cells = measure_node(Path(place, "node"), name, given.sessions)
            cells += asyncio.run(measure_redis(Path(place), KINDS[name], given.sessions))
        print(row(KINDS[name].title, *cells), flush=True)


if __name__ == "__main__":
    main()
