"""Keeps the steps of runs that have returned, for functions with `keep_steps`.

When a run returns, its result replaces its journal. So the steps are stored as the result of
another session. For the function `ship`, that session has the theme `steps.ship`, and the id of the
run as its key. The steps are written just before the run returns. If the worker dies in between,
the next attempt writes them again.
"""

import logging
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from ritornello.client import Client
from ritornello.errors import KeyConflict, RitornelloError, SessionNotFound
from ritornello.fields import Fields
from ritornello.functions.views.timeline import StepView, steps_of
from ritornello.models import SessionView
from ritornello.names import theme_name, theme_number

_DATA_BYTES = 512 * 1024  # if the steps of a run take more than this, their results are left out

_log = logging.getLogger("ritornello.functions")


def theme_of_steps(name: str) -> int:
    """Return the theme for the steps of a function. Raises ValueError if the name is too long."""
    return theme_number(f"steps.{name}")


async def keep_steps(client: Any, name: str, id: str, keep_s: float, now_ms: int) -> None:  # noqa: ANN401 - of either front
    """Store the steps of a run that is about to return. Errors are logged, not raised."""
    try:
        view = await Client.get(client, id)
        # Use the current time, because a sleep may have ended after the last change of the run.
        steps = steps_of(replace(view, updated_ms=now_ms))
        data = msgspec.json.encode(steps)
        if len(data) > _DATA_BYTES:
            data = msgspec.json.encode([replace(one, value=None) for one in steps])
        await _write(client, theme_of_steps(name), id, data, keep_s)
    except RitornelloError as error:
        _log.warning("cannot store the steps of run %s of %s: %s", id, name, error)


async def _write(client: Any, theme: int, key: str, data: bytes, keep_s: float) -> None:  # noqa: ANN401
    """Create a session, and finish it with `data` as its result."""
    new: Fields = {"op": "new", "theme": theme, "key": key, "data": b""}
    (made,) = await client.ask_all([new])
    if isinstance(made, KeyConflict):  # left by an earlier attempt
        await forget_steps(client, theme, key)
        (made,) = await client.ask_all([new])
    if isinstance(made, RitornelloError):
        raise made
    finish = {"op": "finish", "id": made.id, "epoch": made.epoch, "data": data, "keep": keep_s}
    (answer,) = await client.ask_all([finish])
    if isinstance(answer, RitornelloError):
        raise answer


async def read_steps(client: Any, view: SessionView) -> list[StepView]:  # noqa: ANN401 - of either front
    """Read the steps of a run. Empty if the run has returned and its steps were not kept."""
    if view.phase != "done":
        return steps_of(view)
    name = view.theme_name or theme_name(view.theme) or str(view.theme)
    try:
        found = await Client.get(client, (theme_of_steps(name), view.id))
    except (SessionNotFound, ValueError):  # ValueError: the name is too long
        return []
    return msgspec.json.decode(found.data, type=list[StepView]) if found.phase == "done" else []


async def forget_steps(client: Any, theme: int, key: str) -> None:  # noqa: ANN401 - of either front
    """Delete the steps of a run, if they were kept."""
    with suppress(SessionNotFound):
        found = await Client.get(client, (theme, key))
        epoch = found.epoch if found.phase == "active" else None
        await Client.remove(client, found.id, epoch=epoch)
