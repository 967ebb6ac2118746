"""Real servers for tests: nodes with their front end, in the test's own loop, on free ports.

    async with server(tmp_path) as running:
        async with ClientSession(running.url) as client: ...

    async with cluster_of_three(tmp_path) as nodes:
        nodes[0].url, nodes[1].url, ...

At the end they stop as after a SIGTERM, only faster.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
)
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Thread

import trustme

from ritornello.testing.ports import free_ports
from ritornello_api.frontend import FrontEnd
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.server import Server
from ritornello_api.settings.build import HttpSettings, OperationSettings, ServerSettings
from ritornello_cluster import Address, NodeSettings, Security
from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_cluster.consensus.member import ConsensusSettings
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.journal_files import JournalSettings
from tests.api.security.files import swap, write_pair
from tests.support.waiting import until

# Elections are quick, but timeouts are long enough for a busy machine. Files are small.
REPLICA = ReplicaSettings(
    consensus=ConsensusSettings(
        heartbeat_ms=50,
        election_timeout_min_ms=500,
        election_timeout_max_ms=1000,
        quorum_timeout_ms=1000,
    ),
    checkpoint=CheckpointSettings(interval_ms=500, log_bytes=1_000_000),
    pulse_ms=20,
    lease_grace_ms=300,
    skips_ids=False,
)
JOURNAL = JournalSettings(segment_bytes=256 * 1024)
HTTP = HttpSettings(
    bind=Address("127.0.0.1", 0), drain_ms=0, leave_min_ms=0, request_timeout_ms=10_000
)
READY_S = 60.0  # generous, for busy machines


@dataclass(eq=False)
class Running:
    server: Server
    task: asyncio.Task[ExitStatus]
    scheme: str
    client_ssl: ssl.SSLContext | None = None  # for clients, if the server uses TLS

    @property
    def front(self) -> FrontEnd:
        return self.server.front

    @property
    def node_id(self) -> str:
        return self.server.settings.node.node_id

    @property
    def host(self) -> str:
        """A client's `Host` header."""
        return f"{'localhost' if self.client_ssl else '127.0.0.1'}:{self.port}"

    @property
    def port(self) -> int:
        return self.server.addresses[0][1]

    @property
    def connections(self) -> int:
        """Open connections, as the server counts them."""
        return int(self.front.metrics.connection_count())

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.host}"

    async def ready(self) -> None:
        """Wait until the server is ready."""
        await until(lambda: not self.front.health.ready(), READY_S)

    async def leave(self, status: ExitStatus = ExitStatus.STOPPED) -> ExitStatus:
        """Stop the server as SIGTERM would, and wait for it."""
        if not self.task.done():
            self.server.leave(status, "stopped by a test")
        return await self.task


def use_clock(node: Running, clock: Callable[[], float]) -> None:
    """Use a count as the clock of `Turns` for new connections, so that load has no effect."""
    turns = node.front.gateway.turns
    start_s = max(turns.clock(), turns.cpu_clock())
    turns.clock = lambda: start_s + clock()
    turns.cpu_clock = turns.clock


def one_node(
    directory: Path,
    *,
    http: HttpSettings = HTTP,
    operation: OperationSettings | None = None,
    replica: ReplicaSettings = REPLICA,
) -> ServerSettings:
    """Settings of a single node."""
    node = NodeSettings(
        directory / "node-1",
        journal=JOURNAL,
        replica=replica,
        stop_timeout_ms=5000,
        tunes_collector=False,
    )
    return ServerSettings(node, http, operation or OperationSettings())


def three_nodes(
    directory: Path,
    *,
    http: HttpSettings = HTTP,
    operation: OperationSettings | None = None,
    replica: ReplicaSettings = REPLICA,
) -> list[ServerSettings]:
    """Settings of a cluster of three."""
    ports = free_ports(3)
    peers = {f"node-{n}": Address("127.0.0.1", port) for n, port in enumerate(ports, 1)}
    return [
        ServerSettings(
            NodeSettings(
                directory / name,
                node_id=name,
                bind=address,
                peers=peers,
                security=Security(secret=b"a secret of the tests"),
                journal=JOURNAL,
                replica=replica,
                stop_timeout_ms=5000,
                tunes_collector=False,
            ),
            http,
            operation or OperationSettings(),
        )
        for name, address in peers.items()
    ]


def one_more(member: Running, name: str) -> ServerSettings:
    """Settings of a new node that joins the cluster of a member."""
    settings = member.server.settings
    address = Address("127.0.0.1", free_ports(1)[0])
    node = replace(
        settings.node,
        data_directory=settings.node.data_directory.parent / name,
        node_id=name,
        bind=address,
        peers={**settings.node.peers, name: address},
    )
    return replace(settings, node=node)


def with_tokens(http: HttpSettings, directory: Path, tokens: str) -> HttpSettings:
    """Require one of these tokens. `entry` in `tests.api.security.files` writes a token's entry."""
    path = directory / "tokens.toml"
    swap(path, tokens)
    return replace(http, tokens_file=path)


def with_tls(http: HttpSettings, directory: Path, authority: trustme.CA) -> HttpSettings:
    """Use TLS, with a certificate for localhost."""
    certificate, key = write_pair(directory, authority, "localhost", "127.0.0.1")
    return replace(http, tls_certificate_file=certificate, tls_key_file=key)


@asynccontextmanager
async def running(
    settings: Sequence[ServerSettings], authority: trustme.CA | None = None
) -> AsyncIterator[list[Running]]:
    """Start servers, and wait until they are ready."""
    context = None
    if authority is not None:
        context = ssl.create_default_context()
        authority.configure_trust(context)
    async with AsyncExitStack() as stack:

        async def start(one: ServerSettings) -> Running:
            server = Server(one)
            await server.start()
            task = asyncio.ensure_future(server.run())
            found = Running(server, task, "http" if context is None else "https", context)
            stack.push_async_callback(found.leave)
            return found

        found = await asyncio.gather(*map(start, settings))
        await asyncio.gather(*(one.ready() for one in found))
        try:
            yield found
        finally:
            # Stop all at the same time, or the last node would wait for a majority that is gone.
            await asyncio.gather(*(one.leave() for one in found))


@asynccontextmanager
async def server(
    directory: Path,
    *,
    http: HttpSettings = HTTP,
    operation: OperationSettings | None = None,
    replica: ReplicaSettings = REPLICA,
    tokens: str | None = None,
    authority: trustme.CA | None = None,
) -> AsyncIterator[Running]:
    """A single node. `tokens` makes it require a token, and `authority` makes it use TLS."""
    if tokens is not None:
        http = with_tokens(http, directory, tokens)
    if authority is not None:
        http = with_tls(http, directory, authority)
    settings = one_node(directory, http=http, operation=operation, replica=replica)
    async with running([settings], authority) as (found,):
        yield found


@asynccontextmanager
async def cluster_of_three(
    directory: Path,
    *,
    http: HttpSettings = HTTP,
    operation: OperationSettings | None = None,
    replica: ReplicaSettings = REPLICA,
    tokens: str | None = None,
    authority: trustme.CA | None = None,
) -> AsyncIterator[list[Running]]:
    """Three servers, one of which is the leader."""
    if tokens is not None:
        http = with_tokens(http, directory, tokens)
    if authority is not None:
        http = with_tls(http, directory, authority)
    settings = three_nodes(directory, http=http, operation=operation, replica=replica)
    async with running(settings, authority) as found:
        yield found


@contextmanager
def in_a_thread(server: AbstractAsyncContextManager[Running]) -> Iterator[Running]:
    """Run a server in a thread with its own event loop, for tests that are not asynchronous."""
    started: Future[tuple[Running, Callable[[], object]]] = Future()

    async def serve() -> None:
        event = asyncio.Event()
        async with server as running:
            loop = asyncio.get_running_loop()
            started.set_result((running, lambda: loop.call_soon_threadsafe(event.set)))
            await event.wait()

    def run() -> None:
        try:
            asyncio.run(serve())
        except BaseException as error:
            if started.done():
                raise
            started.set_exception(error)

    thread = Thread(target=run)
    thread.start()
    running, end = started.result(READY_S)
    try:
        yield running
    finally:
        end()
        thread.join(READY_S)
