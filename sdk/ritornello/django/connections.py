"""Database connections in workers. Each attempt and each try of a step is like a request."""

import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from traceback import walk_tb
from typing import Any, ParamSpec, TypeVar

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.db import (
    DEFAULT_DB_ALIAS,
    Error,
    InterfaceError,
    OperationalError,
    close_old_connections,
    connections,
    reset_queries,
)
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import DatabaseErrorWrapper

from ritornello import logs
from ritornello.django import shared_connection
from ritornello.django.internals import is_testing, shared_pools
from ritornello.functions.execution.current import CurrentRun
from ritornello.functions.hooks import Hooks, NotDone
from ritornello.functions.log import log
from ritornello.sessions.bridge import running_loop
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Park
from ritornello.workers.hung_threads import hung_threads

P = ParamSpec("P")
R = TypeVar("R")

_ACROSS = (
    "the step {step} was not done, because a transaction of the database {alias!r} is open. A "
    "rollback would undo steps that are never done again. Move `transaction.atomic()` into a step, "
    "with all the writes that belong together"
)
_LEFT_OPEN = (
    "the step {step} has left a transaction of the database {alias!r} open, so its writes were "
    "rolled back. Use `with transaction.atomic():` inside the step"
)
_LEFT_OPEN_BY_HANDLER = (
    "the handler has left a transaction of the database {alias!r} open, so its writes were rolled "
    "back. Use `with transaction.atomic():`"
)

# The thread for the async ORM calls that a function makes between its steps.
_between_steps: ContextVar[_OrmThread | None] = ContextVar("ritornello_orm", default=None)
_of_thread = threading.local()


class Connections(Hooks):
    """Closes old and broken connections, and refuses a transaction that is open across steps."""

    def __init__(self) -> None:
        self._inherited: list[object] = []  # pools of the parent process
        if sys.platform != "win32":
            os.register_at_fork(
                after_in_child=lambda: self._inherited.extend(shared_pools().values())
            )

    @contextmanager
    def worker(self) -> Iterator[None]:
        # An inherited pool has no threads, and shares its sockets. To close it would end the
        # parent's connections, so it is only set aside.
        pools = shared_pools()
        for alias in [alias for alias, pool in pools.items() if pool in self._inherited]:
            del pools[alias]
        yield

    @contextmanager
    def attempt(self, run: CurrentRun) -> Iterator[None]:  # noqa: ARG002
        with _request() as thread:
            _between_steps.set(thread)
            yield

    def handling(self, session: HeldSession) -> AbstractContextManager[object]:
        return self.handling_batch((session,))

    @contextmanager
    def handling_batch(self, sessions: Sequence[HeldSession]) -> Iterator[None]:
        with _request() as thread:
            yield
            alias = _in_transaction() if thread is None else thread.in_transaction
            if alias:
                reason = _LEFT_OPEN_BY_HANDLER.format(alias=alias)
                label = sessions[0]._log_label if len(sessions) == 1 else logs._label()
                log.error("%s: %s", label, reason, extra={"code": "transaction_left_open"})
                raise NotDone(reason)

    @contextmanager
    def step(self, run: CurrentRun, name: str) -> Iterator[None]:  # noqa: ARG002
        outer = _between_steps.get()
        alias = _in_transaction(is_manual_enough=True) or (outer and outer.in_transaction)
        if alias:
            raise Park(_ACROSS.format(step=name, alias=alias))
        with _sparing_open_connections(), _request() as thread:
            yield
            alias = _in_transaction() if thread is None else thread.in_transaction
            if alias:
                raise NotDone(_LEFT_OPEN.format(step=name, alias=alias))


def has_default_database() -> bool:
    return not connections.settings[DEFAULT_DB_ALIAS]["ENGINE"].endswith(".dummy")


def ask_default_database() -> None:
    """Raise an error unless the default database answers. This closes the thread's connection."""
    if is_testing():  # the test runner may forbid queries
        return
    connection = connections[DEFAULT_DB_ALIAS]
    try:
        connection.ensure_connection()
        # A proxy may accept connections without a database. Not each backend can check that.
        with suppress(NotImplementedError):
            if not connection.is_usable():
                raise ConnectionError("it accepts connections, but answers no query")
    finally:
        _close(connection)


def is_outage(error: BaseException) -> bool:
    """Whether an error means that the default database does not respond."""
    if not isinstance(error, OperationalError | InterfaceError):
        return False
    # The error does not name its database, but the object that has raised it does.
    return any(
        frame.f_locals["self"].wrapper.alias == DEFAULT_DB_ALIAS
        for frame, _ in walk_tb(error.__traceback__)
        if frame.f_code is DatabaseErrorWrapper.__exit__.__code__
    )


@contextmanager
def _request() -> Iterator[_OrmThread | None]:
    """Treat connections as in a request. In an event loop, gives the thread for ORM calls."""
    if running_loop() is None:
        with shared_connection.as_guest():
            _begin()
            try:
                yield None
            finally:
                _end()
        return

    # Use a new thread, as ASGI does. Otherwise, all runs would share one thread and its connection.
    context = ThreadSensitiveContext()
    thread = _OrmThread()
    SyncToAsync.context_to_thread_executor[context] = thread
    token = SyncToAsync.thread_sensitive_context.set(context)
    try:
        yield thread
    finally:
        del SyncToAsync.context_to_thread_executor[context]
        thread.end()
        SyncToAsync.thread_sensitive_context.reset(token)


@contextmanager
def _sparing_open_connections() -> Iterator[None]:
    """Keep the function's open connections, however old: it may still have a cursor on them."""
    saved = [
        (wrapper, wrapper.connection, wrapper.close_at)
        for wrapper in connections.all(initialized_only=True)
    ]
    for wrapper, _, _ in saved:
        wrapper.close_at = None
    try:
        yield
    finally:
        for wrapper, raw, close_at in saved:
            if wrapper.connection is raw:
                wrapper.close_at = close_at


def _begin() -> None:
    reset_queries()
    close_old_connections()
    for connection in connections.all(initialized_only=True):
        # A connection that died while idle must not fail a run.
        connection.health_check_enabled = True


def _end() -> None:
    """Close what must not stay open. The other connections are closed when the thread ends."""
    for connection in connections.all(initialized_only=True):
        if _is_in_transaction(connection):
            _close(connection)
            del connections[connection.alias]  # it would remember its `atomic` blocks
    close_old_connections()
    if not hasattr(_of_thread, "kept"):
        _of_thread.kept = _Kept()
    _of_thread.kept.connections[:] = connections.all(initialized_only=True)


def _close(connection: BaseDatabaseWrapper) -> None:
    connection.inc_thread_sharing()  # its thread may have ended
    try:
        with suppress(Error):
            BaseDatabaseWrapper.close(connection)  # SQLite's `close` skips a database in memory
    finally:
        connection.dec_thread_sharing()


class _Kept:
    """The connections of a thread. They are closed when this object is freed with the thread."""

    def __init__(self) -> None:
        self.connections: list[BaseDatabaseWrapper] = []
        weakref.finalize(self, _close_all, self.connections, os.getpid()).atexit = False


def _close_all(opened: list[BaseDatabaseWrapper], pid: int) -> None:
    if os.getpid() == pid:  # a fork frees the other threads' objects too
        for connection in opened:
            _close(connection)


def _close_own() -> None:
    _close_all(connections.all(initialized_only=True), os.getpid())


class _OrmThread(ThreadPoolExecutor):
    """The thread for `sync_to_async` in one attempt or step. It starts with the first call."""

    def __init__(self) -> None:
        super().__init__(1, "ritornello-orm", shared_connection.as_guest_for_good)
        # The alias of a database in which the last call has left a transaction open.
        self.in_transaction: str | None = None
        self._calls: list[Future[Any]] = []  # the last call, and earlier ones in progress

    def submit(self, call: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        def call_and_check() -> R:
            try:
                return call(*args, **kwargs)
            finally:
                self.in_transaction = _in_transaction()

        future = super().submit(call_and_check)
        self._calls = [*(earlier for earlier in self._calls if not earlier.done()), future]
        return future

    def end(self) -> None:
        """Close the thread's connections after its last call, without waiting for that."""
        if self._calls:
            closing = super().submit(_close_own)
            hung = hung_threads.get(None)
            if hung is not None and not all(call.done() for call in self._calls):
                hung.add(closing)
                closing.add_done_callback(hung.discard)
            self._calls = []
        self.shutdown(wait=False)


def _in_transaction(*, is_manual_enough: bool = False) -> str | None:
    """The alias of a database with an open transaction in this thread.

    With `is_manual_enough`, `set_autocommit(False)` counts even before the first query.
    """
    for connection in connections.all(initialized_only=True):
        if _is_in_transaction(connection) or (is_manual_enough and _is_manual(connection)):
            return str(connection.alias)
    return None


def _is_manual(connection: BaseDatabaseWrapper) -> bool:
    is_open = connection.connection is not None
    return bool(is_open and connection.settings_dict["AUTOCOMMIT"] and not connection.autocommit)


def _is_in_transaction(connection: BaseDatabaseWrapper) -> bool:
    if connection.in_atomic_block:
        return True
    raw = connection.connection
    # Without AUTOCOMMIT, each read begins a transaction, so an open one does not count.
    if raw is None or not connection.settings_dict["AUTOCOMMIT"]:
        return False

    if isinstance(connection, shared_connection.Guest):
        return connection.has_turn
    if connection.vendor == "sqlite":
        return bool(raw.in_transaction)
    if connection.vendor == "postgresql":
        # The status is 2 in a transaction, and 3 in a failed transaction.
        # A connection that broke by itself has the status 4, "unknown".
        status = raw.info.transaction_status
        return status in {2, 3} or (status == 4 and not connection.autocommit)  # noqa: PLR2004
    return not connection.autocommit
