"""A real PostgreSQL for the tests with the mark `postgres`: `make test-postgres`."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from benchmarks.postgres import Postgres


@contextmanager
def serving() -> Iterator[Postgres]:
    # Not in pytest's folder, which other users cannot enter.
    with tempfile.TemporaryDirectory(prefix="postgres-") as directory:
        Path(directory).chmod(0o711)
        server = Postgres(Path(directory), "fsync=off")
        try:
            server.start()
            yield server
        finally:
            server.kill()


def new_database(server: Postgres) -> str:
    """Create an empty database, and return its name."""
    import psycopg  # noqa: PLC0415 - it takes time, and few tests need it

    name = f"test_{uuid4().hex}"
    with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return name
