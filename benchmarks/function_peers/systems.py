"""The systems in the comparison, with their servers, workers and requirements."""

import socket
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from benchmarks.postgres import Postgres, program
from benchmarks.programs import SystemFailed, first, last_words, running
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST, LocalCluster

_PEERS = "benchmarks.function_peers"


class Server(NamedTuple):
    """A running server."""

    processes: list[int]  # ids
    environment: dict[str, str]  # variables with the server's address, for workers and the starter


class System(NamedTuple):
    """A system in the comparison."""

    name: str
    module: str  # module with the system's functions
    server: Callable[[Path], AbstractAsyncContextManager[Server]]  # takes an empty directory
    workers: Callable[[int, int], list[list[str]]]  # (processes, threads) -> commands
    package: str = ""  # required Python package
    programs: tuple[str, ...] = ()  # required programs

    @property
    def missing(self) -> str:
        """How to install missing requirements. Empty if none are missing."""
        if self.package and find_spec(self.package) is None:
            return "pip install -r benchmarks/function_peers/requirements.txt"
        missing = [one for one in self.programs if program(one) is None]
        return f"put on PATH: {', '.join(missing)}" if missing else ""


async def _done(command: list[str], log: Path) -> None:
    """Run a program until it exits. Raises `SystemFailed` if the program fails."""
    async with running(command, log) as process:
        if await process.wait() != 0:
            raise SystemFailed(f"{command[0]} failed:\n{last_words(log)}")


async def _until_it_listens(process: Process, port: int, log: Path) -> None:
    def connect() -> bool:
        socket.create_connection((HOST, port)).close()
        return True

    await first(connect, process, log)


# Servers


def _ritornello(name: str, nodes: int, **environment: str) -> System:
    @asynccontextmanager
    async def serve(directory: Path) -> AsyncIterator[Server]:
        async with LocalCluster(directory, nodes=nodes, http_port=0, restarts=False) as cluster:
            await cluster.wait_until_ready()
            processes = [one.process.pid for one in cluster.nodes.values() if one.process]
            yield Server(processes, {"RITORNELLO_URL": ",".join(cluster.urls), **environment})

    return System(f"Ritornello, {name}", f"{_PEERS}.on_ritornello", serve, _ritornello_workers)


def _redis(fsync: str) -> Callable[[Path], AbstractAsyncContextManager[Server]]:
    @asynccontextmanager
    async def serve(directory: Path) -> AsyncIterator[Server]:
        (port,), log = free_ports(1), directory / "redis.log"
        command = f"redis-server --bind {HOST} --port {port} --appendonly yes --appendfsync {fsync}"
        async with running([*command.split(), "--dir", str(directory)], log) as process:
            await _until_it_listens(process, port, log)
            yield Server([process.pid], {"REDIS_URL": f"redis://{HOST}:{port}/0"})

    return serve


@asynccontextmanager
async def _postgres(directory: Path) -> AsyncIterator[Server]:
    server = Postgres(directory)
    try:
        server.start()
        url = server.url("postgres")
        dbos = str(Path(sys.executable).with_name("dbos"))
        await _done([dbos, "migrate", "--sys-db-url", url], directory / "dbos.log")
        yield Server([server.process.pid] if server.process else [], {"POSTGRES_URL": url})
    finally:
        server.kill()


# Workers


def _ritornello_workers(processes: int, concurrency: int) -> list[list[str]]:
    run = [sys.executable, "-m", "ritornello.cli", "run", f"{_PEERS}.on_ritornello:app"]
    return [[*run, "--processes", str(processes), "--concurrency", str(concurrency)]]


def _celery_workers(processes: int, concurrency: int) -> list[list[str]]:
    work = f"-m celery -A {_PEERS}.on_celery worker --pool threads --concurrency {concurrency}"
    return [[sys.executable, *work.split(), "-n", f"worker{one}@%h"] for one in range(processes)]


def _dramatiq_workers(processes: int, concurrency: int) -> list[list[str]]:
    work = f"-m dramatiq {_PEERS}.on_dramatiq --processes {processes} --threads {concurrency}"
    return [[sys.executable, *work.split()]]


def _dbos_workers(processes: int, concurrency: int) -> list[list[str]]:
    return [[sys.executable, "-m", f"{_PEERS}.on_dbos", str(concurrency)]] * processes


def _on_redis(name: str, fsync: str, workers: Callable[[int, int], list[list[str]]]) -> System:
    package = name.lower()
    return System(
        f"{name}, Redis {fsync}",
        f"{_PEERS}.on_{package}",
        _redis(fsync),
        workers,
        package,
        ("redis-server",),
    )


SYSTEMS = (
    _ritornello("1 node", 1),
    _ritornello("3 nodes", 3),
    _ritornello("3 nodes, at the leader", 3, PREFER_LEADER="1"),
    _on_redis("Celery", "always", _celery_workers),
    _on_redis("Celery", "everysec", _celery_workers),
    _on_redis("Dramatiq", "always", _dramatiq_workers),
    _on_redis("Dramatiq", "everysec", _dramatiq_workers),
    System(
        "DBOS, PostgreSQL",
        f"{_PEERS}.on_dbos",
        _postgres,
        _dbos_workers,
        "dbos",
        ("initdb", "postgres"),
    ),
)
