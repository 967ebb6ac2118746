"""Starts a system in three zones, and gives both systems' clients one interface."""

import asyncio
import os
import shutil
import signal
import tempfile
import time
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import aiohttp

import ritornello
from benchmarks.gray.site import SlowSite, Tools
from benchmarks.peers.peer import DATA, Readable
from benchmarks.peers.ritornello import STORED_THEME, Ritornello
from benchmarks.programs import SystemFailed
from ritornello.limits import Options
from ritornello_api.dev import HOST

WRITE_ERRORS = (ritornello.RitornelloError, aiohttp.ClientError, TimeoutError)
# Half of etcd's election timeout. The earlier attempts go on, so a retry never delays a write.
ETCD_RETRY_S = 0.5
TIMEOUT_S = 30.0

_DAY_S = 86_400
_CONNECT_ATTEMPTS = 100

Maker = Callable[..., Readable]  # takes a directory, and `site`


class Zoned(NamedTuple):
    """A running system."""

    peer: Readable
    site: SlowSite

    def leader(self) -> int:
        return self.peer.ports.index(self.peer.port())

    def by_role(self) -> list[int]:
        """The numbers of the nodes, with the leader first."""
        leader = self.leader()
        return [leader, *(number for number in range(3) if number != leader)]

    def url(self, number: int) -> str:
        return f"http://{HOST}:{self.peer.ports[number]}"

    def signal(self, number: int, which: signal.Signals) -> None:
        os.kill(self.peer.processes[number], which)


@asynccontextmanager
async def zoned(make: Maker, tools: Tools, parent: Path) -> AsyncIterator[Zoned]:
    """A new cluster, so that no measurement suffers from the one before."""
    directory = Path(tempfile.mkdtemp(dir=parent))
    async with AsyncExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        site = stack.enter_context(SlowSite(tools, directory))
        peer = make(directory, site=site)
        await peer.start(stack)
        stack.push_async_callback(peer.kill)  # an orderly stop takes seconds
        yield Zoned(peer, site)


class Writer(Protocol):
    async def write(self, key: str) -> None:
        """Store 256 bytes. Raises one of `WRITE_ERRORS`."""

    async def keys(self) -> set[str]:
        """All stored keys, by a linearizable read."""


class OurWriter:
    """The Python client."""

    def __init__(self, client: ritornello.Client) -> None:
        self.client = client

    async def write(self, key: str) -> None:
        await self.client.new(STORED_THEME, DATA, key=key, after=_DAY_S)

    async def keys(self) -> set[str]:
        return {session.key or "" async for session in self.client.list(STORED_THEME)}


class EtcdWriter:
    """A client of etcd's JSON gateway. It stays at the node that answered last."""

    def __init__(self, http: aiohttp.ClientSession, urls: Sequence[str]) -> None:
        self._http = http
        self._urls = urls
        self._current = 0

    async def _post(self, number: int, method: str, **fields: bytes) -> Any:  # noqa: ANN401 - JSON
        body = {name: b64encode(value).decode() for name, value in fields.items()}
        async with self._http.post(f"{self._urls[number]}/v3/kv/{method}", json=body) as response:
            return await response.json()

    async def write(self, key: str) -> None:
        """Without a success, also try the next node after each `ETCD_RETRY_S`."""
        if len(self._urls) == 1:
            await self._post(0, "put", key=key.encode(), value=DATA)
            return

        winner: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        async def attempt(number: int) -> None:
            with suppress(*WRITE_ERRORS):
                await self._post(number, "put", key=key.encode(), value=DATA)
                if not winner.done():
                    winner.set_result(number)

        # Puts are idempotent, so several attempts may succeed.
        first = self._current
        attempts: list[asyncio.Task[None]] = []
        deadline_s = time.monotonic() + TIMEOUT_S
        try:
            while not winner.done():
                if time.monotonic() > deadline_s:
                    raise TimeoutError
                number = (first + len(attempts)) % len(self._urls)
                attempts.append(asyncio.create_task(attempt(number)))
                await asyncio.wait([winner], timeout=ETCD_RETRY_S)
            self._current = winner.result()
        finally:
            for task in attempts:
                task.cancel()

    async def keys(self) -> set[str]:
        everything = await self._post(self._current, "range", key=b"\0", range_end=b"\0")
        return {b64decode(pair["key"]).decode() for pair in everything.get("kvs", ())}


@asynccontextmanager
async def writer_at(system: Zoned, numbers: Sequence[int]) -> AsyncIterator[Writer]:
    """A client with the addresses of these nodes, which begins at the first one."""
    urls = [system.url(number) for number in numbers]
    if not isinstance(system.peer, Ritornello):
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(TIMEOUT_S),
            raise_for_status=True,
        ) as http:
            yield EtcdWriter(http, urls)
        return

    # By default, a client goes to the leader. With "any", it chooses its node at random.
    options = Options() if numbers[0] == system.leader() else Options(prefer="any")
    name = list(system.peer.cluster.nodes)[numbers[0]]
    for _ in range(_CONNECT_ATTEMPTS):
        async with ritornello.Client(urls, options=options) as client:
            writer = OurWriter(client)
            await writer.write(f"hello-{time.monotonic_ns()}")
            if client.node == name:
                yield writer
                return
    raise SystemFailed(f"the Python client does not connect to {name}")
