"""Lets scheduled runs take place on the test's clock."""

from typing import Any

import ritornello
from ritornello.testing import LocalServer

HOUR_MS = 3_600_000


def call_of(server: LocalServer, name: str, key: str = "schedule") -> dict[str, Any]:
    with server.sync_client() as client:
        return client.get((name, key)).json()[0]


def work_for(server: LocalServer, app: ritornello.sync.App, time: float | str) -> None:
    """Start a worker, let this time pass on the test's clock, and stop the worker."""
    with server.run(app) as running:
        running.advance(time)
