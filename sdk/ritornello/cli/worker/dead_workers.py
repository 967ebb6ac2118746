"""Stores the sessions of a worker process that died, so that other workers continue them at once.

Without this, the sessions wait until their leases expire. A lost connection alone does not prove
that a process is dead, so only the parent or the witness of the process can start this.
"""

import asyncio
import logging
from collections.abc import AsyncIterator

from ritornello import rest
from ritornello.calls import resumed
from ritornello.cli.worker.processes import Loss
from ritornello.client import Client
from ritornello.core.requests import Request
from ritornello.errors import RitornelloError
from ritornello.functions.base import AppBase
from ritornello.functions.core.journal import is_same_cluster
from ritornello.limits import TIMEOUT_S
from ritornello.models import SessionPage, SessionView
from ritornello.runs.failures import failures_in_a_row
from ritornello.session import Session

_log = logging.getLogger("ritornello")

# No session has this epoch. So a `resume` with this epoch succeeds only if one of the connections
# in its field `was` holds the session.
_NO_EPOCH = 2**53 - 1


def take_over(app: AppBase, loss: Loss, timeout_s: float = TIMEOUT_S) -> None:
    """Store the sessions of a dead worker. If that fails, they wait until their leases expire.

    Sessions in other clusters than the app's always wait.
    """
    consumers: list[str] = []
    for one in loss.consumers:
        name, _, addresses = one.partition(" ")
        if not addresses or is_same_cluster(addresses, app.parts.addresses):
            consumers.append(name)

    async def store() -> int:
        async with app.parts.new_client() as client:
            each = (store_sessions(client, one, loss.reason, timeout_s) for one in consumers)
            return sum(await asyncio.gather(*each))

    try:
        count = asyncio.run(store())
    except RitornelloError as error:
        _log.warning("the runs of a dead worker wait until their leases expire: %s", error)
        return
    if count:
        _log.info("stored the sessions of a dead worker, so that they continue now: %d", count)


async def store_sessions(
    client: Client, consumer: str, reason: str, timeout_s: float = TIMEOUT_S
) -> int:
    """Store the sessions that a connection of a dead process holds. Returns their number.

    This counts as a failure of each session. After a single failure, a session is due at once.
    After several in a row, its theme's policy decides when it is due, because the session itself
    may kill its workers.
    Raises `RitornelloError`.
    """
    held = [one async for one in _held_by(client, consumer, timeout_s)]
    return sum(await asyncio.gather(*(_store(client, one, consumer, reason) for one in held)))


async def _held_by(client: Client, consumer: str, timeout_s: float) -> AsyncIterator[SessionView]:
    cursor: str | None = None
    while True:
        ask = rest.sessions(None, cursor, older_than=None, stale=False, consumer=consumer)
        page = await client.front.wait(client.core.rest(ask, SessionPage, timeout_s))
        for one in page.sessions:
            yield one
        cursor = page.cursor
        if cursor is None:
            return


async def _store(client: Client, view: SessionView, consumer: str, reason: str) -> bool:
    """Store a session, if this connection still holds it. Returns whether it was stored."""
    fields = {"op": "resume", "sessions": [{"id": view.id, "epoch": _NO_EPOCH}], "was": [consumer]}
    request = Request(fields, client.core.now_s() + TIMEOUT_S, gives=True)
    try:
        await client.front.ask(request)
        session = Session(client.front, resumed(request), view)
        client.core.give_back_all(request)
        is_first = failures_in_a_row(view.history, view.attempts) == 1
        await session.store(0 if is_first else None, cause="failed", reason=reason)
    except RitornelloError:  # another worker holds it, or it comes back when its lease expires
        return False
    return True
