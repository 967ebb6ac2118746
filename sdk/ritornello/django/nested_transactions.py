"""Drops a row of the outbox if a transaction of another database around its call rolls back.

Django does not say which of two transactions is the inner one, and has no hook for a rollback or
before a commit. So the row is written at once, and a wrapper of `commit` deletes it if need be.
All state is in Django's lists of `on_commit` callbacks, which a rollback clears.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, TypeVar

from ritornello.common.log import Log
from ritornello.outbox.rows import TABLE

T = TypeVar("T")
Connection = Any  # Django has no types

_log = Log("ritornello")


@dataclass(eq=False)
class _Block:
    """A callback that stands for an `atomic` block of another database."""

    connection: Connection
    is_committed: bool = False

    def __call__(self) -> None:
        """Do nothing: `_commit` has noted the commit."""


@dataclass(eq=False)
class _Row:
    """A callback that stands for a row of the outbox, and relays it."""

    uid: str
    blocks: list[_Block]
    relay: Callable[[], None]

    def __call__(self) -> None:
        self.relay()


def follow(
    outbox: Connection, uid: str, others: list[Connection], relay: Callable[[], None]
) -> None:
    """Call `relay` after the commit. Drop the row if a block of `others` rolls back before."""
    blocks = [_Block(connection) for connection in others]
    for block in blocks:
        block.connection.on_commit(block)
    outbox.on_commit(_Row(uid, blocks, relay))
    for connection in (outbox, *others):
        if not hasattr(connection, "ritornello_commit"):
            commit = partial(_commit, connection, connection.commit)
            connection.ritornello_commit = commit  # marks the connection as wrapped
            connection.commit = commit


def drop_rolled_back(outbox: Connection) -> None:
    """Delete the rows whose other transaction has rolled back, in the open transaction."""
    opened = _open_blocks(outbox)
    for row in _callbacks(outbox, _Row):
        if not all(block.is_committed or block in opened for block in row.blocks):
            with outbox.cursor() as cursor:
                cursor.execute(f"DELETE FROM {TABLE} WHERE uid = %s", [row.uid])  # noqa: S608


def _commit(connection: Connection, commit: Callable[[], None]) -> None:
    drop_rolled_back(connection)
    commit()
    # If a callback raises an error, Django skips the remaining callbacks.
    for block in _callbacks(connection, _Block):
        block.is_committed = True
    for block in _open_blocks(connection):
        _warn_once(connection.alias, block.connection.alias)


def _open_blocks(outbox: Connection) -> set[_Block]:
    """The blocks around the outbox's rows that have neither committed nor rolled back."""
    blocks = {block for row in _callbacks(outbox, _Row) for block in row.blocks}
    others = {block.connection for block in blocks}
    return blocks & {block for other in others for block in _callbacks(other, _Block)}


def _callbacks(connection: Connection, kind: type[T]) -> list[T]:
    return [entry[1] for entry in connection.run_on_commit if isinstance(entry[1], kind)]


@cache
def _warn_once(outbox: str, other: str) -> None:
    _log.warning(
        "start_on_commit follows the transaction of the database %r, and its run starts even if "
        "the outer one of %r rolls back. If that is intended, write Outbox(%r).start_on_commit",
        *(outbox, other, outbox),
        extra={"code": "outbox_other_database"},
    )
