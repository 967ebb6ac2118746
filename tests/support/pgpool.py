"""A real Pgpool-II for the tests that need `pgpool`."""

import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from benchmarks.postgres import Postgres
from benchmarks.programs import START_TIMEOUT_S, SystemFailed, last_words
from ritornello.testing.ports import free_ports
from tests.support import postgres

_POLL_S = 0.02
# The standby gets each read that Pgpool-II may balance, and not only those of half of the clients.
_SETTINGS = """
backend_clustering_mode = 'streaming_replication'
load_balance_mode = on
backend_weight0 = 0
backend_weight1 = 1
backend_hostname0 = '{host}'
backend_hostname1 = '{host}'
backend_port0 = {primary}
backend_port1 = {standby}
listen_addresses = '{host}'
port = {port}
pcp_listen_addresses = ''
pcp_port = {port}
num_init_children = 8
sr_check_user = '{user}'
pool_passwd = ''
socket_dir = '{directory}'
unix_socket_directories = '{directory}'
pcp_socket_dir = '{directory}/pcp'
logdir = '{directory}'
pid_file_name = '{directory}/pid'
"""


class Pgpool:
    """The address of a pool in front of a primary and its standby."""

    host = Postgres.host
    user = Postgres.user

    def __init__(self, primary: Postgres, standby: Postgres) -> None:
        (self.port,) = free_ports(1)
        self.primary, self._standby = primary, standby

    def url(self, database: str, scheme: str = "postgresql") -> str:
        return f"{scheme}://{self.user}@{self.host}:{self.port}/{database}"

    def new_database(self) -> str:
        name = postgres.new_database(self.primary)
        self.catch_up()
        return name

    def catch_up(self) -> None:
        """Resume the standby's replay, and wait until it has applied all commits so far."""
        position = _ask(self.primary, "SELECT pg_current_wal_lsn()")
        _ask(self._standby, "SELECT pg_wal_replay_resume()")
        _until(lambda: _ask(self._standby, f"SELECT pg_last_wal_replay_lsn() >= '{position}'"))

    def lag(self) -> None:
        """Let the standby apply all commits so far, and no more."""
        self.catch_up()
        _ask(self._standby, "SELECT pg_wal_replay_pause()")
        _until(lambda: _ask(self._standby, "SELECT pg_get_wal_replay_pause_state() = 'paused'"))


@contextmanager
def serving() -> Iterator[Pgpool]:
    with (
        postgres.serving() as primary,
        postgres.serving(standby_of=primary) as standby,
        tempfile.TemporaryDirectory(prefix="pgpool-") as directory,
    ):
        pool, folder = Pgpool(primary, standby), Path(directory)
        ports = {"port": pool.port, "primary": primary.port, "standby": standby.port}
        settings, users, log = folder / "pgpool.conf", folder / "pcp.conf", folder / "pgpool.log"
        settings.write_text(
            _SETTINGS.format(host=pool.host, user=pool.user, directory=folder, **ports)
        )
        users.touch()
        (folder / "pcp").mkdir()
        command = [postgres.server_program("pgpool"), "-n", "-f", str(settings), "-F", str(users)]
        with (
            log.open("wb") as output,
            subprocess.Popen(command, stdout=output, stderr=output) as process,  # noqa: S603
        ):
            try:
                _until(lambda: process.poll() is not None or _ask(pool, "SELECT true"))
                if process.poll() is not None:
                    raise SystemFailed(f"Pgpool-II did not start:\n{last_words(log)}")
                yield pool
            finally:
                process.send_signal(signal.SIGINT)  # does not wait for clients


def _ask(server: Postgres | Pgpool, query: str) -> Any:
    import psycopg  # noqa: PLC0415 - it takes time, and few tests need it

    with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
        return connection.execute(query).fetchall()[0][0]


def _until(condition: Callable[[], object]) -> None:
    import psycopg  # noqa: PLC0415

    until = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < until:
        with suppress(psycopg.OperationalError):
            if condition():
                return
        time.sleep(_POLL_S)
    raise SystemFailed("Pgpool-II or its standby is not ready")
