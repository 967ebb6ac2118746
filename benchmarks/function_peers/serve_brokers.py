"""One node of each broker for Celery, and the same worker for all.

Each broker answers a sender only when the task is on its disk.
"""

import json
import os
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.function_peers.serve_queues import redis
from benchmarks.function_peers.serve_ritornello import ritornello
from benchmarks.function_peers.system import PEERS, Serve, Server, System, until_it_listens
from benchmarks.programs import running
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST

_MODULE = f"{PEERS}.on_brokers"
_DEBIAN = "/usr/lib/rabbitmq/bin"  # Debian's script on PATH changes the user


def _broker(processes: list[int], url: str, **settings: object) -> Server:
    # Celery prefers this variable to any setting, so one of the caller's shell must not remain.
    return Server(processes, {"CELERY_BROKER_URL": url, "BROKER_SETTINGS": json.dumps(settings)})


def _as_broker(serve: Serve) -> Serve:
    @asynccontextmanager
    async def serving(directory: Path, round_number: int, open_runs: int) -> AsyncIterator[Server]:
        async with serve(directory, round_number, open_runs) as server:
            (url,) = server.environment.values()
            yield _broker(server.processes, url.replace("http://", "ritornello://"))

    return serving


@asynccontextmanager
async def _rabbitmq(directory: Path, _round: int, _open_runs: int) -> AsyncIterator[Server]:
    (port, erlang_port, epmd_port), log = free_ports(3), directory / "rabbitmq.log"
    environment = {
        "HOME": str(directory),  # for Erlang's cookie
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(epmd_port),
        # An epmd that Erlang starts would outlive the benchmark.
        "ERL_FLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
        "RABBITMQ_NODENAME": "bench@localhost",
        "RABBITMQ_NODE_IP_ADDRESS": HOST,
        "RABBITMQ_NODE_PORT": str(port),
        "RABBITMQ_DIST_PORT": str(erlang_port),
        "RABBITMQ_LOGS": "-",
        "RABBITMQ_LOG_BASE": str(directory),
        "RABBITMQ_MNESIA_BASE": str(directory / "data"),
        # These files do not exist. They hide those of the machine.
        "RABBITMQ_CONF_ENV_FILE": str(directory / "rabbitmq-env.conf"),
        "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq"),
        "RABBITMQ_CONFIG_FILES": str(directory / "conf.d"),
        "RABBITMQ_ADVANCED_CONFIG_FILE": str(directory / "advanced.config"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
    }
    if shutil.which("rabbitmq-server") == "/usr/sbin/rabbitmq-server":
        environment["PATH"] = f"{_DEBIAN}:{os.environ['PATH']}"
    async with running(["epmd"], log, environment) as epmd:
        await until_it_listens(epmd, epmd_port, log)
        async with running(["rabbitmq-server"], log, environment, cwd=directory) as process:
            await until_it_listens(process, port, log)
            yield _broker(
                [process.pid],
                f"amqp://{HOST}:{port}",
                task_default_queue_type="quorum",
                broker_transport_options={"confirm_publish": True},
            )


def _workers(processes: int, concurrency: int) -> list[list[str]]:
    work = f"-m celery -A {_MODULE} worker --pool prefork --concurrency {concurrency}"
    work += " --without-mingle --without-gossip"  # with Ritornello, they are always off
    return [[sys.executable, *work.split(), "-n", f"worker{one}@%h"] for one in range(processes)]


OURS = System(
    "Ritornello", _MODULE, _as_broker(ritornello("1 node", 1).server), _workers, ("celery",)
)
REDIS = System(
    "Redis", _MODULE, _as_broker(redis("always")), _workers, ("celery", "redis"), ("redis-server",)
)
RABBITMQ = System("RabbitMQ", _MODULE, _rabbitmq, _workers, ("celery",), ("rabbitmq-server",))
BROKERS = (OURS, REDIS, RABBITMQ)
