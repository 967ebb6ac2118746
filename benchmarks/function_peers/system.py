"""What the comparison needs to know about a system."""

import socket
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from benchmarks.function_peers.loads import LOADS
from benchmarks.postgres import program
from benchmarks.programs import first
from ritornello_api.dev import HOST

PEERS = "benchmarks.function_peers"

_ALL_LOADS = tuple(one.name for one in LOADS)
_SOURCES = {
    "redis-server": "apt-get install redis-server",
    "rabbitmq-server": "conda install -c conda-forge rabbitmq-server",
    "initdb": "apt-get install postgresql",
    "postgres": "apt-get install postgresql",
    "restate-server": "npm install --global @restatedev/restate-server",
    "temporal": "conda install -c conda-forge temporalio-cli",
}


async def _nothing() -> None: ...


class Server(NamedTuple):
    """A running server."""

    processes: list[int]  # ids
    environment: Mapping[str, str]  # the server's address, for workers and the starter
    starter_environment: Mapping[str, str] = {}  # if the starter uses another node
    before_loads: Callable[[], Awaitable[None]] = _nothing  # the workers have been started
    after_loads: Callable[[], Awaitable[None]] = _nothing


# Takes an empty directory, the round, and the limit for the open runs of all workers.
Serve = Callable[[Path, int, int], AbstractAsyncContextManager[Server]]
Workers = Callable[[int, int], list[list[str]]]  # (processes, concurrency) -> commands


class System(NamedTuple):
    """A system in the comparison."""

    name: str
    module: str  # module with the system's functions
    server: Serve
    workers: Workers
    packages: tuple[str, ...] = ()  # required Python packages
    programs: tuple[str, ...] = ()  # required programs
    loads: tuple[str, ...] = _ALL_LOADS
    limits_runs: bool = True  # False: only its starts are limited
    polls: bool = False  # whether an idle worker looks for work at intervals
    is_slow: bool = False  # a round takes minutes, so it has only one

    @property
    def is_ours(self) -> bool:
        return self.name.startswith("Ritornello")

    @property
    def missing(self) -> str:
        """How to install missing requirements. Empty if none are missing."""
        hints = [
            f"put {one} on PATH ({_SOURCES[one]})" for one in self.programs if program(one) is None
        ]
        if not all(map(find_spec, self.packages)):
            hints.append("pip install -r benchmarks/function_peers/requirements.txt")
        return "; ".join(hints)


async def until_it_listens(process: Process, port: int, log: Path) -> None:
    def connect() -> bool:
        socket.create_connection((HOST, port)).close()
        return True

    await first(connect, process, log)
