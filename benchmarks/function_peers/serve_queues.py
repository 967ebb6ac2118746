"""Servers and workers of the task queues, and of DBOS, which starts workflows from a queue."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.function_peers.system import PEERS, Serve, Server, System, Workers, until_it_listens
from benchmarks.postgres import Postgres
from benchmarks.programs import SystemFailed, last_words, running
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST

# Each function needs a thread here, and 200 threads in a process would be unfair to these systems.
_LOADS = ("plain", "steps", "start")


async def _done(command: list[str], log: Path) -> None:
    """Run a program until it exits. Raises `SystemFailed` if the program fails."""
    async with running(command, log) as process:
        if await process.wait() != 0:
            raise SystemFailed(f"{command[0]} failed:\n{last_words(log)}")


def redis(fsync: str) -> Serve:
    @asynccontextmanager
    async def serve(directory: Path, _round: int, _open_runs: int) -> AsyncIterator[Server]:
        (port,), log = free_ports(1), directory / "redis.log"
        command = f"redis-server --bind {HOST} --port {port} --appendonly yes --appendfsync {fsync}"
        async with running([*command.split(), "--dir", str(directory)], log) as process:
            await until_it_listens(process, port, log)
            yield Server([process.pid], {"REDIS_URL": f"redis://{HOST}:{port}/0"})

    return serve


@asynccontextmanager
async def _postgres(directory: Path, _round: int, _open_runs: int) -> AsyncIterator[Server]:
    server = Postgres(directory)
    try:
        server.start()
        url = server.url("postgres")
        dbos = str(Path(sys.executable).with_name("dbos"))
        await _done([dbos, "migrate", "--sys-db-url", url], directory / "dbos.log")
        yield Server([server.process.pid] if server.process else [], {"POSTGRES_URL": url})
    finally:
        server.kill()


def _celery_workers(processes: int, concurrency: int) -> list[list[str]]:
    work = f"-m celery -A {PEERS}.on_celery worker --pool threads --concurrency {concurrency}"
    return [[sys.executable, *work.split(), "-n", f"worker{one}@%h"] for one in range(processes)]


def _dramatiq_workers(processes: int, concurrency: int) -> list[list[str]]:
    work = f"-m dramatiq {PEERS}.on_dramatiq --processes {processes} --threads {concurrency}"
    return [[sys.executable, *work.split()]]


def _dbos_workers(processes: int, concurrency: int) -> list[list[str]]:
    return [[sys.executable, "-m", f"{PEERS}.on_dbos", str(concurrency)]] * processes


def _on_redis(name: str, fsync: str, workers: Workers) -> System:
    package = name.lower()
    return System(
        f"{name}, Redis {fsync}",
        f"{PEERS}.on_{package}",
        redis(fsync),
        workers,
        (package,),
        ("redis-server",),
        _LOADS,
        polls=name == "Dramatiq",
    )


QUEUES = (
    _on_redis("Celery", "always", _celery_workers),
    _on_redis("Celery", "everysec", _celery_workers),
    _on_redis("Dramatiq", "always", _dramatiq_workers),
    _on_redis("Dramatiq", "everysec", _dramatiq_workers),
    System(
        "DBOS, PostgreSQL",
        f"{PEERS}.on_dbos",
        _postgres,
        _dbos_workers,
        ("dbos",),
        ("initdb", "postgres"),
        _LOADS,
        polls=True,
    ),
)
