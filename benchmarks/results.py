"""Measures the memory of kept results: `python -m benchmarks.results`.

A single node without HTTP and history starts and finishes runs of a declared function. Each result
has 11 bytes. The node is then started again in a new process. The figures are the growth of the
resident memory, for each result. Five million results need up to 4 GB, and 10 minutes for each row.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any
from uuid import uuid4

import uvloop

from benchmarks.cluster_node import settle
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.sizing import MIB, READY_MS, memory_mib
from ritornello_cluster import Node, NodeSettings
from ritornello_state import Failure, Operation, Result, encode
from ritornello_state.limits import DAY_MS, GIB
from ritornello_state.operations import Declare, Finish, New, SetLimits, SetPolicy

KINDS = {"plain": "No key", "key": "A key of 36 bytes", "group": "A key and a group"}
THEME = 2**31  # the themes of functions are large numbers
CALL = b'{"function":"ship","args":["Main Street 1"]}'
AT_ONCE = 500


async def submit_all(node: Node, operations: list[Operation]) -> list[Any]:
    results: asyncio.Queue[Result] = asyncio.Queue()
    for one in operations:
        node.submit_encoded(encode(one), results.put_nowait, timeout_ms=READY_MS)
    found = [await results.get() for _ in operations]
    if failure := next((one for one in found if isinstance(one, Failure)), None):
        raise RuntimeError(f"refused: {failure}")
    return found


def start(kind: str, number: int) -> Operation:
    key = None if kind == "plain" else str(uuid4()).encode()
    return New(THEME, key, CALL, group=f"customer-{number % 1000}" if kind == "group" else "")


async def fill(node: Node, kind: str, count: int) -> None:
    await node.submit(SetLimits((("state_bytes", 1024 * GIB),)))
    await node.submit(SetPolicy(THEME, (("lease_ms", READY_MS),)))
    await node.submit(Declare(b"worker", new=((THEME, "ship", 0, DAY_MS, b"{}"),)))
    for first in range(0, count, AT_ONCE):
        if not first % 500_000:
            print(f"{kind}: {first:,} of {count:,} results", file=sys.stderr)
        numbers = range(first, min(first + AT_ONCE, count))
        runs = await submit_all(node, [start(kind, one) for one in numbers])
        await submit_all(
            node, [Finish(one.session_id, one.epoch, b'{"ok":true}', DAY_MS) for one in runs]
        )


async def step(directory: Path, kind: str, count: int) -> dict[str, float]:
    """Start a node, fill it if it is empty, and return its sizes in bytes."""
    before_mib = memory_mib("VmRSS")
    async with Node(NodeSettings(directory)) as node:
        await node.wait_until_ready(timeout_ms=READY_MS)
        if not node.machine.session_count:
            await fill(node, kind, count)
            await settle(node)
        return {
            "counted": node.machine.size_bytes,
            "memory": (memory_mib("VmRSS") - before_mib) * MIB,
            "peak": (memory_mib("VmHWM") - before_mib) * MIB,
        }


def measure(directory: Path, kind: str, count: int) -> str:
    """One row of the table."""
    with tempfile.TemporaryDirectory(prefix="ritornello-bench-", dir=directory) as place:
        command = [sys.executable, "-m", "benchmarks.results", "--step", "--kind", kind]
        command += ["--directory", place, "--results", str(count)]
        filled, started = (json.loads(subprocess.check_output(command)) for _ in range(2))  # noqa: S603 - ours
        disk_bytes = Path(place, "state.db").stat().st_size
    peak_bytes = max(filled["peak"], started["peak"])
    sizes = started["counted"], filled["memory"], started["memory"], peak_bytes, disk_bytes
    return row(KINDS[kind], *(f"{one / count:,.0f}" for one in sizes))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.results", description=__doc__)
    parser.add_argument("--results", type=int, default=5_000_000, help="default: %(default)s")
    parser.add_argument("--kind", choices=KINDS, help="measure only this kind of run")
    parser.add_argument("--directory", type=Path, default=Path(), help="for the node's data")
    parser.add_argument("--step", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.results < 1:
        parser.error("--results must be at least 1")
    if given.step:
        print(json.dumps(uvloop.run(step(given.directory, given.kind, given.results))))
        return
    print(describe(given.directory))
    print(head("Bytes for each result", "Counted", "Memory", "After a start", "Peak", "`state.db`"))
    for kind in [given.kind] if given.kind else KINDS:
        print(measure(given.directory, kind, given.results), flush=True)


if __name__ == "__main__":
    main()
