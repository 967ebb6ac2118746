"""Durable functions with SQLAlchemy. Install it with the `sqlalchemy` extra.

    outbox = ritornello.sqlalchemy.Outbox(app, engine, Base.metadata)

    with Session(engine) as session, session.begin():
        session.add(order)
        outbox.start_on_commit(session, ship, order.number)

The run starts if and only if the transaction commits, even if this process dies.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, ParamSpec
from weakref import WeakKeyDictionary, WeakSet, ref

import sqlalchemy as sql
from sqlalchemy import Connection, Engine, event
from sqlalchemy.dialects.mysql import LONGTEXT
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_session,
)
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from ritornello import logs
from ritornello.app.base import AppBase
from ritornello.common.unawaited import handler_must_await
from ritornello.functions.calling.starter import Startable
from ritornello.functions.execution.current import CurrentRun
from ritornello.functions.hooks import Hooks, NotDone
from ritornello.functions.log import log
from ritornello.outbox.databases import LIMIT_LOCKS
from ritornello.outbox.relay_scheduler import RelayScheduler
from ritornello.outbox.rows import NAME, TABLE, Row, check_place, row_of
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Park

__all__ = ["Outbox", "TransactionGuard"]

P = ParamSpec("P")

_TEST_ADVICE = (
    "If the test's outer transaction never commits, make its sessions with "
    'join_transaction_mode="create_savepoint"'
)


class Outbox:
    """A transactional outbox: starts an app's runs if and only if a transaction commits."""

    def __init__(self, app: AppBase, engine: Engine | AsyncEngine, metadata: sql.MetaData) -> None:
        """Adds the table `ritornello_outbox` to `metadata`, for Alembic and `create_all`.

        Workers must import the module with this call. They start the runs that other processes
        have left in the table.
        """
        self._app = app
        self._engine = engine.sync_engine if isinstance(engine, AsyncEngine) else engine
        self._table = _table_in(metadata)
        self._relay_scheduler = RelayScheduler(
            app, partial(_Table, self._table, self._engine), _TEST_ADVICE
        )
        # Whether each session or connection has written a row since its last transaction ended.
        self._has_rows: WeakKeyDictionary[Session | Connection, bool] = WeakKeyDictionary()
        app.add_hooks(self._relay_scheduler)

    def start_on_commit(
        self,
        session: Session | scoped_session[Any] | Connection,
        function: Startable[P],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Start a run, or a handler's job, when this session or connection commits.

        This writes a row, and does not wait for the cluster. For a key or other options, pass
        `ship.options(key="order-1")` as the function.
        """
        owner: object = session() if isinstance(session, scoped_session) else session
        if not isinstance(owner, Session | Connection):
            raise TypeError(
                f"start_on_commit needs a Session or Connection first, not {type(owner).__name__}. "
                "With asyncio, write `await outbox.astart_on_commit(session, ...)`"
            )
        check_place()
        self._add(owner, row_of(self._app, function, args, kwargs))

    @handler_must_await
    async def astart_on_commit(
        self,
        session: AsyncSession | async_scoped_session[Any] | AsyncConnection,
        function: Startable[P],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """The same as `start_on_commit`, for an asyncio session or connection."""
        owner: object = session() if isinstance(session, async_scoped_session) else session
        if not isinstance(owner, AsyncSession | AsyncConnection):
            raise TypeError(
                "astart_on_commit needs an AsyncSession or AsyncConnection first, not "
                f"{type(owner).__name__}. Without asyncio, call start_on_commit"
            )
        check_place()
        await owner.run_sync(self._add, row_of(self._app, function, args, kwargs))

    def close(self) -> None:
        """Close the outbox's own connection now, instead of after its idle timeout."""
        self._relay_scheduler.stop()

    def _add(self, session: Session | Connection, row: Row) -> None:
        insert = self._table.insert()
        bind = session.get_bind(clause=insert) if isinstance(session, Session) else session
        connection = session.connection({"bind": bind}) if isinstance(session, Session) else session

        used = _place_of(self._table, connection)
        polled = _place_of(self._table, self._engine)
        is_test = self._relay_scheduler.is_test  # a test may have a database of its own
        if used != polled and not is_test:
            raise ValueError(
                f"the transaction is in {used}, but workers look for runs in {polled}: make an "
                "Outbox for each database and schema"
            )
        if not is_test and not _schema_of(self._table, connection):
            database = self._engine.url.database
            self._relay_scheduler.schemas.check(
                connection.dialect.name, database, partial(_scalar, connection)
            )

        session.execute(insert, row._asdict())

        # A session that was given a connection may leave the commit to that connection. In
        # SQLAlchemy's recipe for tests, that commit never comes.
        is_recipe = is_test and getattr(session, "join_transaction_mode", "") == "create_savepoint"
        watched = session if is_recipe or isinstance(bind, Engine) else bind
        if watched not in self._has_rows:
            if isinstance(watched, Session):
                event.listen(watched, "after_transaction_end", self._on_transaction_end)
            else:
                event.listen(watched, "commit", self._on_commit)
        self._has_rows[watched] = True

    def _on_transaction_end(self, session: Session, transaction: SessionTransaction) -> None:
        """Start the runs of an ended transaction. After a rollback, the relay finds no rows."""
        if transaction.parent is not None or not self._has_rows[session]:
            return
        self._has_rows[session] = False
        if self._relay_scheduler.is_test:
            bind = session.get_bind(clause=self._table.insert())
            self._relay_scheduler.relay_now(_Table(self._table, bind))
        else:
            self._relay_scheduler.wake()

    def _on_commit(self, connection: Connection) -> None:
        """Called before the commit, because a connection has no event after it."""
        if not self._has_rows[connection]:
            return
        self._has_rows[connection] = False
        if self._relay_scheduler.is_test:
            connection.exec_driver_sql("COMMIT")  # a run must see the transaction's changes
            self._relay_scheduler.relay_now(_Table(self._table, connection))
        else:
            self._relay_scheduler.wake(is_early=True)


def _scalar(connection: Connection, query: str) -> str | None:
    return connection.exec_driver_sql(query).scalar()


def _limit_locks(connection: Connection) -> None:
    # With autocommit, no lock outlasts its statement, and PostgreSQL would warn of each SET LOCAL.
    if not getattr(connection.connection.dbapi_connection, "autocommit", False):
        for statement in LIMIT_LOCKS.split("; "):
            connection.exec_driver_sql(statement)


def _schema_of(table: sql.Table, bind: Engine | Connection) -> str | None:
    """The table's schema in queries, after `schema_translate_map` is applied."""
    translated = bind.get_execution_options().get("schema_translate_map") or {}
    return translated.get(table.schema, table.schema)


def _place_of(table: sql.Table, bind: Engine | Connection) -> str:
    """Where the table is, whatever the driver and the user are."""
    url = bind.engine.url
    schema = _schema_of(table, bind)
    place = sql.URL.create(bind.dialect.name, None, None, url.host, url.port, url.database)
    return f"{place} (schema {schema})" if schema else str(place)


def _table_in(metadata: sql.MetaData) -> sql.Table:
    return sql.Table(
        TABLE,
        metadata,
        sql.Column("id", sql.BigInteger().with_variant(sql.Integer, "sqlite"), primary_key=True),
        sql.Column("uid", sql.String(32), nullable=False, unique=True),
        sql.Column("function", sql.String(100), nullable=False),
        sql.Column("lane", sql.String(32), nullable=False),
        sql.Column("created_ms", sql.BigInteger, nullable=False),
        sql.Column("start", sql.Text().with_variant(LONGTEXT, "mysql", "mariadb"), nullable=False),
        sql.Column("error", sql.Text),
        sql.Column("retry_ms", sql.BigInteger, index=True),
        keep_existing=True,
    )


class _Table:
    """The outbox, through an engine, or through the connection of a test."""

    def __init__(self, table: sql.Table, bind: Engine | Connection) -> None:
        self._table = table
        self._bind = bind
        self._is_mysql = bind.dialect.name in {"mysql", "mariadb"}
        self.place = _place_of(table, bind)
        self.vendor = bind.dialect.name

    def serve(self, work: Callable[[], None]) -> None:
        # Use a new pool: the program's connections belong to its event loop, or to its parent
        # process.
        shared = self._bind.engine
        options = shared.get_execution_options()
        engine = Engine(
            shared.pool.recreate(), shared.dialect, shared.url, execution_options=options
        )
        self._bind = engine

        def serve(_: object = None) -> None:
            try:
                work()
            finally:
                engine.dispose()

        if engine.dialect.is_async:
            asyncio.run(AsyncSession().run_sync(serve))
        else:
            serve()

    def rest(self, *, has_failed: bool) -> None:
        """The pool replaces broken connections."""

    def scalar(self, query: str) -> str | None:
        with self._transaction() as connection:
            return _scalar(connection, query)

    def due(self, functions: Sequence[str], now_ms: int, count: int) -> list[Row]:
        columns = self._table.c
        others = self._table.alias().c
        blocked_lanes = sql.select(others.lane).where(others.retry_ms > now_ms)
        query = sql.select(*(columns[name] for name in Row._fields))
        query = query.where(columns.function.in_(functions), columns.lane.not_in(blocked_lanes))
        return [Row(*values) for values in self._execute(query.order_by(columns.id).limit(count))]

    def stranger(self, functions: Sequence[str], before_ms: int) -> str | None:
        columns = self._table.c
        query = sql.select(columns.function).where(columns.created_ms < before_ms)
        rows = self._execute(query.where(columns.function.not_in(functions)).limit(1))
        return rows[0][0] if rows else None

    def name(self, proposal: Row) -> str:
        query = sql.select(self._table.c.start).where(self._table.c.uid == NAME)
        if not (rows := self._execute(query)):
            with suppress(IntegrityError):  # another relay was faster
                self._execute(self._table.insert().values(proposal._asdict()))
            rows = self._execute(query)
        return str(rows[0][0])

    def delete(self, uids: Sequence[str]) -> None:
        self._change(self._table.delete(), uids)

    def update(self, uids: Sequence[str], old_error: str | None, **columns: object) -> int:
        update = self._table.update().where(self._table.c.error == old_error)
        return self._change(update.values(columns), uids)

    def _change(self, statement: sql.Delete | sql.Update, uids: Sequence[str]) -> int:
        # In MySQL, `IN` with several values may wait for uncommitted rows.
        batches = [[uid] for uid in uids] if self._is_mysql else [uids]
        statement = statement.where(self._table.c.uid.in_(sql.bindparam("uids")))
        with self._transaction(locks_rows=True) as connection:
            return sum(connection.execute(statement, {"uids": batch}).rowcount for batch in batches)

    def _execute(self, statement: sql.Executable) -> Sequence[Any]:
        # Reads must reach the primary database. So add a DELETE of no rows, which a standby
        # refuses.
        if isinstance(statement, sql.Select) and self._bind.dialect.name == "postgresql":
            empty_delete = self._table.delete().where(sql.false()).returning(self._table.c.id)
            statement = statement.add_cte(empty_delete.cte("on_the_primary"))

        with self._transaction(locks_rows=not statement.is_select) as connection:
            if self._is_mysql and statement.is_select and connection is not self._bind:
                # The program's isolation level may read uncommitted rows, or wait for them.
                connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            cursor = connection.execute(statement)
            return cursor.all() if statement.is_select else ()

    @contextmanager
    def _transaction(self, *, locks_rows: bool = False) -> Iterator[Connection]:
        bind = self._bind
        if isinstance(bind, Engine):
            with bind.begin() as connection:
                if locks_rows and self.vendor == "postgresql":
                    _limit_locks(connection)
                yield connection
        elif bind.in_transaction():
            yield bind
        else:
            with bind.begin():
                yield bind


# The sessions and connections that have begun a transaction: in the run, and in the current step
# or call of a handler.
_Owners = list[ref[Session | Connection]]
_in_run: ContextVar[_Owners] = ContextVar("ritornello.sqlalchemy.run")
_in_step: ContextVar[_Owners] = ContextVar("ritornello.sqlalchemy.step")
# Keeps a step's open transactions from the garbage collector, which would hide a lost write. The
# reference is weak, because a copy of the context may outlive the step.
_kept: ContextVar[ref[set[Session | Connection]]] = ContextVar("ritornello.sqlalchemy.kept")
# `async_session` forgets a session as soon as its AsyncSession is dropped.
_async_sessions: WeakSet[Session] = WeakSet()
_LEFT_OPEN = (
    "{} has left a transaction of SQLAlchemy open, so it does not count as done. Use "
    "`with session.begin():` inside it"
)


class TransactionGuard(Hooks):
    """Keeps each transaction within one step, or one call of a handler.

        app = ritornello.App(hooks=[ritornello.sqlalchemy.TransactionGuard()])

    A run is parked if it begins a step in a transaction, because a rollback would undo steps that
    are never repeated. A step or handler that returns with an open transaction does not count as
    done, and its job is parked. After an error too, such a transaction is rolled back, unless it
    uses asyncio.
    """

    def __init__(self) -> None:
        """Watches all engines and sessions of this process."""
        for target, name in ((Engine, "begin"), (Session, "after_transaction_create")):
            if not event.contains(target, name, _on_begin):
                event.listen(target, name, _on_begin)

    @contextmanager
    def attempt(self, run: CurrentRun) -> Iterator[None]:  # noqa: ARG002
        """Tracks the transactions that the function begins."""
        _in_run.set([])  # each attempt has its own context
        yield

    @contextmanager
    def step(self, run: CurrentRun, name: str) -> Iterator[None]:  # noqa: ARG002
        """Parks the run if a transaction is open before or after the step."""
        outer = _in_run.get()
        if _open_among(outer):
            raise Park(
                f"a transaction of SQLAlchemy is open before the step {name}, so a rollback could "
                "undo steps that count as done: begin and commit each transaction in one step"
            )

        with _rolling_back(outer) as left_open:
            yield
        if left_open:
            raise NotDone(_LEFT_OPEN.format(f"the step {name}"))

    def handling(self, session: HeldSession) -> AbstractContextManager[object]:
        """Parks the session if the handler leaves a transaction open."""
        return self.handling_batch((session,))

    @contextmanager
    def handling_batch(self, sessions: Sequence[HeldSession]) -> Iterator[None]:
        """Like `handling`, for a batch."""
        with _rolling_back([]) as left_open:
            yield
        if left_open:
            reason = _LEFT_OPEN.format("the handler")
            label = sessions[0]._log_label if len(sessions) == 1 else logs._label()
            log.error("%s: %s", label, reason, extra={"code": "transaction_left_open"})
            raise NotDone(reason)


@contextmanager
def _rolling_back(outer: _Owners) -> Iterator[list[Session | Connection]]:
    """Roll back what a block leaves open. Adds the owners to `outer`, and to the yielded list."""
    owners: _Owners = []
    left_open: list[Session | Connection] = []
    kept: set[Session | Connection] = set()
    try:
        with _in_step.set(owners), _kept.set(ref(kept)):
            yield left_open
    finally:
        left_open += _open_among(owners)
        kept.clear()
        outer.extend(map(ref, left_open))
        for owner in left_open:
            try:
                _roll_back(owner)
            except Exception:  # noqa: BLE001 - it must not replace the block's outcome
                log.exception("TransactionGuard cannot roll back", extra={"code": "hook_failed"})


def _on_begin(owner: Session | Connection, *_: object) -> None:
    owners = _in_step.get(_in_run.get(None))
    if owners is None:
        return
    owners.append(ref(owner))
    if isinstance(owner, Session) and async_session(owner):
        _async_sessions.add(owner)

    reference = _kept.get(None)
    kept = None if reference is None else reference()
    if kept is not None:
        kept -= {earlier for earlier in kept.copy() if not earlier.in_transaction()}
        kept.add(owner)


def _open_among(owners: _Owners) -> list[Session | Connection]:
    alive = (reference() for reference in owners)
    return [owner for owner in alive if owner is not None and owner.in_transaction()]


def _roll_back(owner: Session | Connection) -> None:
    """Roll back uncommitted writes, so that the next try or job does not commit them.

    With asyncio, the function or handler must roll back by itself. If it has dropped the session,
    it no longer can, so the session's own connections are closed, which needs no `await`.
    """
    if isinstance(owner, Connection):
        if not owner.dialect.is_async:
            owner.rollback()
    elif owner not in _async_sessions:
        owner.rollback()
    elif not async_session(owner) and not isinstance(owner.bind, Connection):
        owner.invalidate()
