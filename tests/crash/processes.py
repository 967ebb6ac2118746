"""Node processes that a test starts, stops and kills, and clusters of them."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from random import Random, SystemRandom
from typing import Any, Self

from ritornello_state import Operation, encode
from tests.crash.history import Dump, History, ViolationError, check
from tests.crash.server import Arguments

NAMES = ("node-1", "node-2", "node-3")
ROOT = Path(__file__).parents[2]
LINE_BYTES = 1 << 26  # a node's dump is a single line
# Outside the range of ephemeral ports, so that no connection uses it.
PORT = 7_101
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 60.0
SETTLE_TIMEOUT_S = 90.0
# For long runs, whose state grows large. A node catches up only if the log can hold what is
# written while the node gets a snapshot.
LONG_LOG_BYTES = 16 << 20
OPERATION_TIMEOUT_MS = 4_000
# For tests in which no operation may fail. On a busy machine, operations queue for more than 4 s,
# and a short log fills before a snapshot or a checkpoint ends.
PATIENT: dict[str, Any] = {"timeout_ms": 30_000, "log_bytes_max": LONG_LOG_BYTES}

Answer = dict[str, Any]
Then = Callable[[Answer], object]

# The answer to a request if the process died before it answered.
DIED: Answer = {"code": "died", "outcome": "unknown", "text": "the process died"}


class Server:
    """A node: its directory, and its process, which can be started again and again."""

    def __init__(self, arguments: Arguments, log: Path, cluster: Cluster) -> None:
        self.name = arguments.name
        self.arguments = arguments
        self.directory = Path(arguments.directory)
        self.root = ROOT  # source of the release that the node runs
        self.log = log
        self.environment: dict[str, str] = {}
        self.starts = 0
        self.kills = 0
        self.is_draining = False  # the node has stopped, and refuses new operations
        self.consumer = ""  # prefix of the node's consumer names, empty before the first start
        self._cluster = cluster
        self._process: Process | None = None
        self._watching: asyncio.Task[int] | None = None
        self._started = asyncio.Event()
        self._stopped = asyncio.Event()
        self._expects_exit = False
        self._is_killed = False
        self._pending: dict[int, Then] = {}
        self._next_id = 0

    @property
    def is_running(self) -> bool:
        """Whether the node has a process that was not killed."""
        process = self._process
        return process is not None and process.returncode is None and not self._is_killed

    @property
    def is_up(self) -> bool:
        """Whether the node accepts requests."""
        return self.is_running and self._started.is_set() and not self.is_draining

    @property
    def process_name(self) -> str:
        return f"{self.name}#{self.starts}"

    async def start(self, loop: str = "uvloop") -> None:
        """Start a new process, without waiting for its node."""
        if self.is_running:
            return
        await self.wait_ended()
        self.starts += 1
        self._started, self._stopped = asyncio.Event(), asyncio.Event()
        self._expects_exit = self._is_killed = self.is_draining = False
        self.consumer = ""
        arguments = json.dumps(asdict(replace(self.arguments, loop=loop)))
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "tests.crash.server",
                arguments,
                stdin=PIPE,
                stdout=PIPE,
                stderr=log,
                cwd=self.root,
                env={**os.environ, "PYTHONPATH": self._path(), **self.environment},
                limit=LINE_BYTES,
            )
        self._watching = asyncio.create_task(self._watch(self._process))

    async def wait_started(self) -> None:
        """Wait until the node has started."""
        watching = self._watching
        assert watching is not None
        waiting = asyncio.create_task(self._started.wait())
        await asyncio.wait(
            {waiting, watching}, timeout=START_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED
        )
        waiting.cancel()
        if not self._started.is_set():
            raise ViolationError(f"{self.name} did not start: {self.last_log_line}")

    def kill(self) -> None:
        """Send SIGKILL to the process."""
        if self.is_running:
            self.kills += 1
            self._expects_exit = True
            self._signal(signal.SIGKILL)
            self._is_killed = True

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    async def stop(self) -> int:
        """Stop with SIGTERM, and return the exit status. Pending requests are answered first."""
        process = self._process
        if self.is_running and process is not None and process.stdin is not None:
            self._expects_exit = True
            self._signal(signal.SIGTERM)
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._stopped.wait()
            with contextlib.suppress(OSError):
                process.stdin.close()
        return await self.wait_ended(STOP_TIMEOUT_S)

    async def wait_stopped(self) -> None:
        """Wait until the node has stopped by itself."""
        async with asyncio.timeout(STOP_TIMEOUT_S):
            await self._stopped.wait()

    def expect_exit(self) -> None:
        """From now on, it is no error if the process exits by itself."""
        self._expects_exit = True

    async def wait_ended(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait until the process has exited, and return its status."""
        if self._watching is None:
            return 0
        async with asyncio.timeout(timeout_s):
            return await asyncio.shield(self._watching)

    @property
    def last_log_line(self) -> str:
        """The last line of the node's log."""
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return lines[-1] if lines else "(nothing)"

    def delete_data(self) -> None:
        """Delete its directory."""
        shutil.rmtree(self.directory)

    # Requests

    def ask(self, then: Then, do: str, **fields: Any) -> None:
        """Send a request. `then` is called once, with the answer or `DIED`."""
        process = self._process
        if not self.is_running or process is None or process.stdin is None:
            then({**DIED, "outcome": "not_applied"})
            return
        self._next_id += 1
        self._pending[self._next_id] = then
        line = json.dumps({"id": self._next_id, "do": do, **fields})
        with contextlib.suppress(OSError):  # `_watch` answers if the process has died
            process.stdin.write(f"{line}\n".encode())

    def submit(self, operation: Operation, then: Then, *, is_ending: bool = False) -> None:
        self.ask(
            then,
            "submit",
            operation=encode(operation).hex(),
            is_ending=is_ending,
            timeout_ms=self._cluster.timeout_ms,
        )

    async def request(self, do: str, **fields: Any) -> Answer:
        """Send a request and wait for its answer. Raises `ViolationError` if the request failed."""
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def answered(answer: Answer) -> None:
            if not future.done():
                future.set_result(answer)

        self.ask(answered, do, **fields)
        answer = await future
        if "error" in answer:
            raise ViolationError(f"{self.name}: {do}: {answer['error']}")
        return answer

    # The process

    def _path(self) -> str:
        """The packages of the node's release, which take precedence over installed packages."""
        if self.root == ROOT:
            return os.pathsep.join(sys.path)  # the compiled server, if it is tested
        return os.pathsep.join(os.fspath(self.root / one) for one in ("state", "cluster", "api"))

    def _signal(self, number: signal.Signals) -> None:
        process = self._process
        if process is None or process.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(number)

    async def _watch(self, process: Process) -> int:
        """Read the output of the process until it exits."""
        assert process.stdout is not None
        assert process.stdin is not None
        while line := await process.stdout.readline():
            if not line.endswith(b"\n"):
                break  # the process died while it wrote this line
            self._take(json.loads(line))
        status = await process.wait()
        self._started.clear()
        self._stopped.set()
        with contextlib.suppress(OSError):
            process.stdin.close()
            await process.stdin.wait_closed()
        pending, self._pending = self._pending, {}
        for then in pending.values():
            self._call(then, DIED)
        if not self._expects_exit:
            self._cluster.fail(
                ViolationError(
                    f"{self.process_name} exited unexpectedly with {status}: {self.last_log_line}"
                )
            )
        return status

    def _take(self, answer: Answer) -> None:
        if "id" in answer:
            self._call(self._pending.pop(answer["id"]), answer)
            return
        match answer["event"]:
            case "started":
                self.consumer = bytes.fromhex(answer["consumer"]).decode()
                self._started.set()
            case "stopped":
                self.is_draining = True
                self._stopped.set()
            case "leader":
                self._cluster.leader_reported(answer["leader"])
            case "digest":
                self._call(self._digest, answer)
            case unknown:
                raise ValueError(f"unknown event {unknown!r}")

    def _digest(self, answer: Answer) -> None:
        self._cluster.history.digest(self.process_name, answer["index"], answer["digest"])

    def _call(self, then: Then, answer: Answer) -> None:
        try:
            then(answer)
        except Exception as error:  # noqa: BLE001 - ends the run, see `Cluster.fail`
            self._cluster.fail(error)


class Cluster:
    """A cluster of node processes, which listen on a loopback address of their own."""

    def __init__(
        self,
        directory: Path,
        names: Iterable[str] = NAMES,
        directories: Mapping[str, Path] | None = None,
        timeout_ms: int = OPERATION_TIMEOUT_MS,
        **settings: Any,
    ) -> None:
        """`timeout_ms` is for writes. `settings` are fields of `server.Arguments`."""
        self.timeout_ms = timeout_ms
        self.directory = directory
        self.history = History()
        self.leader_name: str | None = None  # the latest leader that a node has reported
        self.leader_changes = 0
        self._wrong: Exception | None = None
        names = list(names)
        self._ports = len(names)  # used so far
        host = _loopback(SystemRandom())
        peers = {name: (host, PORT + number) for number, name in enumerate(names)}
        self.servers = {
            name: Server(
                Arguments(
                    name,
                    os.fspath((directories or {}).get(name, directory / name)),
                    dict(peers) if len(names) > 1 else {},
                    **settings,
                ),
                directory / f"{name}.log",
                self,
            )
            for name in names
        }

    async def __aenter__(self) -> Self:
        self.directory.mkdir(parents=True, exist_ok=True)
        return self

    async def __aexit__(self, *_: object) -> None:
        for server in self:
            server.kill()
        for server in self:
            await server.wait_ended()

    def __iter__(self) -> Iterator[Server]:
        return iter(self.servers.values())

    @property
    def up(self) -> list[Server]:
        return [server for server in self if server.is_up]

    @property
    def leader(self) -> Server:
        """The current or last leader, as reported by the nodes."""
        return self.servers[self.leader_name or NAMES[0]]

    @property
    def followers(self) -> list[Server]:
        return [server for server in self if server is not self.leader]

    def victim(self, random: Random, who: str) -> Server:
        """Choose a random node. `who` is `any`, `leader` or `follower`."""
        candidates = {
            "any": list(self),
            "leader": [self.leader],
            "follower": self.followers or list(self),
        }[who]
        return random.choice(candidates)

    async def start(self, loop: str = "uvloop") -> None:
        """Start all nodes that are not running, and wait for them."""
        for server in self:
            await server.start(loop)
        for server in self:
            await server.wait_started()

    async def stop(self) -> list[int]:
        """Stop all nodes at the same time, and return their exit statuses."""
        return await asyncio.gather(*(server.stop() for server in self))

    async def join(self, name: str) -> Server:
        """Add a node, and wait until it has a vote."""
        known = next(iter(self)).arguments
        host, _ = known.peers[known.name]
        address = (host, PORT + self._ports)
        self._ports += 1
        arguments = replace(
            known,
            name=name,
            directory=os.fspath(self.directory / name),
            peers={**known.peers, name: address},
        )
        await self.up[0].request("add", member=name, address=address)
        server = Server(arguments, self.directory / f"{name}.log", self)
        await server.start()
        await server.wait_started()
        await self.wait_for_vote(name)
        self.servers[name] = server
        return server

    async def move(self, server: Server) -> None:
        """Give a stopped node another address."""
        host, _ = server.arguments.peers[server.name]
        address = (host, PORT + self._ports)
        self._ports += 1
        server.arguments.peers[server.name] = address
        await self.up[0].request("add", member=server.name, address=address)

    async def wait_for_vote(self, name: str, timeout_s: float = SETTLE_TIMEOUT_S) -> None:
        """Wait until a node has a vote."""
        async with asyncio.timeout(timeout_s):
            while not (await self.up[0].request("members"))["members"].get(name):
                self.raise_error()
                await asyncio.sleep(0.05)

    async def remove(self, server: Server) -> int:
        """Remove a node from the cluster, and return its exit status."""
        server.expect_exit()
        await self.up[0].request("remove", member=server.name)
        await server.wait_stopped()
        del self.servers[server.name]
        return await server.stop()

    # Errors and progress

    def leader_reported(self, leader: str | None) -> None:
        if leader is not None and leader != self.leader_name:
            self.leader_changes += self.leader_name is not None
            self.leader_name = leader

    def fail(self, error: Exception) -> None:
        """Record an error, which ends the run at the next `raise_error`."""
        self._wrong = self._wrong or error

    def raise_error(self) -> None:
        """Raise the first error that was recorded."""
        if self._wrong is not None:
            raise self._wrong

    async def until(self, holds: Callable[[], bool], what: str, timeout_s: float = 20.0) -> None:
        """Wait for a condition. Raises `ViolationError` if it does not hold in time."""
        deadline_s = time.monotonic() + timeout_s
        while not holds():
            self.raise_error()
            if time.monotonic() > deadline_s:
                words = "; ".join(f"{one.name}: {one.last_log_line}" for one in self)
                raise ViolationError(f"waited {timeout_s} s for {what}. {words}")
            await asyncio.sleep(0.02)
        self.raise_error()

    async def progress(self, operations: int = 30, timeout_s: float = 30.0) -> None:
        """Wait until some more operations are acknowledged."""
        goal = self.history.acknowledged + operations
        await self.until(
            lambda: self.history.acknowledged >= goal, f"{operations} operations", timeout_s
        )

    async def settle(self) -> list[Dump]:
        """Wait until all nodes have applied the same entries, and return their states."""
        deadline_s = time.monotonic() + SETTLE_TIMEOUT_S
        answers: list[Answer] = []
        while time.monotonic() < deadline_s:
            self.raise_error()
            answers = await asyncio.gather(
                *(one.request("dump", timeout_ms=OPERATION_TIMEOUT_MS) for one in self)
            )
            indexes = [one.get("applied_index") for one in answers]
            if None not in indexes and len(set(indexes)) == 1:
                return [_dump(one.name, a) for one, a in zip(self, answers, strict=True)]
            await asyncio.sleep(0.05)
        told = [{k: v for k, v in one.items() if k not in {"ledgers", "work"}} for one in answers]
        raise ViolationError(f"the nodes do not reach the same index: {told}")

    async def wait_caught_up(self, server: Server) -> int:
        """Wait until a node has applied all acknowledged operations. Returns its applied index."""
        deadline_s = time.monotonic() + SETTLE_TIMEOUT_S
        answer: Answer = {}
        while time.monotonic() < deadline_s:
            self.raise_error()
            answer = await server.request("barrier", timeout_ms=OPERATION_TIMEOUT_MS)
            if "applied_index" in answer:
                return int(answer["applied_index"])
            await asyncio.sleep(0.05)
        raise ViolationError(f"{server.process_name} does not catch up: {answer}")

    async def check(self) -> list[Dump]:
        """Start nodes that are down, wait until all agree, and check their states."""
        await self.start()
        dumps = await self.settle()
        check(self.history, dumps)
        self.raise_error()
        return dumps

    async def statuses(self) -> dict[str, Answer]:
        """The status of each node that is up."""
        up = self.up
        answers = await asyncio.gather(*(one.request("status") for one in up))
        return {one.name: answer for one, answer in zip(up, answers, strict=True)}


def _dump(name: str, answer: Answer) -> Dump:
    return Dump(
        name,
        answer["applied_index"],
        answer["digest"],
        {ledger: _numbers(chunks) for ledger, chunks in answer["ledgers"].items()},
        {session_id: _numbers(chunks) for session_id, _, chunks in answer["work"]},
    )


def _numbers(chunks: list[str]) -> list[int]:
    return [int(chunk, 16) for chunk in chunks]


def _loopback(random: Random) -> str:
    """A random loopback address, so that clusters on one machine use different addresses."""
    return f"127.{random.randrange(1, 255)}.{random.randrange(256)}.{random.randrange(1, 255)}"
