"""The private members of Django that we use, because they have no public alternative.

Besides these, `shared_connection.Guest` overrides the hooks of a database backend.
"""

import sys

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper


def is_testing() -> bool:
    """Whether a test runner has called `setup_test_environment`."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


def blocks_of_test(connection: BaseDatabaseWrapper) -> list[object]:
    """The `atomic` blocks that the test runner has put around the test."""
    return [block for block in connection.atomic_blocks if getattr(block, "_from_testcase", False)]


def count_program_blocks(connection: BaseDatabaseWrapper) -> int:
    """The number of all other open `atomic` blocks."""
    return len(connection.atomic_blocks) - len(blocks_of_test(connection))


def connections_of_thread() -> list[BaseDatabaseWrapper]:
    """The thread's connections, which Django hides within `asyncio.run`."""
    stored = vars(connections._connections._storage)
    return [stored[alias] for alias in connections if alias in stored]


def shared_pools() -> dict[str, object]:
    """Django's pools for PostgreSQL, by alias."""
    backend = sys.modules.get("django.db.backends.postgresql.base")
    return {} if backend is None else backend.DatabaseWrapper._connection_pools


def hide_shared_pools(connection: BaseDatabaseWrapper) -> None:
    """Make a connection to PostgreSQL open a pool of its own."""
    connection._connection_pools = {}


def set_return_value(task_result: object, value: object) -> None:
    """Complete a frozen `TaskResult`, as Django's own backends do."""
    object.__setattr__(task_result, "_return_value", value)
