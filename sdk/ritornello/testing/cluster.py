"""A cluster of real processes on this machine, for tests in which nodes die.

    with Cluster(3) as cluster:
        with cluster.sync_client() as client:
            client.new("ship", "1 Main Street", after=0)
            cluster.kill(cluster.leader())
            with client.acquire("ship", wait=30) as session: ...

The timeouts are shorter than those of a real cluster: the nodes elect another leader in a second or
two. `LocalCluster` of the installed server runs the nodes.
"""

import asyncio
import json
import os
import signal
import tempfile
import time
import urllib.request
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Self, TypeVar

from ritornello.common.clock import now_s
from ritornello.limits import Options
from ritornello.sessions.client import Client
from ritornello.sessions.sync_client import Client as SyncClient
from ritornello.testing import timers
from ritornello.testing.faults import Faults
from ritornello.testing.found import load
from ritornello.testing.proxy import Proxy
from ritornello.transport.thread import CoreThread

T = TypeVar("T")

READY_S = 60.0  # timeout for a node to become ready, on a busy machine
END_S = 20.0
_POLL_S = 0.05
_ASK_S = 2.0
_LOG_BYTES = 16 << 10  # errors show this much of the end of each log
_NOT_STARTED = "the cluster is not started: use it as a context manager"

QUICK = (
    *("--consensus-heartbeat-ms", "50"),
    *("--consensus-election-timeout-min-ms", "500"),
    *("--consensus-election-timeout-max-ms", "1000"),
    *("--consensus-quorum-timeout-ms", "1000"),
    *("--reaper-lease-grace-ms", "300"),
    *("--http-drain-ms", "500"),
    *("--node-stop-timeout-ms", "5000"),
    *("--journal-segment-bytes", str(1 << 20)),
)

# With these variables, a test's node could reach real peers or collectors, or listen publicly.
_OUTWARD = frozenset(
    f"RITORNELLO_{name}"
    for name in (
        *("CONFIG", "NODE_PEERS", "NODE_BIND"),
        *("OPERATION_TRACING", "OPERATION_TRACING_ENDPOINT"),
    )
)

# Short timeouts, so that clients soon leave a paused node, and soon find a restarted one.
_OPTIONS = Options(backoff_max_s=0.5, silence_s=3.0)


class NodeFailed(Exception):
    """A node did not start or stop in time, or is not running. The message may include logs."""


class Cluster:
    """A cluster of real server processes. Nodes are numbered from 0.

    Raises `ServerMissing` if the `ritornello-server` package is not installed, and `NodeFailed` if
    a node does not start.
    """

    def __init__(
        self, nodes: int = 3, *, directory: Path | None = None, flags: Sequence[str] = ()
    ) -> None:
        """`flags` are additional flags of `ritornello-server serve`, for all nodes."""
        if nodes < 1 or nodes == 2:  # noqa: PLR2004 - two nodes are not safer than one
            raise ValueError(f"nodes is {nodes}; it must be 1, or at least 3")
        server = load("command").__module__.partition(".")[0]
        self._dev: Any = import_module(f"{server}.dev")
        self._cluster: Any = None
        self._temporary: tempfile.TemporaryDirectory[str] | None = None
        self._directory = directory
        self._flags = tuple(flags)
        self._count = nodes
        self._proxies: list[Proxy] = []
        self._thread: CoreThread | None = None
        self.faults = Faults(self._cut)
        """Faults between the nodes and their clients."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start all nodes, and wait until they are ready. Call this method only once."""
        if self._thread is not None:
            raise RuntimeError("a cluster can start only once: create another one")
        timers.keep_real(self)
        self._thread = CoreThread("ritornello-testing", self._end)
        self._thread.start()
        try:
            if self._directory is None:
                self._temporary = tempfile.TemporaryDirectory(prefix="ritornello-")
                self._directory = Path(self._temporary.name)
            self._run(partial(self._start, self._directory))
        except BaseException:
            self.stop()
            raise

    async def _start(self, directory: Path) -> None:
        cluster = self._dev.LocalCluster(
            directory,
            nodes=self._count,
            http_port=0,
            cluster_id="ritornello",
            arguments=("--operation-log-format", "auto", *QUICK, *self._flags),
            on_line=self._write,
            restarts=False,
        )
        self._cluster = cluster

        # `LocalCluster` removes all server settings from the environment: restore the local ones.
        cluster.environment = {
            name: value for name, value in os.environ.items() if name not in _OUTWARD
        }
        cluster.prepare()

        # `LocalCluster` numbers the nodes from 1.
        cluster.nodes = {
            f"node-{number}": node for number, node in enumerate(cluster.nodes.values())
        }
        for name, node in cluster.nodes.items():
            node.name = name
            node.directory = directory / name
            proxy = Proxy(node.url, self.faults)
            self._proxies.append(proxy)
            await proxy.start()

        await cluster.start()
        await cluster.wait_until_ready(timeout_s=READY_S)

    def stop(self) -> None:
        """Kill all nodes, and delete their data."""
        if self._thread is not None:
            self._thread.stop()
        timers.release(self)
        if self._temporary is not None:
            self._temporary.cleanup()

    async def _end(self) -> None:
        if self._cluster is not None:
            await asyncio.gather(*map(self._cluster.kill, self._cluster.nodes))
            await self._cluster.stop()
        for proxy in self._proxies:
            await proxy.stop()

    def _run(self, work: Callable[[], Awaitable[T]]) -> T:
        """Await a call in the thread of the nodes and proxies. Raises `NodeFailed`."""
        if self._thread is None:
            raise RuntimeError(_NOT_STARTED)
        future = self._thread.run(work)
        try:
            return future.result()
        except self._dev.DevError as error:
            raise NodeFailed("\n".join([str(error), *self.logs.values()])) from error
        finally:
            future.cancel()  # after an interrupt

    def _write(self, node: str, text: str) -> None:
        if self._directory is not None:
            with (self._directory / f"{node}.log").open("a", encoding="utf-8") as log:
                log.write(f"{text}\n")

    # Nodes and clients

    @property
    def urls(self) -> list[str]:
        """The addresses of all nodes by number, including stopped ones."""
        return [proxy.url for proxy in self._proxies]

    @property
    def logs(self) -> dict[str, str]:
        """The last lines of each node's log."""
        if self._cluster is None or self._directory is None:
            return {}
        return {name: _end_of(self._directory / f"{name}.log") for name in self._cluster.nodes}

    def leader(self) -> int:
        """Return the number of the leader. If there is no leader, wait for an election.

        Raises `NodeFailed` if no leader is elected.
        """
        end_s = now_s() + READY_S
        while now_s() < end_s:
            for number, node in enumerate(self._nodes.values()):
                if node.is_alive and node.state == "running" and _leads(node.url):
                    return number
            time.sleep(_POLL_S)
        raise NodeFailed("the cluster has no leader; is a majority of the nodes running?")

    def client(self, options: Options | None = None) -> Client:
        """Create a client for all nodes, for `async with`."""
        return Client(self.urls, options=options or _OPTIONS)

    def sync_client(self, options: Options | None = None) -> SyncClient:
        """Create a client for all nodes, for `with`."""
        return SyncClient(self.urls, options=options or _OPTIONS)

    # Failures of nodes

    def kill(self, number: int) -> None:
        """Kill a node. Its data is kept."""
        self._run(partial(self._cluster.kill, self._running(number)))

    def stop_node(self, number: int) -> int:
        """Stop a node with SIGTERM. Returns its exit status."""
        name = self._running(number)
        status: int = self._run(partial(self._cluster.stop_node, name, END_S))
        if status == -signal.SIGKILL:
            raise NodeFailed(f"{name} did not stop within {END_S:g} s, and was killed")
        return status

    def pause(self, number: int) -> None:
        """Suspend the process of a node."""
        self._cluster.pause(self._running(number))

    def go_on(self, number: int) -> None:
        """Resume the process of a paused node."""
        self._cluster.resume(self._running(number))

    def restart(self, number: int) -> None:
        """Restart a node with its data. A running node is killed first."""

        async def restart() -> None:
            name = self._name(number)
            await self._cluster.kill(name)
            await self._cluster.restart(name)
            await self._cluster.wait_until_ready(name, timeout_s=READY_S)

        self._run(restart)

    @property
    def _nodes(self) -> dict[str, Any]:
        if self._cluster is None:
            raise RuntimeError(_NOT_STARTED)
        nodes: dict[str, Any] = self._cluster.nodes
        return nodes

    def _name(self, number: int) -> str:
        return list(self._nodes)[number]

    def _running(self, number: int) -> str:
        """Return the name of a running node. Raises `NodeFailed` if the node is not running."""
        name = self._name(number)
        if not self._nodes[name].is_alive:
            raise NodeFailed(f"{name} is not running: `restart` it")
        return name

    def _cut(self) -> None:
        self._run(lambda: asyncio.gather(*(proxy.cut() for proxy in self._proxies)))


def _end_of(log: Path) -> str:
    try:
        return log.read_bytes()[-_LOG_BYTES:].decode(errors="replace")
    except OSError:
        return ""


def _leads(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/v1/cluster", timeout=_ASK_S) as answer:  # noqa: S310 - http
            view = json.load(answer)
    except OSError, ValueError:
        return False
    return bool(view["leader"] == view["node"] and view["is_ready"])
