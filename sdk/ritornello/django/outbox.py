"""The outbox in a Django project: runs that start if and only if a transaction commits."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache, partial
from typing import Any, ParamSpec

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, IntegrityError, connections, transaction

from ritornello.common.log import Log
from ritornello.django.async_to_sync import aliases_in_atomic
from ritornello.django.conf import project_app, setting
from ritornello.django.connections import has_default_database
from ritornello.django.internals import count_program_blocks, hide_shared_pools, is_testing
from ritornello.django.nested_transactions import drop_rolled_back, follow
from ritornello.functions.calling.starter import Startable
from ritornello.outbox.databases import LIMIT_LOCKS
from ritornello.outbox.marks import refusal_in
from ritornello.outbox.relay_scheduler import RelayScheduler
from ritornello.outbox.rows import NAME, TABLE, Row, ascii_json, check_place, row_of, start_in

P = ParamSpec("P")

_log = Log("ritornello")

_ON_THE_PRIMARY = f"WITH on_the_primary AS (DELETE FROM {TABLE} WHERE false RETURNING id)"  # noqa: S608
_NOT_BALANCED = "/*NO LOAD BALANCE*/"  # only for Pgpool-II, but it needs no right to write
_TEST_ADVICE = (
    "With `db` or `TestCase`, a test never commits: put the start into a block of "
    "`django_capture_on_commit_callbacks(execute=True)` or `captureOnCommitCallbacks(execute=True)`"
)


def start_on_commit(function: Startable[P], /, *args: P.args, **kwargs: P.kwargs) -> None:
    """Start a run or a job if and only if the open transaction commits, even if this process dies.

        with transaction.atomic():
            order = Order.objects.create(...)
            start_on_commit(ship.options(key=f"order-{order.pk}"), order.pk)

    This writes a row, and does not wait for the cluster. Without a transaction, the row is
    committed immediately. If several databases have an open transaction, use `Outbox`. For a job,
    pass its handler and its payload.
    """
    alias = _alias_in_use()
    check_place()
    uid = _write(alias, function, args, kwargs)
    others = [other for other in connections.all(initialized_only=True) if other.alias != alias]
    blocks = [other for other in others if _has_own_block(other)]
    if blocks and connections[alias].in_atomic_block:
        follow(connections[alias], uid, blocks, Outbox(alias)._relay)
    else:
        _relay_on_commit(alias)


def refuse_in_atomic(work: str, instead: str) -> None:
    """Raise RuntimeError if the program is in an `atomic` block. Ignores a test's transaction."""
    if opened := aliases_in_atomic():
        raise RuntimeError(
            f"the database {opened[0]!r} has an open transaction, so {work} could take effect "
            f"before the commit, or despite a rollback. Use {instead}"
        )


class Outbox:
    """The transactional outbox in one of the databases of `RITORNELLO["OUTBOXES"]`."""

    def __init__(self, using: str = DEFAULT_DB_ALIAS) -> None:
        self._alias = using

    def start_on_commit(self, function: Startable[P], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Start a run if and only if the transaction of this database commits."""
        check_place()
        self._add(function, *args, **kwargs)

    def _add(self, function: Startable[P], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Like `start_on_commit`, but also between steps."""
        _write(self._alias, function, args, kwargs)
        _relay_on_commit(self._alias)

    def _relay(self) -> None:
        """Start the runs of committed rows soon, or in a test at once."""
        relay_scheduler = relay_scheduler_of(self._alias)
        if relay_scheduler.is_test:
            drop_rolled_back(connections[self._alias])  # a `TestCase` never commits
            relay_scheduler.relay_now(_Table(self._alias))
        elif not is_testing():  # a thread would outlive the test, and keep its database in use
            relay_scheduler.wake()


def _write(
    alias: str, function: Startable[...], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> str:
    """Add a row to the outbox of a database, and return its `uid`."""
    if alias not in aliases():
        raise ImproperlyConfigured(
            f"the database {alias!r} has no outbox, so no run can depend on its transaction: "
            f'add {alias!r} to the list RITORNELLO["OUTBOXES"], and migrate that database'
        )
    row = row_of(project_app(), function, args, kwargs)
    relay_scheduler = relay_scheduler_of(alias)
    connection = connections[alias]
    if not relay_scheduler.is_test and not is_testing():  # tests relay through their own connection
        database = connection.settings_dict["NAME"]
        relay_scheduler.schemas.check(connection.vendor, database, _Table(alias).scalar)
    _rows(alias).create(**row._asdict())
    return row.uid


def _relay_on_commit(alias: str) -> None:
    connection = connections[alias]
    # Django has no callback for a manual commit. A worker finds such rows within a second.
    if connection.in_atomic_block or connection.get_autocommit():
        connection.on_commit(Outbox(alias)._relay)


def aliases() -> Sequence[str]:
    """The databases with an outbox. Raises `ImproperlyConfigured`."""
    outboxes = setting().get("OUTBOXES", [DEFAULT_DB_ALIAS] if has_default_database() else [])
    databases = [*connections]
    if not isinstance(outboxes, list | tuple) or any(alias not in databases for alias in outboxes):
        raise ImproperlyConfigured(
            f'RITORNELLO["OUTBOXES"] is {outboxes!r}; it must be a list of names from DATABASES, '
            f"such as {databases!r}"
        )
    return outboxes


@cache
def relay_scheduler_of(alias: str) -> RelayScheduler:
    """The hook that relays the rows of a database."""
    return RelayScheduler(project_app(), partial(_Table, alias), _TEST_ADVICE)


def waiting(function: str, key: str) -> tuple[bytes, str | None] | None:
    """Find a run that is still in an outbox. Returns its first chunk, and why it was refused."""
    part = ascii_json(key)
    for alias in aliases():
        rows = _rows(alias).filter(function=function, start__contains=part)
        # Connect first. Connecting may add a wrapper, which Django would remove instead of ours.
        connections[alias].ensure_connection()
        with connections[alias].execute_wrapper(partial(_prefix_reads, _NOT_BALANCED)):
            for text, error in rows.values_list("start", "error"):
                if (start := start_in(text)).key == key:
                    return bytes(start.call), refusal_in(error)
    return None


def _alias_in_use() -> str:
    """The database whose transaction the caller means."""
    outboxes = aliases()
    opened = [
        connection for connection in connections.all(initialized_only=True) if is_open(connection)
    ]
    meant = [connection for connection in opened if connection.alias in outboxes]
    if meant and all(map(_is_of_request, meant)):  # the caller may mean its own block elsewhere
        meant += [
            connection
            for connection in opened
            if connection.alias not in outboxes and not _is_of_request(connection)
        ]

    candidates = [connection.alias for connection in meant or opened]
    if len(candidates) > 1:
        raise RuntimeError(
            f"the databases {' and '.join(candidates)} have open transactions: choose one, as in "
            f"Outbox({candidates[0]!r}).start_on_commit(...)"
        )
    return next(iter([*candidates, *outboxes]), DEFAULT_DB_ALIAS)


def alias_for_task(task: str) -> str | None:
    """The first outbox with an open transaction.

    Several open transactions are no error, because the caller of `enqueue` cannot name a database.
    """
    opened = {
        connection.alias: connection
        for connection in connections.all(initialized_only=True)
        if is_open(connection)
    }
    outbox = next((alias for alias in aliases() if alias in opened), None)
    for alias, connection in opened.items():
        if outbox is not None and alias != outbox and not _is_of_request(connection):
            _warn_once(task, outbox, alias)
    return outbox


@cache
def _warn_once(task: str, outbox: str, other: str) -> None:
    _log.warning(
        "the task %s follows the transaction of the database %r, and runs even if that of %r rolls "
        "back. To wait for that one, enqueue it in transaction.on_commit(..., using=%r)",
        *(task, outbox, other, other),
        extra={"code": "outbox_other_database"},
    )


def _has_own_block(connection: Any) -> bool:  # noqa: ANN401 - Django has no types
    """Whether the program itself has opened an `atomic` block."""
    return connection.in_atomic_block and is_open(connection) and not _is_of_request(connection)


def _is_of_request(connection: Any) -> bool:  # noqa: ANN401 - Django has no types
    """Whether the only open block is that of `ATOMIC_REQUESTS`."""
    return connection.settings_dict["ATOMIC_REQUESTS"] and count_program_blocks(connection) == 1


def is_open(connection: Any) -> bool:  # noqa: ANN401 - Django has no types
    """Whether the program has a transaction. A test has one in each database."""
    if connection.in_atomic_block:
        return count_program_blocks(connection) > 0
    return connection.connection is not None and not connection.autocommit


def _rows(alias: str) -> Any:  # noqa: ANN401 - Django has no types
    return apps.get_model("ritornello", "OutboxRow").objects.using(alias)


def _prefix_reads(prefix: str, execute: Callable[..., object], query: str, *more: Any) -> object:  # noqa: ANN401 - Django's
    if more[-1]["connection"].vendor == "postgresql" and TABLE in str(query):
        query = f"{prefix} {query}" if query.startswith("SELECT") else query
    return execute(query, *more)


@contextmanager
def _own_pool(connection: Any) -> Iterator[None]:  # noqa: ANN401 - Django has no types
    """Give the connection a pool of its own.

    The program may have closed its pool so that forks do not share it. That pool must stay closed.
    """
    options = connection.settings_dict["OPTIONS"]
    if connection.vendor != "postgresql" or not options.get("pool"):
        yield
        return
    # Keep the pool's configured options, because they may say how to log in.
    configured = {} if options["pool"] is True else options["pool"]
    pool = configured | {"min_size": 1, "max_size": 1, "num_workers": 1}
    connection.settings_dict["OPTIONS"] = options | {"pool": pool}
    hide_shared_pools(connection)
    try:
        yield
    finally:
        connection.close_pool()


class _Table:
    """The outbox, through the connection of the calling thread."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self.place = str([connections.settings[alias][key] for key in ("HOST", "PORT", "NAME")])
        self.vendor = connections[alias].vendor

    def serve(self, work: Callable[[], None]) -> None:
        connection = connections[self._alias]
        connection.settings_dict = {**connection.settings_dict, "AUTOCOMMIT": True}
        options = connection.settings_dict["OPTIONS"]
        if str(options.get("isolation_level")).lower() == "read uncommitted":  # MySQL obeys it
            connection.settings_dict["OPTIONS"] = options | {"isolation_level": "read committed"}
        on_the_primary = partial(_prefix_reads, _ON_THE_PRIMARY)
        with _own_pool(connection), closing(connection), connection.execute_wrapper(on_the_primary):
            work()

    def rest(self, *, has_failed: bool) -> None:
        connection = connections[self._alias]
        if has_failed or getattr(connection, "pool", None):
            connection.close()

    def scalar(self, query: str) -> str | None:
        with connections[self._alias].cursor() as cursor:
            cursor.execute(query)
            return next(iter(cursor.fetchone() or ()), None)

    def due(self, functions: Sequence[str], now_ms: int, count: int) -> list[Row]:
        held = _rows(self._alias).filter(retry_ms__gt=now_ms).values("lane")
        rows = _rows(self._alias).filter(function__in=functions).exclude(lane__in=held)
        return [Row(*values) for values in rows.order_by("id").values_list(*Row._fields)[:count]]

    def stranger(self, functions: Sequence[str], before_ms: int) -> str | None:
        rows = _rows(self._alias).filter(created_ms__lt=before_ms).exclude(function__in=functions)
        function: str | None = rows.values_list("function", flat=True).first()
        return function

    def name(self, proposal: Row) -> str:
        rows = _rows(self._alias)
        if (row := rows.filter(uid=NAME).first()) is None:
            with suppress(IntegrityError), self._transaction():  # another relay may be faster
                rows.create(**proposal._asdict())
            row = rows.get(uid=NAME)
        return str(row.start)

    def delete(self, uids: Sequence[str]) -> None:
        with self._transaction():
            for batch in self._batches(uids):
                _rows(self._alias).filter(uid__in=batch).delete()

    def update(self, uids: Sequence[str], old_error: str | None, **columns: object) -> int:
        rows = _rows(self._alias).filter(error=old_error)
        batches = self._batches(uids)
        with self._transaction():
            return sum(rows.filter(uid__in=batch).update(**columns) for batch in batches)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        is_own = connections[self._alias].get_autocommit()  # false inside a test's transaction
        with transaction.atomic(self._alias):
            if is_own and self.vendor == "postgresql":
                with connections[self._alias].cursor() as cursor:
                    for statement in LIMIT_LOCKS.split("; "):
                        cursor.execute(statement)
            yield

    def _batches(self, uids: Sequence[str]) -> list[Sequence[str]]:
        # In MySQL, `IN` may wait for uncommitted rows, so rows are changed one by one.
        return [[uid] for uid in uids] if self.vendor == "mysql" else [uids]
