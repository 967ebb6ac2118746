"""A real PostgreSQL for the tests that need `postgres`."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from benchmarks.postgres import Postgres
from benchmarks.programs import SystemFailed


def server_program(name: str) -> str:
    """The path of a server. Debian has them in a folder that is only on the PATH of root."""
    found = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if found is None:
        raise SystemFailed(f"{name} is missing: install it, and put it on the PATH")
    return found


@contextmanager
def serving(standby_of: Postgres | None = None) -> Iterator[Postgres]:
    # Not in pytest's folder, which other users cannot enter.
    with tempfile.TemporaryDirectory(prefix="postgres-") as directory:
        Path(directory).chmod(0o711)
        server = Postgres(Path(directory), "fsync=off", standby_of=standby_of)
        try:
            server.start()
            yield server
        finally:
            server.kill()


def new_database(server: Postgres, encoding: str = "UTF8") -> str:
    """Create an empty database, and return its name."""
    import psycopg  # noqa: PLC0415 - it takes time, and few tests need it

    name = f"test_{uuid4().hex}"
    with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
        how = f"ENCODING {encoding} LOCALE 'C' TEMPLATE template0" if encoding != "UTF8" else ""
        connection.execute(f"CREATE DATABASE {name} {how}")
    return name
