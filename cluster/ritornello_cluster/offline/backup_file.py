"""The file of a backup: a checkpoint, and with `--history` a table with the pages of the history.

With that table, the number of the format is 100 above that of the checkpoint. So earlier releases
name the right cause when they refuse the file, and no node takes it for its `state.db`.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from ritornello_cluster.history.rows import Copy, GarbledError, packed, unpacked
from ritornello_cluster.offline.history import History, whole_log
from ritornello_cluster.storage import old_formats
from ritornello_cluster.storage import state_schema as schema
from ritornello_cluster.storage.errors import DamagedError
from ritornello_cluster.storage.state_file import Summary, receive
from ritornello_cluster.storage.state_reading import connect, has_table, identify, sqlite_errors
from ritornello_state import StateMachine

_WITH_HISTORY = 100
_TABLE = "CREATE TABLE history (page BLOB NOT NULL)"
_READ_ONLY = "mode=ro&immutable=1"

_SCHEMAS = old_formats.SCHEMAS | {
    version + _WITH_HISTORY: {**tables, "history": _TABLE}
    for version, tables in old_formats.SCHEMAS.items()
    if version >= old_formats.WORKERS_VERSION
}


def add_history(file: Path, pages: Iterable[Copy]) -> None:
    """Add pages to a checkpoint that is not a backup yet. Raises `StorageError`."""
    path = os.fspath(file)
    with sqlite_errors(path, "write"), contextlib.closing(connect(path, "mode=rw")) as connection:
        cluster_id, version, *others, _ = identify(connection, path, None)
        version += _WITH_HISTORY
        connection.execute("PRAGMA journal_mode = OFF")  # an unfinished backup is deleted
        connection.execute("BEGIN")
        connection.execute(_TABLE)
        for page in pages:
            connection.execute("INSERT INTO history VALUES (?)", (packed(page),))

        seal = schema.seal_of((cluster_id, version, *others))
        connection.execute("UPDATE cluster SET format_version = ?, seal = ?", (version, seal))
        connection.execute(f"PRAGMA user_version = {version}")
        connection.execute("COMMIT")


def read_backup(file: Path) -> tuple[StateMachine, Summary, History | None]:
    """Load and check a backup. Its history is read and checked later. Raises `StorageError`."""
    path = os.fspath(file)
    machine, summary = receive(path, schemas=_SCHEMAS)
    with sqlite_errors(path, "read"), contextlib.closing(connect(path, _READ_ONLY)) as connection:
        has_history = has_table(connection, "history")
    history = History(whole_log(machine), _pages_in(file)) if has_history else None
    return machine, summary, history


def _pages_in(file: Path) -> Iterator[Copy]:
    """The history in a backup that has one. Raises `StorageError`."""
    path = os.fspath(file)
    with sqlite_errors(path, "read"), contextlib.closing(connect(path, _READ_ONLY)) as connection:
        for (data,) in connection.execute("SELECT CAST(page AS BLOB) FROM history ORDER BY rowid"):
            try:
                page = unpacked(data, Copy)
            except GarbledError as error:
                raise DamagedError(path, f"in its history, {error}") from error
            yield page
