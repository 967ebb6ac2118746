"""Decides when a relay works: after each commit, and in a worker once a second."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from weakref import WeakSet

from ritornello.app.base import AppBase
from ritornello.common import forks
from ritornello.common.clock import now_s
from ritornello.common.names import OUTBOX_THEME
from ritornello.errors import ClientClosed, Forbidden
from ritornello.functions.hooks import Hooks
from ritornello.outbox.databases import LOCKED, OVERTAKEN, has_code
from ritornello.outbox.relay import Relay, text_of
from ritornello.outbox.rows import TABLE, Row, Table
from ritornello.outbox.schemas import Schemas
from ritornello.transport.core import process

_POLL_S = 1.0
_SOON_S = 0.004  # the first pause if a commit is about to happen, or after an error
_IDLE_S = 5.0  # without a worker, the thread ends after this time without commits
_STRANGERS_S = 60.0  # how often a worker looks for rows of unknown functions
_STOP_S = 2.0
_END_MS = 2**62  # later than any row
_ROWS_MAX = 2**31 - 1  # the largest limit that all drivers take
# Only repeated failures are logged: the connection may be from before a database restart.
_QUIET_FAILURES = 1
_WAITS = ". A run that starts on commit may still wait in the outbox"


class RelayScheduler(Hooks):
    """Runs the relay of one table in a thread, so that no commit waits for the cluster."""

    def __init__(self, app: AppBase, table: Callable[[], Table], test_advice: str) -> None:
        """`table` makes the table for a new thread. `test_advice` says how a test commits."""
        self._app = app
        self._table = table
        self.schemas = Schemas(table)
        self._workers = 0
        self.forget_thread()
        _relay_schedulers.add(self)
        app._parts.outbox_hint = lambda: f"{_WAITS}. {test_advice}" if self.is_test else _WAITS

    def forget_thread(self) -> None:
        """Begin without a thread, as after a fork."""
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._is_woken = False
        self._is_early = False
        self._is_stopped = False

    @property
    def is_test(self) -> bool:
        """Whether the test kit runs the app. Then use `relay_now`, so that tests need not wait."""
        return self._app._parts.test_environment is not None

    def relay_now(self, table: Table) -> None:
        """Relay in the caller's thread. The commit is over, so errors are only logged."""
        relay = Relay(self._app, table)
        try:
            relay.drain()
        except Exception as error:  # noqa: BLE001 - each database driver has its own errors
            _complain(relay, error)

    def rows(self) -> list[Row]:
        """Read all rows, also refused ones and those of unknown functions."""
        table = self._table()
        all_rows: list[Row] = []

        def read() -> None:
            # `due` needs the names of all functions, and `stranger` finds one that is not listed
            # yet. The row that names the table has the function "". Listing it first hides that
            # row from `stranger`, and `[1:]` hides it from `due`.
            functions = [""]
            while (other := table.stranger(functions, _END_MS)) is not None:
                functions.append(other)
            all_rows.extend(table.due(functions[1:], _END_MS, _ROWS_MAX))

        table.serve(read)
        return all_rows

    def wake(self, *, is_early: bool = False) -> None:
        """Relay soon. With `is_early`, the commit has only begun, so look several times."""
        forks.notice()
        with self._changed:
            self._is_woken = True
            self._is_stopped = False
            self._is_early |= is_early
            if self._thread is None:
                forks.warn_in_master()
                thread = threading.Thread(
                    target=Context().run, args=(self._serve,), name="ritornello-outbox", daemon=True
                )
                with suppress(RuntimeError):  # the program ends; a worker will find the row
                    thread.start()
                    self._thread = thread
            self._changed.notify()

    @contextmanager
    def worker(self) -> Iterator[None]:
        if self.is_test:
            yield
            return

        with self._changed:
            self._workers += 1
        self.wake()
        try:
            yield
        finally:
            with self._changed:
                self._workers -= 1
            if not self._workers:
                self.stop()

    def stop(self) -> None:
        """End the thread. The next commit starts another one."""
        with self._changed:
            thread = self._thread
            self._is_stopped = True
            self._changed.notify()
        if thread is not None:
            forks.join(thread, _STOP_S)

    def _serve(self) -> None:
        with self._changed:
            self._is_woken = False
        try:
            table = self._table()
            table.serve(lambda: self._work(table))
        finally:
            with self._changed:
                self._thread = None
                if self._is_woken and not self._is_stopped:
                    self.wake()  # a commit came while the thread was ending

    def _work(self, table: Table) -> None:
        relay = Relay(self._app, table)
        pause_s = _POLL_S
        failures = 0
        last_busy_s = now_s()
        next_check_s = last_busy_s
        while True:
            with self._changed:
                if self._is_woken:
                    last_busy_s = now_s()
                if self._is_early:
                    pause_s = _SOON_S
                self._is_woken = False
                self._is_early = False
                if self._is_stopped or (not self._workers and now_s() - last_busy_s > _IDLE_S):
                    return

            try:
                relay.drain()
                if self._workers and now_s() >= next_check_s:
                    next_check_s = now_s() + _STRANGERS_S
                    relay.look_for_strangers()
                    relay.look_for_row_security()
                failures = 0
            except ClientClosed:
                return
            except Exception as error:  # noqa: BLE001 - each database driver has its own errors
                last_busy_s = now_s()
                failures = 0 if has_code(error, OVERTAKEN) else failures + 1
                if failures > _QUIET_FAILURES:
                    _complain(relay, error)
                else:
                    pause_s = _SOON_S

            with suppress(Exception):  # closing a broken connection may fail too
                table.rest(has_failed=bool(failures))

            # The pause starts short if a commit has only begun, or after a first error. Then it
            # doubles.
            with self._changed:
                self._changed.wait_for(lambda: self._is_woken or self._is_stopped, pause_s)
            pause_s = min(2 * pause_s, _POLL_S)


def _complain(relay: Relay, error: Exception) -> None:
    cure = ""
    if isinstance(error, Forbidden):
        cure = f". The token needs the scope operate, and the theme {OUTBOX_THEME}"
    elif has_code(error, LOCKED):
        cure = (
            ". Another connection holds a lock, and its machine may be gone. End it: see "
            "pg_stat_activity and pg_terminate_backend, or information_schema.innodb_trx and KILL"
        )
    elif TABLE in text_of(error):
        cure = (
            ". Has the migration for this table run? Does this user have the rights SELECT, "
            "INSERT, UPDATE and DELETE for it?"
        )
    text = f"cannot start the runs in {TABLE} for now: {text_of(error)}{cure}"
    relay.complain(repr(type(error)), text, code="outbox_failing")


def _after_fork() -> None:
    for relay_scheduler in _relay_schedulers:
        relay_scheduler.forget_thread()


def _at_exit() -> None:
    """Stop all threads: Python 3.13.0 crashes at exit if one is in a greenlet of SQLAlchemy."""
    for relay_scheduler in [*_relay_schedulers]:
        relay_scheduler.stop()


_relay_schedulers: WeakSet[RelayScheduler] = WeakSet()
process.after_end.append(_at_exit)
forks.resets.append(_after_fork)
