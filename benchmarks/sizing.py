"""Measures the memory and disk space that a node needs: `python -m benchmarks.sizing`.

A single node without HTTP is filled with stored sessions, stopped, and started again in a new
process. The first row is an empty node. The other rows are per million sessions, in addition to the
empty node. `--sessions` is the number of sessions that are really stored. The directory should be
on the same kind of disk as in production.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import uvloop

from benchmarks.machine import describe
from ritornello_cluster import Node, NodeSettings
from ritornello_state import Failure, Result, encode
from ritornello_state.limits import DAY_MS, GIB
from ritornello_state.operations import New, SetLimits

MILLION = 1_000_000
SIZES = (200, 4096)  # bytes per session
READY_MS = 3_600_000
MIB = 1 << 20

_THEME = 2
_IN_FLIGHT = 2_000
_TIMEOUT_MS = 60_000


async def fill(node: Node, sessions: int, data: bytes) -> None:
    """Put stored sessions into the state."""
    await node.submit(SetLimits((("state_bytes", 16 * GIB),)))
    encoded = encode(New(_THEME, None, data, repeat_after_ms=DAY_MS))
    results: asyncio.Queue[Result] = asyncio.Queue()

    async def check_next() -> None:
        result = await results.get()
        if isinstance(result, Failure):
            raise RuntimeError(f"could not fill the node: {result.code}")  # noqa: TRY004

    for number in range(sessions):
        if number >= _IN_FLIGHT:
            await check_next()
        node.submit_encoded(encoded, results.put_nowait, timeout_ms=_TIMEOUT_MS)
    for _ in range(min(sessions, _IN_FLIGHT)):
        await check_next()


async def settle(node: Node) -> None:
    """Wait for a checkpoint that includes all currently applied entries."""
    index = node.machine.applied_index
    while node.status().checkpoint_index < index:  # noqa: ASYNC110 - there is no event for this
        await asyncio.sleep(0.05)


async def filled(directory: Path, sessions: int, size_bytes: int) -> dict[str, float]:
    """Fill a node, and return the time for checkpoints and the peak memory."""
    async with Node(NodeSettings(directory)) as node:
        await node.wait_until_ready(timeout_ms=READY_MS)
        await fill(node, sessions, bytes(size_bytes))
        await settle(node)
        # Each checkpoint writes only sessions that are new or have changed. Here, sessions never
        # change, so all checkpoints together write each session once.
        return {"checkpoint_s": node.replica.checkpoint_s.total, "peak_mib": memory_mib("VmHWM")}


async def started(directory: Path) -> dict[str, float]:
    """Start a filled node, and return the duration and the memory."""
    begin_s = time.perf_counter()
    async with Node(NodeSettings(directory)) as node:
        await node.wait_until_ready(timeout_ms=READY_MS)
        return {"start_s": time.perf_counter() - begin_s, "memory_mib": memory_mib("VmRSS")}


def memory_mib(name: str, process: int | str = "self") -> float:
    """A memory value of a process from `/proc`."""
    status = Path(f"/proc/{process}/status").read_text(encoding="ascii")
    (line,) = (line for line in status.splitlines() if line.startswith(name))
    return int(line.split()[1]) / 1024


def in_a_process(step: str, directory: Path, sessions: int, size_bytes: int) -> dict[str, float]:
    """Run a step in a new process, to measure its memory."""
    command = [sys.executable, "-m", "benchmarks.sizing", "--step", step]
    command += ["--directory", str(directory), "--sessions", str(sessions)]
    command += ["--bytes", str(size_bytes)]
    found: dict[str, float] = json.loads(subprocess.check_output(command))  # noqa: S603 - ours
    return found


def measured(directory: Path, sessions: int, size_bytes: int) -> dict[str, float]:
    """Measure a node with this number of sessions of this size."""
    with tempfile.TemporaryDirectory(dir=directory) as place:
        node = Path(place, "node")
        found = in_a_process("fill", node, sessions, size_bytes)
        found |= in_a_process("start", node, sessions, size_bytes)
        return found | {"disk_mib": (node / "state.db").stat().st_size / MIB}


def row(name: str, found: dict[str, float]) -> str:
    """One line of the table."""
    sizes = (f"{found[one]:,.0f} MiB" for one in ("memory_mib", "peak_mib", "disk_mib"))
    times = (f"{found[one]:.1f} s" for one in ("start_s", "checkpoint_s"))
    return f"| {name} | {' | '.join((*sizes, *times))} |"


def rows(directory: Path, sessions: int) -> Iterator[str]:
    """The table, line by line."""
    yield "| | Memory | Peak memory | `state.db` | Startup time | Checkpoint time |"
    yield "| --- | --- | --- | --- | --- | --- |"
    empty = measured(directory, 0, 0)
    yield row("An empty node", empty)
    for size_bytes in SIZES:
        found = measured(directory, sessions, size_bytes)
        per_million = {
            name: (value - empty[name]) / sessions * MILLION for name, value in found.items()
        }
        yield row(f"A million sessions of {size_bytes:,} bytes", per_million)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else "")
    parser.add_argument("--sessions", type=int, default=MILLION, help="default: %(default)s")
    parser.add_argument(
        "--directory", type=Path, help="where to put the node's data; default: here"
    )
    parser.add_argument("--step", choices=("fill", "start"), help=argparse.SUPPRESS)
    parser.add_argument("--bytes", type=int, default=0, help=argparse.SUPPRESS)
    given = parser.parse_args()
    directory = given.directory or Path()
    match given.step:
        case "fill":
            print(json.dumps(uvloop.run(filled(directory, given.sessions, given.bytes))))
        case "start":
            print(json.dumps(uvloop.run(started(directory))))
        case _:
            print(describe(directory), end="\n\n")
            for row in rows(directory, given.sessions):
                print(row, flush=True)


if __name__ == "__main__":
    main()
