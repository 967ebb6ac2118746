"""Damage to the disk of a stopped node."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path


def changed_record(disk: Path) -> None:
    with closing(sqlite3.connect(disk / "state.db")) as connection, connection:
        assert connection.execute("UPDATE sessions SET revision = revision + 1").rowcount


def changed_record_only(disk: Path) -> None:
    changed_record(disk)
    missing_journal(disk)


def missing_journal(disk: Path) -> None:
    shutil.rmtree(disk / "journal")
