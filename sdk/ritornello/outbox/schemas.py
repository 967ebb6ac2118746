"""Warns if `search_path` or `USE` puts a row into a table which no relay reads."""

import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context

from ritornello.common.log import Log
from ritornello.outbox.rows import TABLE, Table

_ASK_S = 2.0  # a proxy may have no second connection until the caller's transaction ends

# These queries return the schema in which a connection sees the table. In PostgreSQL, the query
# returns nothing unless several schemas have such a table.
_QUERIES = {
    "postgresql": (
        "/*NO LOAD BALANCE*/ SELECT seen.relnamespace::regnamespace::text "  # noqa: S608
        "FROM pg_class seen JOIN pg_class other USING (relname) "
        f"WHERE seen.oid = to_regclass('{TABLE}') AND other.oid <> seen.oid LIMIT 1"
    ),
    "mysql": "SELECT DATABASE()",
    "mariadb": "SELECT DATABASE()",
}

_log = Log("ritornello.outbox")


class Schemas:
    """Compares the schema of a transaction's table with that of the relay's."""

    def __init__(self, table: Callable[[], Table]) -> None:
        self._table = table
        self._checked: set[str | None] = {None}

    def check(self, vendor: str, database: str | None, scalar: Callable[[str], str | None]) -> None:
        """Log an error if the relay sees another schema.

        `scalar` runs a query in the caller's transaction.
        """
        if vendor not in _QUERIES:
            return
        schema = scalar(_QUERIES[vendor])
        if schema in self._checked or (vendor != "postgresql" and schema == database):
            return

        if schema not in self._ask_as_relay(_QUERIES[vendor]):
            cure = (
                "keep this table only in the schema that a new connection uses. With "
                "django-tenants, list ritornello.django only in SHARED_APPS. Move waiting rows "
                "before you drop a tenant's table"
                if vendor == "postgresql"
                else "switch back with USE before the start"
            )
            # The start is not refused, because a tenant may have its own workers.
            _log.error(
                "workers may not look for runs in %s.%s. If rows stay there, %s",
                schema,
                TABLE,
                cure,
                extra={"code": "outbox_other_schema"},
            )
        self._checked.add(schema)

    def _ask_as_relay(self, query: str) -> list[str | None]:
        """Run a query as a relay would. Returns a list with the answer, or an empty list.

        The query gets a new thread and a new context, because the caller's may select a tenant.
        """
        answers: list[str | None] = []

        def ask() -> None:
            with suppress(Exception):  # the relay logs why it cannot connect
                table = self._table()
                table.serve(lambda: answers.append(table.scalar(query)))

        thread = threading.Thread(
            target=Context().run, args=(ask,), name="ritornello-schema", daemon=True
        )
        with suppress(RuntimeError):  # the program ends
            thread.start()
            thread.join(_ASK_S)
        return answers.copy()
