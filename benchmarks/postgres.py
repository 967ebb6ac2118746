"""A real PostgreSQL on this machine, for benchmarks and tests."""

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any, Self

from benchmarks.programs import START_TIMEOUT_S, SystemFailed, last_words
from ritornello.testing.ports import free_ports

_POLL_S = 0.05


def program(name: str) -> str | None:
    """The path of a program of PostgreSQL. Debian keeps those of the server off the PATH."""
    found = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    return shutil.which(name) or (str(found[-1]) if found else None)


class Postgres:
    """A server that keeps its port and its data when it is started again."""

    host = "127.0.0.1"
    user = "postgres"

    def __init__(self, directory: Path, *settings: str, standby_of: Self | None = None) -> None:
        """All users must be able to enter `directory`. `settings` are like `fsync=off`."""
        (self.port,) = free_ports(1)
        self.process: subprocess.Popen[bytes] | None = None
        self._settings = [f"--{one}" for one in settings]
        self._log = directory / "postgres.log"
        self._data = directory / "data"
        self._data.mkdir(mode=0o700)
        self._how: dict[str, Any] = {"cwd": self._data}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            self._how |= {"user": "nobody", "group": "nogroup", "extra_groups": []}
            shutil.chown(self._data, "nobody", "nogroup")
        maker, how = "initdb", ["--auth", "trust", "-E", "UTF8"]
        if standby_of is not None:
            maker = "pg_basebackup"
            how = ["-h", self.host, "-p", str(standby_of.port), "-R", "--checkpoint=fast"]
        if self._run(maker, "-D", str(self._data), "-U", self.user, "--no-sync", *how).wait() != 0:
            raise SystemFailed(f"{maker} failed:\n{last_words(self._log)}")

    def url(self, database: str, scheme: str = "postgresql") -> str:
        return f"{scheme}://{self.user}@{self.host}:{self.port}/{database}"

    def start(self) -> None:
        """Start the server, unless it runs. Returns when it accepts queries."""
        if self.process is not None:
            return
        where = ["-h", self.host, "-p", str(self.port)]
        self.process = self._run(
            "postgres", "-D", str(self._data), *where, "-k", "", *self._settings
        )
        until = time.monotonic() + START_TIMEOUT_S
        while self._run("pg_isready", "-q", "-U", self.user, *where).wait() != 0:
            if self.process.poll() is not None or time.monotonic() > until:
                self.kill()
                raise SystemFailed(f"PostgreSQL did not start:\n{last_words(self._log)}")
            time.sleep(_POLL_S)

    def kill(self) -> None:
        """End all its processes at once, as in a crash. The next start recovers from its log."""
        process, self.process = self.process, None
        if process is not None:
            process.send_signal(signal.SIGQUIT)
            process.wait()

    def restart(self) -> None:
        self.kill()
        self.start()

    def _run(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        path = program(name)
        if path is None:
            raise SystemFailed(f"{name} is missing: install PostgreSQL, and put it on the PATH")
        with self._log.open("ab") as log:
            return subprocess.Popen([path, *arguments], stdout=log, stderr=log, **self._how)  # noqa: S603
