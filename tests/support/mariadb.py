"""A real MariaDB for the tests that need `mariadb`."""

import getpass
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from benchmarks.programs import START_TIMEOUT_S, SystemFailed, last_words
from ritornello.testing.ports import free_ports
from tests.support.postgres import server_program

_POLL_S = 0.05


class MariaDB:
    """A server that keeps its port and its data when it is started again."""

    host = "127.0.0.1"
    user = "root"

    def __init__(self, directory: Path) -> None:
        (self.port,) = free_ports(1)
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None

    def url(self, database: str, scheme: str = "mysql+pymysql") -> str:
        return f"{scheme}://{self.user}@{self.host}:{self.port}/{database}"

    def start(self) -> None:
        """Start the server. Returns when it accepts queries."""
        import pymysql  # noqa: PLC0415 - few tests need it

        log = self._directory / "mariadb.log"
        command = [
            server_program("mariadbd"),
            "--no-defaults",
            f"--user={getpass.getuser()}",
            f"--datadir={self._directory}",
            f"--socket={self._directory}/socket",
            f"--bind-address={self.host}",
            f"--port={self.port}",
            "--skip-grant-tables",  # so it needs no system tables, which take seconds to make
            "--character-set-server=latin1",  # the default before MariaDB 11.6 and MySQL 8
            "--sql-mode=",  # without strict mode, other characters silently become "?"
            "--innodb-log-file-size=16M",
            "--innodb-flush-log-at-trx-commit=2",  # enough for a killed process
            "--innodb-lock-wait-timeout=600",  # a test must not pass because a wait has ended
        ]
        with log.open("ab") as output:
            self._process = subprocess.Popen(command, stdout=output, stderr=output)  # noqa: S603
        until = time.monotonic() + START_TIMEOUT_S
        while True:
            try:
                return self._execute("SELECT 1")
            except pymysql.OperationalError:
                if self._process.poll() is not None or time.monotonic() > until:
                    raise SystemFailed(f"MariaDB did not start:\n{last_words(log)}") from None
                time.sleep(_POLL_S)

    def kill(self, how: signal.Signals = signal.SIGKILL) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.send_signal(how)
            process.wait()

    def restart(self) -> None:
        self.kill()
        self.start()

    def new_database(self) -> str:
        """Create an empty database, and return its name."""
        name = f"test_{uuid4().hex}"
        self._execute(f"CREATE DATABASE {name}")
        return name

    def _execute(self, query: str) -> None:
        import pymysql  # noqa: PLC0415

        with pymysql.connect(host=self.host, port=self.port, user=self.user) as connection:
            connection.query(query)


@contextmanager
def serving() -> Iterator[MariaDB]:
    with tempfile.TemporaryDirectory(prefix="mariadb-") as directory:
        server = MariaDB(Path(directory))
        try:
            server.start()
            server.kill(signal.SIGTERM)  # its new files survive a crash only after a shutdown
            server.start()
            yield server
        finally:
            server.kill()
