"""Nodes of Restate, and the servers of its handlers.

The log is synced for each write. Three nodes have a replication of 2, so they survive the loss of
one. The starter uses another node in each round.

These choices were the fastest on two cores:

- One partition instead of 24, which need two to three times the CPU time. With more machines, more
  partitions would let Restate grow beyond what one leader can do.
- One thread in the default pool, larger batches, and no compression, metrics or logging.
- Granian with uvloop serves the handlers: Hypercorn needs up to twice its CPU time. For a long
  replay it is the other way round, so Hypercorn serves the handler of the wake-up.

By default, Restate pushes each run to a worker at once. `concurrent-invocations-limit` gives it as
many open runs as the other systems have.

Journals are kept for a day, which is the default. Without that, Restate is no faster.
"""

import json
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import Request, urlopen

from benchmarks.function_peers.system import PEERS, Server, System
from benchmarks.programs import first, running
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST

# Restate sends many small frames for a large journal. With the default window, Granian then closes
# the connection, and the run never ends.
_WINDOW_BYTES = 1 << 28


class _Ports(NamedTuple):
    fabric: int  # for other nodes
    admin: int
    ingress: int


def _settings(directory: Path, number: int, nodes: list[_Ports], open_runs: int | None) -> str:
    """The configuration file of a node."""
    settings: dict[str, object] = {
        "node-name": f"node-{number + 1}",
        "force-node-id": number + 1,
        "base-dir": str(directory),
        "auto-provision": number == 0,
        "metadata-client.addresses": [f"http://{HOST}:{one.fabric}" for one in nodes],
        "default-replication": len(nodes) // 2 + 1,
        "log-server.rocksdb-disable-wal-fsync": False,
        "listen-mode": "tcp",
        "advertised-host": HOST,
        "disable-telemetry": True,
        "shutdown-timeout": "1s",
        # For speed
        "default-num-partitions": 1,
        "default-thread-pool-size": 1,
        "worker.max-command-batch-size": 256,
        "bifrost.replicated-loglet.readahead-records": 500,
        "rocksdb-disable-wal-compression": True,
        "log-filter": "error",
        "disable-prometheus": True,
        "rocksdb-disable-statistics": True,
        "rocksdb-perf-level": "disable",
        "networking.disable-compression": True,
    }
    if open_runs is not None:
        settings["worker.invoker.concurrent-invocations-limit"] = open_runs
    for prefix, port in zip(("", "admin.", "ingress."), nodes[number], strict=True):
        settings[f"{prefix}bind-address"] = f"{HOST}:{port}"
        settings[f"{prefix}advertised-address"] = f"http://{HOST}:{port}"
    return "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())


def _post(port: int, path: str, body: object) -> Any:  # noqa: ANN401 - JSON
    headers = {"Content-Type": "application/json", "Accept": "application/json"}
    request = Request(f"http://{HOST}:{port}{path}", json.dumps(body).encode(), headers)
    with urlopen(request, timeout=5) as answer:  # noqa: S310 - http
        return json.load(answer)


def _workers(processes: int, _concurrency: int) -> list[list[str]]:
    serve = (
        f"-m granian --interface asginl --http 2 --no-ws --loop uvloop --host {HOST} "
        f"--http2-initial-connection-window-size {_WINDOW_BYTES} "
        f"--log-level error --workers {processes} --workers-kill-timeout 1 {PEERS}.on_restate:app"
    )
    return [[sys.executable, *serve.split()], [sys.executable, "-m", f"{PEERS}.on_restate"]]


def restate(name: str, count: int, *, limits_runs: bool = True) -> System:
    @asynccontextmanager
    async def serve(directory: Path, round_number: int, open_runs: int) -> AsyncIterator[Server]:
        limit = open_runs if limits_runs else None
        granian, hypercorn, *ports = free_ports(2 + 3 * count)
        nodes = [_Ports(*ports[one::count]) for one in range(count)]
        log = directory / "restate.log"
        async with AsyncExitStack() as stack:
            processes = []
            for number in range(count):
                file = directory / f"node-{number + 1}.toml"
                file.write_text(_settings(directory, number, nodes, limit), encoding="utf-8")
                command = ["restate-server", "--no-logo", "--config-file", str(file)]
                processes.append(await stack.enter_async_context(running(command, log)))
            ingress = nodes[round_number % count].ingress

            async def register() -> None:
                for request in (
                    (nodes[0].admin, "/deployments", {"uri": f"http://{HOST}:{granian}"}),
                    (nodes[0].admin, "/deployments", {"uri": f"http://{HOST}:{hypercorn}"}),
                    *((one.ingress, "/functions/child", 1) for one in nodes),  # all have joined
                ):
                    await first(partial(_post, *request), processes[0], log)

            environment = {
                "RESTATE_URL": f"http://{HOST}:{ingress}",
                "RESTATE_CORE_LOG": "error",
                "GRANIAN_PORT": str(granian),
                "HYPERCORN_ADDRESS": f"{HOST}:{hypercorn}",
            }
            yield Server([one.pid for one in processes], environment, before_loads=register)

    module, packages = f"{PEERS}.on_restate", ("restate", "granian", "hypercorn")
    return System(
        f"Restate, {name}",
        module,
        serve,
        _workers,
        packages,
        ("restate-server",),
        limits_runs=limits_runs,
    )
