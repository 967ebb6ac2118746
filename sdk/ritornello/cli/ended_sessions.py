"""Tells what became of a session that no longer exists, if its theme keeps a history.

This goes to standard error, and never fails: scripts test by the exit status whether a session is
gone.
"""

from contextlib import suppress
from itertools import islice

from ritornello.cli import output
from ritornello.cli.routes import tell
from ritornello.errors import RitornelloError
from ritornello.fields import Target
from ritornello.functions.backend.routes import Answer, Routes, parsed, path_of
from ritornello.sessions.blocking_methods import iterated
from ritornello.sessions.bridge import run
from ritornello.sessions.client import Client as LoopClient
from ritornello.sync import Client

_SHOWN = 10


def tell_end(client: Client, target: Target) -> None:
    """Print how the session with this id, or the newest one with this theme and key, has ended."""
    routes = _routes_of(client)
    with suppress(RitornelloError, ValueError):
        if isinstance(target, str):
            id: str | None = target
        else:
            id = run(routes.find_ended(str(target[0]), target[1]))
        if id is not None:
            _tell(run(routes.get(path_of(id), Answer)))


def tell_ends(client: Client, key: str) -> None:
    """Print how the newest sessions with this key have ended, in all themes."""
    query = {"ended": "true", "key": key, "limit": str(_SHOWN)}
    with suppress(RitornelloError):
        for raw in islice(iterated(_routes_of(client).listed("/v1/runs", "runs", query)), _SHOWN):
            _tell(parsed(raw, Answer))


def _routes_of(client: Client) -> Routes:
    # Warnings about gaps would only confuse where a theme keeps no history, which is the default.
    return Routes(LoopClient._beside(client, blocks=True), tell=lambda _: None)


def _tell(ended: Answer) -> None:
    if ended.ended_ms:
        tell(
            f"session {ended.id} of theme {ended.function} ended at "
            f"{output.moment(ended.ended_ms)}: {ended.summary}"
        )
