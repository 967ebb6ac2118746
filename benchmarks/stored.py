"""Measures three nodes with many stored sessions: `python -m benchmarks.stored`.

Fills the cluster, restarts a follower, empties its disk, and lets many more sessions fall due at
one moment. All requests go to the leader, over WebSockets.
"""

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import msgspec
import uvloop
from aiohttp import ClientSession, ClientWebSocketResponse

from benchmarks.front_end import RunError
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.operators import MIB, PROTOCOL, rss_bytes
from ritornello_api.dev import LocalCluster

DATA = b"x" * 256
PER_FRAME = 256
CONNECTIONS = 8
LONE_WRITES = 500
STARTS = 3
YEAR_S = 365 * 24 * 3600.0
SETTLE_S = 10.0  # for checkpoints
READY_S = 600.0
AHEAD_S = 20.0  # time to create the sessions that fall due together


class Link:
    """A connection with one frame of requests at a time."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self._socket = socket

    async def ask(self, requests: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Send requests, and return their answers."""
        await self._socket.send_bytes(msgspec.msgpack.encode(requests))
        answers: list[dict[str, Any]] = []
        while len(answers) < len(requests):
            found = msgspec.msgpack.decode(await self._socket.receive_bytes())
            for one in found if isinstance(found, list) else [found]:
                if "error" in one:
                    raise RunError(f"refused: {one['error']}")
                if "seq" in one:
                    answers.append(one)
        return answers

    async def create(self, count: int, due_s: float, theme: int = 1) -> None:
        """Create sessions that fall due at this time of the monotonic clock."""
        for begin in range(0, count, PER_FRAME):
            after_s = max(due_s - time.monotonic(), 0.0)
            new = {"op": "new", "theme": theme, "data": DATA, "repeat_after": after_s}
            await self.ask([new] * min(PER_FRAME, count - begin))

    async def write_ms(self) -> float:
        """The duration of one write."""
        begin_s = time.perf_counter()
        await self.create(1, YEAR_S)
        return (time.perf_counter() - begin_s) * 1000

    async def take(self, theme: int, left: list[int]) -> None:
        """Acquire sessions until none are left."""
        acquire = {"op": "acquire", "themes": [theme], "count": PER_FRAME, "wait": 1}
        while left[0] > 0:
            (answer,) = await self.ask([acquire])
            left[0] -= len(answer["sessions"])


async def connect(cluster: LocalCluster, stack: AsyncExitStack) -> tuple[str, list[Link]]:
    """Connect to the leader. Returns its name, too."""
    client = await stack.enter_async_context(ClientSession())
    async with client.get(f"{cluster.urls[0]}/v1/cluster") as answer:
        leader = (await answer.json())["leader"]
    url = f"{cluster.nodes[leader].url}/v1/operate"
    sockets = [
        await stack.enter_async_context(
            client.ws_connect(url, protocols=[PROTOCOL], max_msg_size=0)
        )
        for _ in range(CONNECTIONS)
    ]
    return leader, [Link(one) for one in sockets]


async def start_s(cluster: LocalCluster, name: str) -> float:
    """Start a node that does not run. Returns the time until it is ready."""
    begin_s = time.monotonic()
    await cluster.restart(name)
    await cluster.wait_until_ready(name, timeout_s=READY_S)
    return time.monotonic() - begin_s


def copy_s(file: Path) -> float:
    """The time that the disk alone needs for a durable copy of a file."""
    begin_s = time.monotonic()
    copy = shutil.copyfile(file, file.with_name("copy"))
    with copy.open("rb") as opened:
        os.fsync(opened.fileno())
    took_s = time.monotonic() - begin_s
    copy.unlink()
    return took_s


def arrived_bytes(directory: Path) -> int:
    """How much of a snapshot a node has received; 0 once it is installed."""
    with suppress(FileNotFoundError):
        return sum(one.stat().st_size for one in directory.glob("state.db.arrival-*"))
    return 0


async def replace_disk(cluster: LocalCluster, name: str) -> None:
    """Let a follower begin again without data, so that it needs a snapshot."""
    directory = cluster.nodes[name].directory
    await cluster.stop_node(name)
    disk_s = copy_s(directory / "state.db")
    shutil.rmtree(directory)
    starting = asyncio.create_task(start_s(cluster, name))
    seen_s: dict[int, float] = {}  # when the snapshot first had each size
    while not starting.done():
        seen_s.setdefault(arrived_bytes(directory), time.monotonic())
        await asyncio.sleep(0.01)
    times_s = [when_s for size, when_s in seen_s.items() if size]
    print(row("Startup time with an empty disk", f"{starting.result():.0f} s"))
    if times_s:  # a small state comes with the log
        took = f"{times_s[-1] - times_s[0]:.1f} s, {disk_s:.1f} s"
        print(row(f"Snapshot of {max(seen_s) / MIB:,.0f} MiB: transfer, local copy", took))


async def run(directory: Path, sessions: int, due: int) -> None:
    async with (
        LocalCluster(directory, nodes=3, http_port=0, restarts=False) as cluster,
        AsyncExitStack() as stack,
    ):
        await cluster.wait_until_ready()
        leader, links = await connect(cluster, stack)
        print(head(f"{sessions:,} stored sessions of {len(DATA)} bytes", "Three nodes"))
        empty_ms = median([await links[0].write_ms() for _ in range(LONE_WRITES)])
        begin_s = time.monotonic()
        share = sessions // len(links)
        await asyncio.gather(*(one.create(share, begin_s + YEAR_S) for one in links))
        print(row("Creating them", f"{time.monotonic() - begin_s:.0f} s"))
        await asyncio.sleep(SETTLE_S)
        most_bytes = max(map(rss_bytes, cluster.nodes.values()))
        print(row("Memory per node", f"{most_bytes / MIB:,.0f} MiB"))
        full_ms = median([await links[0].write_ms() for _ in range(LONE_WRITES)])
        print(row("Median write latency, before and after", f"{empty_ms:.1f} ms, {full_ms:.1f} ms"))

        follower = next(name for name in cluster.nodes if name != leader)
        for how, end in (("stopped", cluster.stop_node), ("killed", cluster.kill)):
            times_s = []
            for _ in range(STARTS):
                await end(follower)
                times_s.append(await start_s(cluster, follower))
            took = ", ".join(f"{one:.1f} s" for one in sorted(times_s))
            print(row(f"Startup time of a node that was {how}", took), flush=True)
        await replace_disk(cluster, follower)

        # Connect again: the client did not answer pings during the restarts.
        _, (writer, *takers) = await connect(cluster, stack)
        theme, due_s = 2, time.monotonic() + AHEAD_S
        await asyncio.gather(*(one.create(due // len(takers), due_s, theme) for one in takers))
        await asyncio.sleep(due_s - time.monotonic())
        begin_s = time.monotonic()
        left = [due // len(takers) * len(takers)]
        taking = asyncio.gather(*(one.take(theme, left) for one in takers))
        latencies_ms = []
        while left[0] > 0:
            latencies_ms.append(await writer.write_ms())
        print(
            row(
                f"Acquiring {due:,} that become due together", f"{time.monotonic() - begin_s:.1f} s"
            )
        )
        print(
            row(
                "p99 latency of other writes meanwhile",
                f"{quantiles(latencies_ms, n=100)[98]:.0f} ms",
            )
        )
        await taking


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.stored",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--sessions", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument(
        "--due", type=int, default=100_000, help="sessions that fall due together: %(default)s"
    )
    parser.add_argument("--directory", type=Path, help="directory for all data, on a real disk")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="ritornello-bench-", dir=options.directory) as place:
        print(describe(Path(place)))
        try:
            uvloop.run(run(Path(place), options.sessions, options.due))
        except RunError as error:
            print(error, file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
