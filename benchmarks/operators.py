"""Measures the memory for active sessions: `python -m benchmarks.operators [--sessions 100000]`.

One `ritornello-server serve` on loopback has `--sessions` active sessions. 1,000 consumers hold
them, each over its own WebSocket. The consumers only answer pings, which count as heartbeats: every
2 s, because the leases are 8 s long. The memory of the whole process is read when all sessions are
active, and again after some time with heartbeats.

Exit status: 0 if the goal was met, 3 if it was missed, 1 if a lease was lost or the run failed.
"""

import argparse
import asyncio
import resource
import shutil
import sys
import tempfile
from pathlib import Path

import msgspec
import uvloop
from aiohttp import ClientSession, ClientWebSocketResponse, TCPConnector, WSMsgType

from benchmarks.front_end import READY_S, RunError, cpu_s, read_proc
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.status import MISSED_STATUS
from ritornello_api.dev import LocalCluster, LocalNode

MIB = 1 << 20
GOAL_BYTES = 1024 * MIB
THEME = 1
LEASE_S = 8
PER_FRAME = 100
PROTOCOL = "ritornello.msgpack.v1"


def rss_bytes(node: LocalNode) -> int:
    """The memory of a node's process."""
    line = next(line for line in read_proc(node, "status").splitlines() if line.startswith("VmRSS"))
    return int(line.split()[1]) * 1024


class Consumer:
    """Holds its share of the sessions, and answers pings."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self._socket = socket
        self.lost = 0
        self.beats = 0
        self._answers = 0

    async def begin(self, count: int, data: bytes) -> None:
        """Create `count` active sessions."""
        for start in range(0, count, PER_FRAME):
            requests = [
                {"op": "new", "seq": seq, "theme": THEME, "data": data}
                for seq in range(start, min(start + PER_FRAME, count))
            ]
            await self._socket.send_bytes(msgspec.msgpack.encode(requests))
        while self._answers < count:
            await self._read()

    async def idle(self) -> None:
        """Answer pings until cancelled."""
        while True:
            await self._read()

    async def _read(self) -> None:
        message = await self._socket.receive()
        if message.type is WSMsgType.PING:
            self.beats += 1
            await self._socket.pong(message.data)
        elif message.type is WSMsgType.BINARY:
            found = msgspec.msgpack.decode(message.data)
            for one in found if isinstance(found, list) else [found]:
                if "error" in one:
                    raise RunError(f"refused: {one['error']}")
                self._answers += "seq" in one
                self.lost += one.get("push") == "lease_lost"
        elif message.type is not WSMsgType.PONG:
            raise RunError(f"the connection is closed: {message}")


async def run(arguments: argparse.Namespace, directory: Path) -> int:
    """Start a node and measure it. Returns the exit status."""
    async with LocalCluster(directory, nodes=1, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready(timeout_s=READY_S)
        return await measure(arguments, cluster.nodes["node-1"])


async def measure(arguments: argparse.Namespace, node: LocalNode) -> int:
    count = arguments.sessions // arguments.consumers
    async with ClientSession(connector=TCPConnector(limit=0)) as client:
        policy = {"lease_ms": LEASE_S * 1000}
        async with client.patch(f"{node.url}/v1/themes/{THEME}/policy", json=policy) as answer:
            if answer.status != 200:
                raise RunError(await answer.text())
        consumers = [
            Consumer(
                await client.ws_connect(
                    f"{node.url}/v1/operate", protocols=[PROTOCOL], autoping=False, max_msg_size=0
                )
            )
            for _ in range(arguments.consumers)
        ]
        data = b"x" * arguments.data_bytes
        idle: list[asyncio.Task[None]] = []
        for one in consumers:
            await one.begin(count, data)
            idle.append(asyncio.ensure_future(one.idle()))
        total = count * len(consumers)
        held_bytes = rss_bytes(node)
        beats, used_s = sum(one.beats for one in consumers), cpu_s(node)
        await asyncio.sleep(arguments.seconds)
        beats = sum(one.beats for one in consumers) - beats
        used_s = cpu_s(node) - used_s
        for task in idle:
            if task.done():
                task.result()
            task.cancel()
        lost = sum(one.lost for one in consumers)
        after_bytes = rss_bytes(node)
    print(head(f"{total:,} active sessions, {len(consumers):,} connections", "One node"))
    sizes = f"{held_bytes / MIB:.0f} MiB, {after_bytes / MIB:.0f} MiB"
    print(row(f"Memory at first, and after {arguments.seconds} s", sizes))
    print(row("Heartbeats", f"{beats / arguments.seconds:.0f}/s"))
    print(row("CPU", f"{used_s / arguments.seconds * 100:.0f} % of a core"))
    print(row("Lost leases", lost))
    if lost:
        raise RunError(f"{lost:,} leases were lost")
    if max(held_bytes, after_bytes) <= GOAL_BYTES:
        return 0
    print(f"missed the goal: {GOAL_BYTES / MIB:.0f} MiB", file=sys.stderr)
    return MISSED_STATUS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sessions", type=int, default=100_000)
    parser.add_argument("--consumers", type=int, default=1000)
    parser.add_argument("--data-bytes", type=int, default=256)
    parser.add_argument("--seconds", type=int, default=30, help="duration of the heartbeats")
    parser.add_argument("--directory", type=Path, default=Path(tempfile.gettempdir()))
    arguments = parser.parse_args()
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    directory = Path(tempfile.mkdtemp(prefix="operators-", dir=arguments.directory))
    print(describe(directory))
    try:
        return uvloop.run(run(arguments, directory))
    except RunError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
