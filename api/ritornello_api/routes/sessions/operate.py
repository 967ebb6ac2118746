"""Accepts WebSockets."""

import asyncio

from aiohttp import WSCloseCode, web

from ritornello_api.http.calls import Call
from ritornello_api.schemas.problems import DRAINING, Refusal, bad_request, refusal
from ritornello_api.websocket.connection import Connection
from ritornello_api.websocket.frames import CODECS

_CLOSE_S = 5.0
_VERSIONS = ("13", "8", "7")  # versions 8 and 7 were drafts of the protocol
_UPGRADE = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Version": _VERSIONS[0],
}


async def operate(call: Call) -> web.StreamResponse:
    """Process sessions over a WebSocket; see docs/protocol.md."""
    front = call.front
    call.options()
    if front.health.is_draining:
        raise Refusal(DRAINING)
    if front.gateway.outage:
        raise refusal("no_leader", front.gateway.outage)

    socket = web.WebSocketResponse(
        protocols=tuple(CODECS),
        autoping=False,
        max_msg_size=front.settings.websocket_frame_bytes + 1,  # aiohttp's limit is exclusive
        compress=False,
        timeout=_CLOSE_S,
    )
    if cluster_id := front.gateway.cluster_id:
        socket.headers["Ritornello-Cluster"] = cluster_id

    # Check the handshake step by step, so that the error says what the client must change.
    headers = call.request.headers
    if headers.get("Upgrade", "").strip().lower() != "websocket":
        detail = "this route requires a WebSocket (RFC 6455): send Upgrade: websocket"
        detail += ". A proxy must pass that header on"
        raise refusal("upgrade_required", detail, headers=_UPGRADE)
    if headers.get("Sec-WebSocket-Version") not in _VERSIONS:
        detail = f"use version {_VERSIONS[0]} of the WebSocket protocol"
        raise refusal("upgrade_required", detail, headers=_UPGRADE)
    if not socket.can_prepare(call.request):
        raise bad_request("the WebSocket handshake is invalid (RFC 6455, 4.1)")
    protocols = headers.get("Sec-WebSocket-Protocol", "")
    if not {protocol.strip() for protocol in protocols.split(",")} & CODECS.keys():
        raise bad_request(f"request a subprotocol in Sec-WebSocket-Protocol: {', '.join(CODECS)}")

    await socket.prepare(call.request)
    codec = CODECS[socket.ws_protocol or ""]
    connection = Connection(front, call.request, socket, codec, call.principal)
    front.connections.add(connection)
    try:
        await connection.run()
    finally:
        front.connections.discard(connection)
        if not socket.closed:
            await asyncio.wait_for(socket.close(code=WSCloseCode.OK), _CLOSE_S)
    return socket
