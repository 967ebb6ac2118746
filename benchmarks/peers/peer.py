"""What all systems in the comparison have in common."""

import json
import re
import shutil
import struct
import subprocess
import urllib.request
from abc import ABC, abstractmethod
from asyncio.subprocess import Process
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, ClassVar, TypeVar

from benchmarks.programs import first, running
from ritornello_api.dev import HOST

DATA = b"x" * 256
READ_KEY = "read"  # `benchmarks.workers` stores DATA under this key

# The load generator replaces these; see load.c.
KEY = b"{{key---------}}"
TAG = b"{{tag}}"

T = TypeVar("T")


def packed(request: bytes, answers: int = 1) -> bytes:
    """A request for the load generator, with the number of its answers."""
    return struct.pack("!IB", len(request), answers) + request


def ask(port: int, path: str, body: dict[str, Any] | None = None) -> Any:  # noqa: ANN401 - JSON
    """Send an HTTP request to a node, and decode its answer."""
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(f"http://{HOST}:{port}{path}", data, timeout=5) as answer:
        return json.load(answer)


class Site:
    """Where three nodes run. This one delays nothing; see `benchmarks.gray` for one that does."""

    def route_to(self, number: int, port: int) -> int:  # noqa: ARG002 - subclasses use it
        """The port at which the other nodes reach a node that listens for them at `port`."""
        return port

    def launcher(self, number: int) -> list[str]:  # noqa: ARG002 - subclasses use it
        """The words before a node's command."""
        return []


class Peer(ABC):
    """Three nodes of a system on this machine."""

    name: ClassVar[str]
    module: ClassVar[str]  # also the name of its protocol in load.c
    program: ClassVar[str]
    connections_max: ClassVar[int] = 8  # callers share connections

    def __init__(self, directory: Path, site: Site | None = None) -> None:
        self.directory = directory
        self.site = site or Site()
        self._log = directory / "nodes.log"
        self._nodes: list[Process] = []

    @property
    def processes(self) -> list[int]:
        """The ids of the nodes' processes."""
        return [one.pid for one in self._nodes]

    @classmethod
    def is_missing(cls) -> bool:
        return shutil.which(cls.program) is None

    @classmethod
    def version(cls) -> str:
        output = subprocess.check_output([cls.program, "--version"], text=True)  # noqa: S603 - ours
        found = re.search(r"\d+(\.\d+)+", output)
        return found[0] if found else "of unknown version"

    @abstractmethod
    async def start(self, stack: AsyncExitStack) -> None:
        """Start the nodes, and wait until they are ready. The stack stops them."""

    @abstractmethod
    def port(self) -> int:
        """The port of the current leader."""

    @abstractmethod
    def hello(self, callers: range) -> bytes:
        """The first bytes on a connection that these callers share."""

    @abstractmethod
    def write(self, caller: int) -> list[bytes]:
        """The request that writes 256 bytes, packed for the load generator."""

    @abstractmethod
    def lifecycle(self, caller: int) -> list[bytes]:
        """The requests that create, take, append twice and remove."""

    async def run(self, stack: AsyncExitStack, commands: Iterable[list[str]]) -> None:
        """Start a program for each node."""
        for number, command in enumerate(commands):
            node = running([*self.site.launcher(number), *command], self._log, cwd=self.directory)
            self._nodes.append(await stack.enter_async_context(node))

    async def kill(self) -> None:
        """End the nodes at once."""
        for node in self._nodes:
            if node.returncode is None:
                node.kill()
                await node.wait()

    async def first(self, find: Callable[[], T | None]) -> T:
        """Call `find` until it returns a result, which means that the nodes are ready."""
        return await first(find, self._nodes[0], self._log)


class Readable(Peer):
    """A system in which every node serves linearizable reads."""

    ports: list[int]  # for clients, by the number of the node

    def follower_ports(self) -> list[int]:
        leader = self.port()
        return [port for port in self.ports if port != leader]

    @abstractmethod
    def read(self, caller: int) -> list[bytes]:
        """The request that reads `READ_KEY`, packed for the load generator."""
