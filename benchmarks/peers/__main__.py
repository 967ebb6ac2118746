"""Compares Ritornello with other replicated systems: `python -m benchmarks.peers`.

All systems run at the same time, with three nodes each on this machine. They are loaded in turns,
in short bursts, so that all are measured under the same conditions. Each caller waits for its
response before it sends the next request. The tables have the medians of all bursts.

Programs that are missing are left out: redis-server, etcd, nats-server. The load generator needs a
C compiler. If other programs use the machine, only the ratios are meaningful.
"""

import argparse
import asyncio
import json
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.nats import Nats
from benchmarks.peers.peer import Peer, packed
from benchmarks.peers.redis import Redis
from benchmarks.peers.ritornello import Ritornello
from benchmarks.programs import SystemFailed, compile_c, cpu_s

PEERS: tuple[type[Peer], ...] = (Ritornello, Redis, Etcd, Nats)
LOADS: dict[str, Callable[[Peer, int], list[bytes]]] = {
    "One write of 256 bytes": lambda peer, caller: peer.write(caller),
    "Create, acquire, append twice and remove, counted as one": lambda peer, caller: peer.lifecycle(
        caller
    ),
}
CALLERS = (1, 64, 256)
HEAD = (
    "Callers",
    "System",
    "Throughput, per second",
    "Ritornello's speedup",
    "Latency p50, p99, ms",
    "CPU time, µs",
)
TIMEOUT_S = 30.0


class Burst(NamedTuple):
    """The result of one burst, or the medians of several."""

    rate: float
    p50_ms: float
    p99_ms: float
    cpu_us: float  # of all nodes, per repetition


def compile_load(directory: Path) -> Path:
    """Compile the load generator."""
    return compile_c(Path(__file__).with_name("load.c"), directory)


def measure(program: Path, peer: Peer, load: str, callers: int, seconds: float) -> Burst:
    """Load a system for a moment."""
    return generate_load(program, peer, partial(LOADS[load], peer), callers, seconds)


def generate_load(
    program: Path,
    peer: Peer,
    requests: Callable[[int], list[bytes]],
    callers: int,
    seconds: float,
    *,
    port: int | None = None,
) -> Burst:
    """Run the load generator. `requests` returns the steps that a caller repeats.

    Without a `port`, the callers use the leader.
    """
    connections = min(callers, peer.connections_max)
    hellos = [packed(peer.hello(range(one, callers, connections))) for one in range(connections)]
    steps = [requests(one) for one in range(callers)]
    values = [peer.module, port or peer.port(), callers, connections, len(steps[0]), seconds]
    before_s = cpu_s(peer.processes)
    done = subprocess.run(  # noqa: S603 - ours
        [program, *map(str, values)],
        input=b"".join([*hellos, *(request for one in steps for request in one)]),
        capture_output=True,
        timeout=seconds + TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise SystemFailed(f"{peer.name} failed: {done.stderr.decode(errors='replace').strip()}")
    found = json.loads(done.stdout)
    used_s = cpu_s(peer.processes) - before_s
    return Burst(found["rate"], found["p50_ms"], found["p99_ms"], used_s / found["total"] * 1e6)


async def compare(
    program: Path, peers: list[Peer], load: str, callers: int, options: argparse.Namespace
) -> dict[Peer, list[Burst]]:
    """Load all systems in turns. The first burst of each is a warm-up."""
    found: dict[Peer, list[Burst]] = defaultdict(list)
    for number in range(options.bursts + 1):
        for peer in peers if number % 2 else reversed(peers):
            # In a thread, because this one reads the logs of Ritornello's nodes meanwhile.
            burst = await asyncio.to_thread(measure, program, peer, load, callers, options.seconds)
            if number:
                found[peer].append(burst)
    return found


def rows(callers: int, found: dict[Peer, list[Burst]]) -> list[str]:
    """Rows of the table, one for each system."""
    medians = {peer: Burst(*map(median, zip(*one, strict=True))) for peer, one in found.items()}
    ours = next((one for peer, one in medians.items() if isinstance(peer, Ritornello)), None)
    return [
        row(
            callers,
            peer.name,
            f"{one.rate:,.0f}",
            f"{ours.rate / one.rate:.2f}" if ours and one is not ours else "",
            f"{one.p50_ms:.2f}, {one.p99_ms:.2f}",
            f"{one.cpu_us:,.0f}",
        )
        for peer, one in medians.items()
    ]


async def run(options: argparse.Namespace, directory: Path) -> None:
    program = compile_load(directory)
    async with AsyncExitStack() as stack:
        peers = []
        for kind in PEERS:
            if options.only and kind.module not in options.only:
                continue
            if kind.is_missing():
                print(f"Leaving out {kind.name}: {kind.program} is missing", file=sys.stderr)
                continue
            place = directory / kind.module
            place.mkdir()
            peer = kind(place)
            await peer.start(stack)
            peers.append(peer)
        if not peers:
            raise SystemFailed("the chosen systems are not installed")
        print(", ".join(f"{one.name} {one.version()}" for one in peers))
        for load in LOADS:
            print(f"\n{load}:")
            print(head(*HEAD))
            for callers in CALLERS:
                found = await compare(program, peers, load, callers, options)
                print("\n".join(rows(callers, found)), flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.peers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--bursts", type=int, default=11, help="bursts of each load (default: 11)")
    parser.add_argument("--seconds", type=float, default=1.0, help="of each burst (default: 1)")
    parser.add_argument(
        "--only",
        action="append",
        choices=[one.module for one in PEERS],
        help="only this system (can be repeated)",
    )
    parser.add_argument("--directory", type=Path, help="directory for all data, on a real disk")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="ritornello-bench-", dir=options.directory))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop all programs, as with Ctrl-C
    print(describe(directory))
    try:
        asyncio.run(run(options, directory))
    except (SystemFailed, OSError, subprocess.SubprocessError) as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
