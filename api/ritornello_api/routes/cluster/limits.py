"""Reads and changes the limits that all nodes share."""

from typing import Any

from aiohttp import web
from msgspec import Struct

from ritornello_api.http.calls import Call
from ritornello_api.http.settings import changes_in, settings_type
from ritornello_state import encode
from ritornello_state.limits import LIMIT_RANGES
from ritornello_state.operations import SetLimits

LimitsFields: Any = settings_type(
    "LimitsFields", LIMIT_RANGES, "The limits to change, for the whole cluster."
)


class LimitsAnswer(Struct, kw_only=True):
    """The limits of the replicated state by name."""

    limits: dict[str, int]


async def show_limits(call: Call) -> web.Response:
    """Read the limits of the replicated state."""
    call.options("consistency")
    await call.catch_up_unless_stale()
    return _limits(call)


async def set_limits(call: Call) -> web.Response:
    """Change some limits of the replicated state, on all nodes."""
    call.principal.require_all_themes()
    changes = changes_in(await call.fields(LimitsFields))
    await call.submit(encode(SetLimits(tuple(changes.items()))))
    return _limits(call)


def _limits(call: Call) -> web.Response:
    limits = call.front.gateway.state.limits
    return call.answer(LimitsAnswer(limits={name: getattr(limits, name) for name in LIMIT_RANGES}))
