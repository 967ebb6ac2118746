"""A local cluster: nodes as processes on this machine, for experiments and tests.

    async with LocalCluster(Path("ritornello-dev")) as cluster:
        await cluster.wait_until_ready()
        ... cluster.urls

One directory has the data of all nodes, and a file with their ports, which are the same after a
restart. A node that exits unexpectedly is reported and restarted. If the node soon exits again, the
delay before the next restart grows.
"""

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import time
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from random import Random
from typing import BinaryIO, Self

import msgspec

from ritornello_api.memory.command import command as server_command
from ritornello_api.process.statuses import ExitStatus

HOST = "127.0.0.1"
HTTP_PORT = 7601
CLUSTER_ID = "ritornello-dev"
PORTS_FILE = "cluster.json"

# A node's default settings allow more time than this for stopping, because the load balancers and
# clients of a real cluster need it.
STOP_TIMEOUT_S = 15.0
HURRY_TIMEOUT_S = 1.0
READY_TIMEOUT_S = 30.0
NODES_MAX = 9
HTTP_PORT_MAX = 65_536 - NODES_MAX
# These ports are below the ephemeral range. Otherwise, an outgoing connection could take the port
# of a node that is down.
PORTS = range(20_000, 32_000)

_BACKOFF_S = 0.5
_BACKOFF_MAX_S = 10.0
_STEADY_S = 30.0  # after running this long, a node gets the shortest backoff again
_POLL_S = 0.05
_ASK_TIMEOUT_S = 1.0
_LINE_BYTES_MAX = 1 << 20

# Exit statuses after which a restart would fail in the same way.
_HOPELESS = {ExitStatus.SETTINGS, ExitStatus.DISK}
_CAUSES: dict[int, str] = {
    ExitStatus.SETTINGS: "its settings are wrong, see its messages above",
    ExitStatus.DISK: "its data is damaged, incomplete, or from a later release, see: "
    "ritornello-server recover --data-directory {}",
    # If the process of a cluster is killed, its nodes notice that and stop, which can take a while.
    ExitStatus.IN_USE: "another process uses its data directory, perhaps an earlier node that is "
    "stopping",
}

Line = Callable[[str, str], object]  # node, text


class DevError(Exception):
    """A local cluster cannot run as requested; the message says what to change."""


class PortInUseError(DevError):
    """The port of a node is in use."""

    def __init__(self, node: str, port: int) -> None:
        super().__init__(f"port {port} of {HOST} is in use, and {node} needs it")
        self.node = node
        self.port = port


class NotReadyError(DevError):
    """Some nodes did not become ready in time."""

    def __init__(self, timeout_s: float, names: Sequence[str]) -> None:
        super().__init__(f"not ready within {timeout_s:.0f} s: {', '.join(names)}")
        self.names = names


class State(StrEnum):
    """The state of a node."""

    STOPPED = "stopped"
    RUNNING = "running"
    PAUSED = "paused"
    KILLED = "killed"  # killed by `kill`, and down until `restart`
    FAILED = "failed"  # exited unexpectedly; restarted, unless a restart would fail again


@dataclass(slots=True)
class LocalNode:
    """A node. Each start creates a new process."""

    name: str
    directory: Path
    http_port: int
    peer_port: int
    state: State = State.STOPPED
    process: Process | None = None
    started_s: float = 0.0
    backoff_s: float = _BACKOFF_S
    statuses: list[int] = field(default_factory=list)  # exit statuses of the node's processes
    hopeless: int | None = None  # exit status after which the node is not restarted
    watching: asyncio.Task[None] | None = None  # reads the log of the last process
    restarting: asyncio.Task[None] | None = None

    @property
    def url(self) -> str:
        """The URL of the node's HTTP interface."""
        return f"http://{HOST}:{self.http_port}"

    @property
    def is_alive(self) -> bool:
        """Whether the node's process is running."""
        return self.process is not None and self.process.returncode is None

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the node's process, if it has one."""
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError):
                self.process.send_signal(number)

    async def ended(self) -> int:
        """Wait until the node's process has exited. Returns the exit status."""
        if self.watching is not None:
            await asyncio.shield(self.watching)
        return self.statuses[-1] if self.statuses else 0


class _Ports(msgspec.Struct):
    http: int = 0
    peer: int = 0


# Unknown fields are refused, because a file that has them may belong to the user.
class _Remembered(msgspec.Struct, forbid_unknown_fields=True):
    nodes: dict[str, _Ports] = {}


class LocalCluster:
    """Several nodes on this machine. Use the cluster on one event loop, and start it only once."""

    def __init__(
        self,
        directory: Path,
        *,
        nodes: int | None = None,
        http_port: int = HTTP_PORT,
        cluster_id: str = CLUSTER_ID,
        arguments: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        on_line: Line | None = None,
        restarts: bool = True,
    ) -> None:
        """`nodes` is 1, 3 or more. None: as many as the directory has, or three.

        `http_port` is the port of the first node, and the others get the next ones. 0: any free
        ports. `arguments` are more flags of `serve` for all nodes. Variables for settings of the
        server are removed from `environment`. `on_line` gets each line that a node logs, and
        messages of the cluster itself, under the name "dev".
        """
        if nodes is not None:
            check_count(nodes, has_port=bool(http_port))
        self.directory = directory.absolute()
        self.nodes: dict[str, LocalNode] = {}
        self._count = nodes
        self._http_port = http_port
        self._cluster_id = cluster_id
        self._arguments = tuple(arguments)

        variables = os.environ if environment is None else environment
        self.environment = {
            name: value for name, value in variables.items() if not name.startswith("RITORNELLO_")
        }
        self._on_line: Line = on_line or (lambda _node, _text: None)
        self._restarts = restarts

        self._lock = contextlib.ExitStack()  # holds the reserved ports and their locked file
        self._is_started = False
        self._is_stopping = False
        self._is_hopeless = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @property
    def urls(self) -> list[str]:
        """The addresses of the nodes, in the order of their names."""
        return [node.url for node in self.nodes.values()]

    # Start and stop

    def prepare(self) -> None:
        """Choose the nodes and their ports. Raises `DevError`, OSError."""
        if self.nodes or self._is_stopping:
            return
        self.directory.mkdir(parents=True, exist_ok=True)
        with contextlib.ExitStack() as opened:
            file = opened.enter_context((self.directory / PORTS_FILE).open("a+b"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise DevError(
                    f"a cluster runs in {self.directory} already; stop it, or use another directory"
                ) from error
            self._find_ports(file, opened)
            self._lock = opened.pop_all()

    async def start(self) -> None:
        """Start all nodes, without waiting until they are ready. Raises `DevError`, OSError."""
        if self._is_started:
            raise RuntimeError("a local cluster can be started only once")
        self._is_started = True
        self.prepare()
        try:
            for node in self.nodes.values():
                await self._start(node)
        except BaseException:
            await self.stop()
            raise

    async def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stop all nodes at the same time. Kill the nodes that still run after `timeout_s`."""
        self._is_stopping = True
        await asyncio.gather(*(self.stop_node(name, timeout_s) for name in self.nodes))
        self._lock.close()

    async def hopeless(self) -> LocalNode:
        """Wait until a node fails for good, and return it."""
        await self._is_hopeless.wait()
        return next(node for node in self.nodes.values() if node.hopeless is not None)

    def hurry(self) -> None:
        """Shorten a `stop` in progress: kill all nodes that do not exit within a second."""
        for node in self.nodes.values():
            node.send(signal.SIGTERM)
            loop = asyncio.get_running_loop()
            loop.call_later(HURRY_TIMEOUT_S, self._give_up, node, "fast enough")

    async def kill(self, name: str) -> None:
        """Kill a node with SIGKILL. The node stays down until `restart`."""
        node = self.nodes[name]
        node.state = State.KILLED
        node.send(signal.SIGKILL)
        await self._ended(node)

    async def stop_node(self, name: str, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Stop a node. Returns its exit status."""
        node = self.nodes[name]
        was_paused = node.state is State.PAUSED
        node.state = State.STOPPED
        node.send(signal.SIGTERM)
        if was_paused:
            node.send(signal.SIGCONT)
        if node.process is not None:
            try:
                await asyncio.wait_for(node.process.wait(), timeout_s)
            except TimeoutError:
                self._give_up(node, f"within {timeout_s:.0f} s")
        return await self._ended(node)

    async def restart(self, name: str) -> None:
        """Start a node again. If it is running, stop it first."""
        node = self.nodes[name]
        if node.is_alive:
            await self.stop_node(name)
        await self._ended(node)
        await self._start(node)

    def pause(self, name: str) -> None:
        """Suspend a node, as if its machine slept."""
        node = self.nodes[name]
        if node.is_alive and node.state is State.RUNNING:
            node.state = State.PAUSED
            node.send(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """Continue a paused node."""
        node = self.nodes[name]
        if node.state is State.PAUSED:
            node.state = State.RUNNING
            node.send(signal.SIGCONT)

    async def is_ready(self, name: str) -> bool:
        """Whether a node is running, and its `/readyz` answers 200."""
        node = self.nodes[name]
        return node.state is State.RUNNING and node.is_alive and await _is_ready(node.http_port)

    async def wait_until_ready(self, *names: str, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until these nodes are ready; without names, all nodes that should be running.

        Raises `NotReadyError`, and `DevError` if one of them failed for good.
        """
        deadline_s = time.monotonic() + timeout_s
        while True:
            awaited_names = names or [
                node.name
                for node in self.nodes.values()
                if node.state not in {State.STOPPED, State.KILLED, State.PAUSED}
            ]
            answers = await asyncio.gather(*map(self.is_ready, awaited_names))
            missing = [
                name for name, ready in zip(awaited_names, answers, strict=True) if not ready
            ]
            if not missing:
                return

            for name in missing:
                node = self.nodes[name]
                if node.state is State.FAILED and node.hopeless is not None:
                    raise DevError(f"{name} exited unexpectedly {status_text(node.hopeless)}")
            if time.monotonic() > deadline_s:
                raise NotReadyError(timeout_s, missing)
            await asyncio.sleep(_POLL_S)

    # Ports

    def _find_ports(self, file: BinaryIO, held: contextlib.ExitStack) -> None:
        """Give each node its earlier ports, or other ports if those are in use."""
        file.seek(0)
        try:
            remembered = msgspec.json.decode(file.read() or b"{}", type=_Remembered).nodes
        except msgspec.DecodeError as error:
            raise DevError(
                f"{file.name} is not a list of ports. If it is yours, use another directory. "
                "Otherwise remove it, and the nodes get other ports"
            ) from error

        count = self._count or len(remembered) or 3
        if remembered and len(remembered) != count:
            raise DevError(
                f"{self.directory} has a cluster of {len(remembered)} nodes, not of {count}, and "
                "their number cannot change; use the same number, or another directory"
            )
        check_count(count, has_port=bool(self._http_port))

        names = [f"node-{number}" for number in range(1, count + 1)]
        for number, name in enumerate(names):
            before = remembered.get(name, _Ports())
            is_wanted = bool(self._http_port)
            http_port = self._http_port + number if is_wanted else before.http
            http_port = _reserve_port(held, name, http_port, is_wanted=is_wanted)
            # Only the nodes connect to their peer ports, so any free port will do.
            peer_port = _reserve_port(held, name, before.peer, is_wanted=False)
            self.nodes[name] = LocalNode(name, self.directory / name, http_port, peer_port)

        ports = {
            member.name: _Ports(member.http_port, member.peer_port)
            for member in self.nodes.values()
        }
        file.truncate(0)
        file.write(msgspec.json.encode(_Remembered(ports)))
        file.flush()

    # Processes

    def command(self, node: LocalNode) -> list[str]:
        peers = ",".join(
            f"{member.name}={HOST}:{member.peer_port}" for member in self.nodes.values()
        )
        cluster = ["--node-peers", peers] if len(self.nodes) > 1 else []
        return [
            *server_command(),
            "serve",
            *("--node-id", node.name),
            *("--node-cluster-id", self._cluster_id),
            *("--node-data-directory", os.fspath(node.directory)),
            *cluster,
            *("--http-bind", f"{HOST}:{node.http_port}"),
            *("--operation-log-format", "console"),
            *self._arguments,
        ]

    async def _start(self, node: LocalNode) -> None:
        if self._is_stopping:
            return
        node.process = process = await asyncio.create_subprocess_exec(
            *self.command(node),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=PIPE,
            stderr=STDOUT,
            env=self.environment,
            limit=_LINE_BYTES_MAX,
            start_new_session=True,  # Ctrl-C reaches only this process, which stops the nodes
        )
        node.state = State.RUNNING
        node.started_s = time.monotonic()
        node.watching = asyncio.create_task(self._watch(node, process))

    async def _watch(self, node: LocalNode, process: Process) -> None:
        """Pass on the log of a node until it exits, and restart it if the exit was unexpected."""
        while process.stdout is not None and not process.stdout.at_eof():
            with contextlib.suppress(ValueError):  # skip a line that is far too long
                if line := await process.stdout.readline():
                    self._on_line(node.name, line.decode(errors="replace").removesuffix("\n"))

        status = await process.wait()
        node.statuses.append(status)
        if node.state not in {State.RUNNING, State.PAUSED} or self._is_stopping:
            return

        node.state = State.FAILED
        lived_s = time.monotonic() - node.started_s
        if lived_s > _STEADY_S:
            node.backoff_s = _BACKOFF_S
        exit_text = f"{node.name} exited unexpectedly after {lived_s:.1f} s, {status_text(status)}"
        cause = f": {_CAUSES[status].format(node.directory)}" if status in _CAUSES else ""
        if status in _HOPELESS or not self._restarts:
            self._report(f"{exit_text}, and is not restarted{cause}")
            node.hopeless = status
            self._is_hopeless.set()
            return

        # The delay doubles while the node keeps exiting soon after its start.
        delay_s, node.backoff_s = node.backoff_s, min(2 * node.backoff_s, _BACKOFF_MAX_S)
        self._report(f"{exit_text}{cause}; it is restarted in {delay_s:.1f} s")
        node.restarting = asyncio.create_task(self._start_later(node, delay_s))

    async def _start_later(self, node: LocalNode, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        try:
            await self._start(node)
        except OSError as error:
            self._report(f"{node.name} cannot be started: {error}")

    def _give_up(self, node: LocalNode, in_time: str) -> None:
        if node.is_alive:
            self._report(f"{node.name} did NOT STOP {in_time}, so it is KILLED")
            node.send(signal.SIGKILL)

    async def _ended(self, node: LocalNode) -> int:
        """Wait until the process has exited and its whole log was read. Returns its status."""
        if node.restarting is not None:
            node.restarting.cancel()
            node.restarting = None
        return await node.ended()

    def _report(self, text: str) -> None:
        self._on_line("dev", text)


def check_count(nodes: int, *, has_port: bool = True) -> None:
    """Refuse an invalid number of nodes. Raises `DevError`.

    `has_port` says that the nodes need consecutive ports, which limits their number.
    """
    if nodes == 2:  # noqa: PLR2004 - the message explains it
        raise DevError(
            "two nodes are no safer than one: if either fails, both stop; use --nodes 3, or 1"
        )
    if nodes < 1 or (has_port and nodes > NODES_MAX):
        raise DevError(f"{nodes} nodes are not possible here; use 1, or 3 to {NODES_MAX}")


def _reserve_port(held: contextlib.ExitStack, node: str, port: int, *, is_wanted: bool) -> int:
    """Reserve a port until `held` is closed.

    If the port is in use, reserve another one, or raise `PortInUseError` if `is_wanted`.
    """
    random = Random()  # noqa: S311 - no secret
    for candidate in filter(None, [port, *random.sample(PORTS, 100)]):
        try:
            # The UDP port tells parallel tests that the port is taken, also while its node is down.
            with contextlib.suppress(OSError) if is_wanted else contextlib.nullcontext():
                held.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, candidate))
            _check_free(candidate)
        except OSError as error:
            if is_wanted:
                raise PortInUseError(node, candidate) from error
        else:
            return candidate
    raise DevError(f"there is no free port on {HOST}")


def _check_free(port: int) -> None:
    """Raise OSError if a port is in use."""
    socket.create_server((HOST, port)).close()
    # On macOS, binding succeeds even if another program listens on all addresses.
    with socket.socket() as probe:
        probe.settimeout(_ASK_TIMEOUT_S)
        if probe.connect_ex((HOST, port)) == 0:
            raise OSError(f"another program listens on port {port}")


async def _is_ready(port: int) -> bool:
    """Whether `/readyz` answers 200."""
    try:
        async with asyncio.timeout(_ASK_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(HOST, port)
            try:
                writer.write(
                    f"GET /readyz HTTP/1.1\r\nHost: {HOST}:{port}\r\n"
                    "Connection: close\r\n\r\n".encode()
                )
                line = await reader.readline()
            finally:
                writer.close()
    except OSError, TimeoutError, ValueError:
        return False
    return line.split(b" ")[1:2] == [b"200"]


def status_text(status: int) -> str:
    """Describe an exit status: `with status 3`, `by SIGKILL`."""
    if status < 0:
        return f"by {signal.Signals(-status).name}"
    return f"with status {status}"
