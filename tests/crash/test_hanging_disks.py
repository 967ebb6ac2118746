"""The event loop of a server never waits for a disk, and the server says that its disk hangs."""

import asyncio
import re
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trustme
from aiohttp import ClientSession, ClientTimeout

from ritornello_api.dev.local_cluster import LocalNode
from ritornello_api.routes.table import ROUTES
from ritornello_api.websocket.frames import JSON
from tests.api.processes import processes
from tests.api.security.files import entry, swap, write_pair
from tests.crash.disks import Disk
from tests.support.waiting import until

TOKEN, OTHER_TOKEN = "rit_" + "a" * 43, "rit_" + "b" * 43

pytestmark = pytest.mark.needs("root", "strace")


@pytest.fixture
async def http() -> AsyncIterator[ClientSession]:
    headers = {"Authorization": f"Bearer {TOKEN}"}
    async with ClientSession(headers=headers, timeout=ClientTimeout(20)) as session:
        yield session


@pytest.fixture
def disk(directory: Path) -> Iterator[Disk]:
    made = Disk(directory / "disk.img", directory / "node-1", 64)
    yield made
    made.remove()


async def wait_for_text(http: ClientSession, url: str, pattern: str) -> None:
    while True:
        async with http.get(url) as answer:
            if re.search(pattern, await answer.text()):
                return
        await asyncio.sleep(0.2)


async def create(http: ClientSession, node: LocalNode, size_bytes: int = 10) -> int:
    url = f"{node.url}/v1/themes/7/sessions?hold=true"
    async with http.post(url, data=bytes(size_bytes)) as answer:
        return answer.status


@pytest.mark.parametrize("count", [1, 3], ids=["idle", "writing"])
async def test_a_node_with_a_frozen_file_system_answers_and_says_so(
    directory: Path, disk: Disk, http: ClientSession, count: int
) -> None:
    async with processes(directory, count) as (cluster, frozen, *others):
        assert await create(http, frozen) == 201
        with disk.frozen():
            async with asyncio.timeout(90):  # the timeout of pytest would skip the thaw
                for other in others:
                    await wait_for_commit(http, other)
                await wait_for_text(http, f"{frozen.url}/readyz", "the disk has not responded")
                await wait_for_text(http, f"{frozen.url}/metrics", r"stalled_seconds [1-9]")
                await wait_for_text(http, f"{frozen.url}/", "<html")
                await wait_for_text(http, f"{frozen.url}/livez", '"ok"')
        await cluster.wait_until_ready()
        await wait_for_commit(http, frozen)


async def wait_for_commit(http: ClientSession, node: LocalNode) -> None:
    async with asyncio.timeout(90):
        while await create(http, node) != 201:  # noqa: ASYNC110
            await asyncio.sleep(0.2)


# A system call with a path, a descriptor of a file, or standard error. /proc is no disk.
_ON_A_FILE = re.compile(r'^\w+\((2<|\d+</(?!proc/)|(AT_FDCWD<[^>]*>, )?"(?!/proc/))')


@asynccontextmanager
async def traced(node: LocalNode, trace: Path) -> AsyncIterator[None]:
    """Record the system calls of a node's main thread, which runs the event loop."""
    options = "-y", "-e", "trace=%file,%desc", "-o", trace, "-p", str(node.process.pid)
    strace = await asyncio.create_subprocess_exec("strace", *options)
    try:
        await until(lambda: trace.exists() and trace.stat().st_size > 0)
        yield
    finally:
        with suppress(ProcessLookupError):
            strace.terminate()
        await strace.wait()


async def test_the_event_loop_touches_no_file(directory: Path, http: ClientSession) -> None:
    tokens, authority = directory / "tokens.toml", trustme.CA()
    swap(tokens, entry(TOKEN, "admin", '["admin", "operate", "read"]'))
    certificate, key = write_pair(directory, authority, "127.0.0.1")
    swap(directory / "authority.pem", authority.cert_pem.bytes())
    flags = [
        f"--http-tokens-file={tokens}",
        f"--node-tls-certificate-file={certificate}",
        f"--node-tls-key-file={key}",
        f"--node-tls-authority-file={directory / 'authority.pem'}",
        "--checkpoint-interval-ms=200",
        f"--checkpoint-log-bytes={1 << 20}",
        f"--checkpoint-log-bytes-max={4 << 20}",
    ]
    lines: list[str] = []
    traces = [directory / f"{number}.trace" for number in range(2)]
    async with (
        processes(directory, 3, *flags, on_line=lambda _, line: lines.append(line)) as running,
        traced(running[1], traces[0]),
        traced(running[2], traces[1]),
    ):
        cluster, first, second, third = running
        # An election, new segments, checkpoints, and a snapshot for an emptied node.
        await cluster.kill(third.name)
        shutil.rmtree(third.directory)
        await wait_for_commit(http, first)
        for _ in range(40):
            await create(http, first, 200_000)
        await cluster.restart(third.name)
        await cluster.wait_until_ready()
        # Changed files
        swap(tokens, tokens.read_text() + entry(OTHER_TOKEN))
        write_pair(directory, authority, "127.0.0.1")
        second.send(signal.SIGHUP)
        await until(lambda: any("reloaded the tokens" in line for line in lines))
        # Each route, with made-up parameters. Acts and refusals go to the audit log.
        for route in ROUTES:
            url = first.url + re.sub(r"\{\w+\}", "7", route.path)
            async with http.request(route.method, url, json={} if route.method != "GET" else None):
                pass
        async with http.get(f"{first.url}/v1/cluster/snapshot") as answer:
            await answer.read()
        async with http.ws_connect(f"{first.url}/v1/operate", protocols=[JSON]) as socket:
            await socket.send_str("nonsense")
            await socket.receive()
    calls = [line for trace in traces for line in trace.read_text().splitlines()]
    assert any("/proc/" in line for line in calls), "/metrics reads there"
    assert [line for line in calls if _ON_A_FILE.match(line)] == []
