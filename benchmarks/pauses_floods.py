"""The inputs of `benchmarks.pauses` that flood real nodes, within the limits that they announce."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import ClientSession, ClientWebSocketResponse, TCPConnector, WSMsgType

from benchmarks import pauses_node
from benchmarks.front_end import READY_S, leader_of
from benchmarks.programs import SystemFailed
from ritornello_api.commands import child
from ritornello_api.dev import HOST, LocalCluster, LocalNode
from ritornello_api.websocket.frames import FRAME_REQUESTS_MAX, JSON

Fields = dict[str, Any]
Sockets = list[ClientWebSocketResponse]

NEW: Fields = {"op": "new", "theme": 1, "text": "x", "repeat_after": 0}
_TXN: Fields = {"op": "txn", "operations": [NEW] * 128}
_TIMEOUT_S = 600.0
_CONNECTING_MAX = 256  # stays below the backlog of the listener


class _WatchedCluster(LocalCluster):
    def command(self, node: LocalNode) -> list[str]:
        python, *words = super().command(node)
        return [python, "-P", pauses_node.__file__, *words[words.index(child.__name__) + 1 :]]


class Flood:
    """A cluster with clients. Keeps the CPU time of the longest turn of any node since `begin`."""

    def __init__(
        self, directory: Path, scale: float, node_count: int, arguments: Sequence[str] = ()
    ) -> None:
        self.cluster = _WatchedCluster(
            directory,
            nodes=node_count,
            http_port=0,
            arguments=arguments,
            restarts=False,
            on_line=self._on_line,
        )
        self.node: LocalNode  # the one that the clients use
        self.http: ClientSession
        self.longest_s = 0.0
        self.outcomes: Counter[str] = Counter()  # "ok", or the code of an error
        self._scale = scale
        self._connecting = asyncio.Semaphore(_CONNECTING_MAX)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with self.cluster, ClientSession(connector=TCPConnector(limit=0)) as self.http:
            await self.cluster.wait_until_ready(timeout_s=READY_S)
            self.node = leader_of(self.cluster)
            async with asyncio.timeout(_TIMEOUT_S):
                yield

    def _on_line(self, _node: str, line: str) -> None:
        if line.startswith(pauses_node.PREFIX):
            self.longest_s = max(self.longest_s, float(line.removeprefix(pauses_node.PREFIX)))

    def scaled(self, count: int) -> int:
        return max(round(count * self._scale), 1)

    def begin(self) -> None:
        """Forget what the preparation has caused."""
        self.longest_s = 0.0
        self.outcomes.clear()

    def use_follower(self) -> None:
        self.node = next(node for node in self.cluster.nodes.values() if node is not self.node)

    async def connect(self, count: int) -> Sockets:
        return await asyncio.gather(*(self._connect() for _ in range(self.scaled(count))))

    async def _connect(self) -> ClientWebSocketResponse:
        async with self._connecting:
            url = f"{self.node.url}/v1/operate"
            return await self.http.ws_connect(url, protocols=[JSON], max_msg_size=0)

    async def ask(self, sockets: Sockets, requests: list[Fields]) -> None:
        """Send the same frame over each connection, and wait for all responses."""
        await self.send(sockets, requests)
        await self.receive(sockets, len(requests))

    async def send(self, sockets: Sockets, requests: list[Fields]) -> None:
        frame = msgspec.json.encode([{**one, "seq": seq} for seq, one in enumerate(requests)])
        await asyncio.gather(*(socket.send_frame(frame, WSMsgType.TEXT) for socket in sockets))

    async def receive(self, sockets: Sockets, count: int) -> None:
        await asyncio.gather(*(self._receive(socket, count) for socket in sockets))

    async def _receive(self, socket: ClientWebSocketResponse, count: int) -> None:
        while count > 0:
            frame = await socket.receive()
            if frame.type is not WSMsgType.TEXT:
                raise SystemFailed(f"a connection has ended: {frame}")
            decoded = msgspec.json.decode(frame.data)
            for message in decoded if isinstance(decoded, list) else [decoded]:
                if "seq" in message:
                    self.outcomes[message["error"]["code"] if "error" in message else "ok"] += 1
                    count -= 1

    async def call(self, method: str, path: str, body: Fields | None = None) -> None:
        async with self.http.request(method, self.node.url + path, json=body) as response:
            data = await response.read()
        self.outcomes["ok" if response.ok else msgspec.json.decode(data)["code"]] += 1

    async def pipeline(self, connection_count: int, head: str, body: bytes, count: int) -> None:
        """Send an HTTP request `count` times over each connection, without waiting in between."""
        fields = f"Host: {HOST}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        request = f"{head} HTTP/1.1\r\n{fields}\r\n".encode()
        data = (request + b"\r\n" + body) * (count - 1)
        data += request + b"Connection: close\r\n\r\n" + body

        async def connect() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            async with self._connecting:
                return await asyncio.open_connection(HOST, self.node.http_port)

        streams = await asyncio.gather(*(connect() for _ in range(self.scaled(connection_count))))
        for _, writer in streams:
            writer.write(data)
        for reader, writer in streams:
            for response in (await reader.read()).split(b"HTTP/1.1 ")[1:]:
                self.outcomes["ok" if response.startswith(b"2") else response[:3].decode()] += 1
            writer.close()


async def burst(flood: Flood) -> None:
    """200 WebSockets send 500 `new` each."""
    await flood.ask(await flood.connect(200), [NEW] * 500)


async def burst_at_follower(flood: Flood) -> None:
    """200 WebSockets send 500 `new` each to a follower."""
    flood.use_follower()
    await burst(flood)


async def large_frames(flood: Flood) -> None:
    """4 WebSockets send a frame of 4 MB each, with full transactions."""
    await flood.ask(await flood.connect(4), [_TXN] * 600)


async def http_transactions(flood: Flood) -> None:
    """1,000 HTTP connections send a full transaction each."""
    body = msgspec.json.encode({"operations": _TXN["operations"]})
    await flood.pipeline(1000, "POST /v1/txn", body, 1)


async def http_writes(flood: Flood) -> None:
    """2,000 HTTP connections pipeline 5 writes each."""
    await flood.pipeline(2000, "POST /v1/themes/1/sessions", b'{"repeat_after":0}', 5)


async def http_probes(flood: Flood) -> None:
    """20 HTTP connections pipeline 2,000 requests for `/livez` each."""
    await flood.pipeline(20, "GET /livez", b"", 2000)


async def large_reads(flood: Flood) -> None:
    """500 WebSockets read a session of 1 MB."""
    sockets = await flood.connect(500)
    await flood.ask(sockets[:1], [{**NEW, "key": "k", "text": "x" * 1_000_000}])
    flood.begin()
    await flood.ask(sockets, [{"op": "get", "theme": 1, "key": "k"}])


async def many_messages(flood: Flood) -> None:
    """100 WebSockets read a session with 10,000 messages."""
    sockets = await flood.connect(100)
    target = {"theme": 1, "key": "k"}
    await flood.ask(sockets[:1], [{**NEW, **target}])
    await flood.ask(sockets, [{"op": "send", **target, "name": "m", "text": "x"}] * 100)
    flood.begin()
    await flood.ask(sockets, [{"op": "get", **target}])


async def long_lists(flood: Flood) -> None:
    """200 HTTP connections list 1,000 sessions each."""
    await flood.ask(await flood.connect(1), [NEW] * 1000)
    await flood.pipeline(200, "GET /v1/themes/1/sessions?limit=1000", b"", 1)


async def large_acquires(flood: Flood) -> None:
    """32 WebSockets acquire 1,024 sessions each."""
    sockets = await flood.connect(32)
    await flood.ask(sockets, [NEW] * 1024)
    flood.begin()
    await flood.ask(sockets, [{"op": "acquire", "themes": [1], "count": 1024}])


async def _wait(flood: Flood, sockets: Sockets, request: Fields) -> int:
    """Fill each connection with waiting requests. Returns their number per connection."""
    count = FRAME_REQUESTS_MAX - 1
    await flood.send(sockets, [*[{**request, "wait": 60}] * count, {"op": "heartbeat"}])
    await flood.receive(sockets, 1)
    flood.begin()
    return count


async def end_waiters(flood: Flood) -> None:
    """A session ends for which 100,000 requests wait."""
    sockets = await flood.connect(25)
    await flood.ask(sockets[:1], [{**NEW, "key": "k"}])
    count = await _wait(flood, sockets, {"op": "get", "theme": 1, "key": "k"})
    await flood.call("DELETE", "/v1/themes/1/keys/k")
    await flood.receive(sockets, count)


async def long_polls(flood: Flood) -> None:
    """A paused theme is resumed for which 40,000 `acquire` wait."""
    sockets = await flood.connect(10)
    await flood.call("POST", "/v1/themes/1/pause")
    await flood.ask(sockets, [NEW] * FRAME_REQUESTS_MAX)
    count = await _wait(flood, sockets, {"op": "acquire", "themes": [1]})
    await flood.call("POST", "/v1/themes/1/resume")
    await flood.receive(sockets, count)


async def lost_majority(flood: Flood) -> None:
    """The leader loses its followers while 60,000 writes and 60,000 reads wait."""
    sockets = await flood.connect(15)
    for node in flood.cluster.nodes.values():
        if node is not flood.node:
            await flood.cluster.kill(node.name)
    readers = await flood.connect(15)
    await asyncio.gather(
        flood.ask(sockets, [NEW] * 4000),
        flood.ask(readers, [{"op": "get", "theme": 1, "key": "k"}] * 4000),
    )


async def disconnects(flood: Flood) -> None:
    """2,000 WebSockets with 50 sessions each close together."""
    sockets = await flood.connect(2000)
    await flood.ask(sockets, [{"op": "new", "theme": 1}] * 50)
    flood.begin()
    await asyncio.gather(*(socket.close() for socket in sockets))
    while not flood.outcomes["ok"]:  # this write waits behind the release of their sessions
        await flood.call("POST", "/v1/themes/1/pause")
        await asyncio.sleep(0.2)


# The number of nodes for each input. Each docstring is the input's title in the report.
FLOODS: dict[Callable[[Flood], Awaitable[None]], int] = {
    burst: 3,
    burst_at_follower: 3,
    large_frames: 1,
    http_transactions: 1,
    http_writes: 1,
    http_probes: 1,
    large_reads: 1,
    many_messages: 1,
    long_lists: 1,
    large_acquires: 1,
    end_waiters: 1,
    long_polls: 1,
    lost_majority: 3,
    disconnects: 1,
}
