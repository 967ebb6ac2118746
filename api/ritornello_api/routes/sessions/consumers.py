"""One heartbeat for all sessions of an HTTP client.

A client chooses a unique name, and sends it in `Ritornello-Consumer` when it creates or acquires
sessions. Then one heartbeat at any node renews the leases of all these sessions.
"""

from aiohttp import web

from ritornello_api.http.calls import Call, consumer_name
from ritornello_api.schemas.responses import HeldAnswer
from ritornello_state import encode
from ritornello_state.operations import Heartbeat


async def heartbeat(call: Call) -> web.Response:
    """Renew all of a consumer's leases, and get their count."""
    name = consumer_name(call.parameters["name"])
    await call.no_body()
    held = await call.submit(encode(Heartbeat(name)), is_ending=True)
    return call.answer(HeldAnswer(held=held, now_ms=call.front.gateway.now_ms))
