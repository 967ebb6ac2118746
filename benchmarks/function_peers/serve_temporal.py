"""Temporal's development server, and its workers.

This is not what Temporal runs in production. It is one process with SQLite, so its figures
say little about a cluster on PostgreSQL or Cassandra.

- The database is a file with a write-ahead log, which is synced for each commit.
- Rate limits are out of reach.
- A task queue has one partition, so that no task is forwarded to find the only worker.
- A worker gets its own activities with the answer to a workflow task, without a poll.
- The web interface and the check for new versions are off.
"""

import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.function_peers.system import PEERS, Server, System, until_it_listens
from benchmarks.programs import running
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST

_RATE_LIMITS = (
    "frontend.rps",
    "frontend.namespaceRPS",
    "frontend.persistenceMaxQPS",
    "history.rps",
    "history.persistenceMaxQPS",
    "matching.rps",
    "matching.persistenceMaxQPS",
)
_SETTINGS = {
    **dict.fromkeys(_RATE_LIMITS, 1_000_000),
    "matching.numTaskqueueReadPartitions": 1,
    "matching.numTaskqueueWritePartitions": 1,
    "system.enableActivityEagerExecution": True,
    "frontend.enableServerVersionCheck": False,
}


def _workers(processes: int, concurrency: int) -> list[list[str]]:
    return [[sys.executable, "-m", f"{PEERS}.on_temporal", str(concurrency)]] * processes


def _temporal(name: str, **environment: str) -> System:
    @asynccontextmanager
    async def serve(directory: Path, _round: int, _open_runs: int) -> AsyncIterator[Server]:
        (port,), log = free_ports(1), directory / "temporal.log"
        flags = f"--ip {HOST} --port {port} --headless --log-level error"
        command = [
            *("temporal", "server", "start-dev", *flags.split()),
            f"--db-filename={directory / 'temporal.db'}",
            *("--sqlite-pragma=journal_mode=WAL", "--sqlite-pragma=synchronous=FULL"),
            *(f"--dynamic-config-value={key}={json.dumps(one)}" for key, one in _SETTINGS.items()),
        ]
        async with running(command, log) as process:
            await until_it_listens(process, port, log)
            yield Server([process.pid], {"TEMPORAL_ADDRESS": f"{HOST}:{port}", **environment})

    module = f"{PEERS}.on_temporal"
    return System(
        f"Temporal, {name}", module, serve, _workers, ("temporalio",), ("temporal",), is_slow=True
    )


TEMPORAL = (
    _temporal("local activities", LOCAL_ACTIVITIES="1"),
    # Loads without steps would be the same as above. The wake-up is impossible: each activity adds
    # six events to a history, which holds 51,200.
    _temporal("activities")._replace(loads=("steps", "long")),
)
