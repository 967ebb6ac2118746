"""Lets runs use the database connection of a test.

Other connections cannot see the rows in the transaction of a `TestCase` or of pytest-django's `db`.
And with SQLite in memory, they fail at once if a table is locked. So the threads of runs are guests
of the test's connection. They take turns, and their transactions are savepoints. To its code, a
guest is a connection of its own: an error does not break the test's transaction, and `on_commit`
works. If guests shared Django's object for the connection, their `atomic` blocks would mix.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache
from itertools import islice
from typing import Any

from django.db import OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from ritornello.django.internals import blocks_of_test, is_testing

_WAIT_S = 20.0
_POLL_S = 0.002
_SAVEPOINT = "SAVEPOINT ritornello"

Execute = Callable[..., Any]

_hosts: dict[str, Host] = {}  # by alias


def notice(connection: BaseDatabaseWrapper, **_: object) -> None:
    """Receives `connection_created`, to find the connections of tests."""
    if not is_testing() or isinstance(connection, Guest):
        return
    host = _hosts.get(connection.alias)
    is_new = host is None or host.connection is not connection
    if is_new and threading.current_thread() is threading.main_thread():
        _hosts[connection.alias] = Host(connection)


@contextmanager
def as_guest() -> Iterator[None]:
    """In this block, this thread uses the test's connections, if it needs to."""
    before = as_guest_for_good()
    try:
        yield
    finally:
        for alias, original in before.items():
            connections[alias].close()
            connections[alias] = original


def as_guest_for_good() -> dict[str, BaseDatabaseWrapper]:
    """Like `as_guest`, without an end. Returns the thread's own connections."""
    before = {}
    for alias, host in [*_hosts.items()]:
        if not host.is_needed:
            continue
        original = connections[alias]
        if not isinstance(original, Guest):
            before[alias] = original
            backend: type = type(original)
            connections[alias] = _guest_class(backend)(host)
    return before


class Host:
    """The connection of a test. A guest gets its turn between the test's own transactions."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        self.turn = threading.Lock()
        self._outermost: object = None  # the `atomic` block that has these savepoints
        self._savepoints: list[str] = []
        connection.execute_wrappers.insert(0, self._execute)

    @property
    def _blocks(self) -> list[Any]:
        return blocks_of_test(self.connection)

    @property
    def is_needed(self) -> bool:
        """Whether a run needs the test's connection, because a separate one would not work."""
        wrapper = self.connection
        is_in_memory = wrapper.vendor == "sqlite" and wrapper.is_in_memory_db()
        return wrapper.connection is not None and (is_in_memory or bool(self._blocks))

    @property
    def _is_busy(self) -> bool:
        """Whether the test has a transaction of its own, whose rollback would hit a guest too."""
        if blocks := self._blocks:
            # The runner's outermost block is a transaction, and each of its other blocks is a
            # savepoint. So any savepoint beyond `len(blocks) - 1` is the test's own.
            return blocks[0] is self._outermost and len(self._savepoints) >= len(blocks)
        return bool(getattr(self.connection.connection, "in_transaction", False))

    def wait_for_turn(self, *, is_guest: bool) -> None:
        """Acquire `turn`. Raises `OperationalError`."""
        for _ in range(round(_WAIT_S / _POLL_S)):  # tests may freeze the clocks
            if self.turn.acquire(timeout=_POLL_S):
                if not (is_guest and self._is_busy):
                    return
                self.turn.release()
                time.sleep(_POLL_S)
        raise OperationalError(
            f"the test and its runs share one connection, and one of them has been in a "
            f"transaction for {_WAIT_S:.0f} s. Do not wait for a run inside `transaction.atomic()`"
        )

    def _execute(self, execute: Execute, sql: object, *more: Any) -> Any:  # noqa: ANN401 - Django's
        self.wait_for_turn(is_guest=False)
        try:
            returned = _execute_fully(execute, sql, *more)
            if isinstance(sql, str) and "SAVEPOINT" in sql:
                self._follow(sql)
            return returned
        finally:
            self.turn.release()

    def _follow(self, sql: str) -> None:
        """Keep the list of savepoints. Django's own list changes outside of the test's turn."""
        outermost = next(iter(self.connection.atomic_blocks), None)
        if outermost is not self._outermost:
            self._outermost = outermost
            self._savepoints = []
        verb, _, name = sql.rpartition(" ")
        if verb == "SAVEPOINT":
            self._savepoints.append(name)
        elif name in self._savepoints:
            del self._savepoints[self._savepoints.index(name) :]


class Guest(BaseDatabaseWrapper):
    """A connection that sends its queries through that of a test."""

    pool = None
    close = BaseDatabaseWrapper.close  # SQLite's `close` skips a database in memory

    def __init__(self, host: Host) -> None:
        super().__init__(host.connection.settings_dict, host.connection.alias)
        self._host = host
        self.has_turn = False  # whether its savepoint is open
        self.execute_wrappers.append(self._execute)

    def get_new_connection(self, _: object) -> object:
        return self._host.connection.connection

    def is_usable(self) -> bool:
        return True

    def init_connection_state(self) -> None:
        pass

    def _set_autocommit(self, _: object) -> None:
        pass

    def _start_transaction_under_autocommit(self) -> None:
        pass

    def _execute(self, execute: Execute, *more: Any) -> Any:  # noqa: ANN401 - Django's
        if not self.has_turn:
            self._host.wait_for_turn(is_guest=True)
            try:
                self._send(_SAVEPOINT)
            except BaseException:
                self._host.turn.release()
                raise
            self.has_turn = True

        if not self.autocommit:
            return execute(*more)
        try:
            returned = _execute_fully(execute, *more)
            self._commit()
            return returned
        finally:
            self._rollback()  # does nothing if the commit has succeeded

    def _commit(self) -> None:
        if self.has_turn:
            self._send(f"RELEASE {_SAVEPOINT}")  # after an error, a rollback follows
            self.has_turn = False
            self._host.turn.release()

    def _rollback(self) -> None:
        if self.has_turn:
            try:
                self._send(f"ROLLBACK TO {_SAVEPOINT}")
                self._send(f"RELEASE {_SAVEPOINT}")
            finally:
                self.has_turn = False
                self._host.turn.release()

    _close = _rollback

    def _send(self, sql: str) -> None:
        with self.wrap_database_errors, closing(self.connection.cursor()) as cursor:
            cursor.execute(sql)


@cache
def _guest_class(backend: type) -> type[Guest]:
    return type("Guest", (Guest, backend), {})


def _execute_fully(
    execute: Execute,
    sql: object,
    params: object,
    many: object,
    context: Any,  # noqa: ANN401 - Django's
) -> Any:  # noqa: ANN401 - Django's
    """Execute a statement. SQLite refuses savepoints until the rows of a write are fetched."""
    wrapper = context["cursor"]
    if isinstance(wrapper.cursor, _Fetched):
        wrapper.cursor = wrapper.cursor.cursor
    returned = execute(sql, params, many, context)
    if context["connection"].vendor == "sqlite" and " RETURNING " in str(sql).upper():
        wrapper.cursor = _Fetched(wrapper.cursor)
    return returned


class _Fetched:
    """A cursor whose rows are fetched already."""

    def __init__(self, cursor: Any) -> None:  # noqa: ANN401 - any driver's cursor
        self.cursor = cursor
        self._rows: Iterator[object] = iter(cursor.fetchall())

    def __getattr__(self, name: str) -> object:
        return getattr(self.cursor, name)

    def __iter__(self) -> Iterator[object]:
        return self._rows

    def fetchone(self) -> object:
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[object]:
        return [*islice(self._rows, size)]

    def fetchall(self) -> list[object]:
        return [*self._rows]
