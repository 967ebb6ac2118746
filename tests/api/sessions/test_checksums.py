"""A session keeps the checksum that its creator has sent."""

import pytest
from aiohttp import ClientSession

from tests.api.http.client import client
from tests.api.servers import server

pytestmark = pytest.mark.live

CHECKSUM = "0123456789abcdef"
NEW = {"op": "new", "theme": 7, "repeat_after": 0, "checksum": CHECKSUM}


async def test_each_interface_keeps_it(tmp_path):
    async with server(tmp_path) as node, client(node) as http:
        await http.post(f"/v1/themes/7/sessions?repeat_after=0&checksum={CHECKSUM}", b"")
        await http.post("/v1/txn", json={"operations": [NEW]})
        async with (
            ClientSession(node.url) as web,
            web.ws_connect("/v1/operate", protocols=["ritornello.json.v1"]) as socket,
        ):
            await socket.receive_json()  # the hello
            for request in (NEW, {"op": "txn", "operations": [NEW]}):
                await socket.send_json(request)
                await socket.receive_json()

        sessions = (await http.get("/v1/sessions")).json["sessions"]
        assert [session.get("checksum") for session in sessions] == [CHECKSUM] * 4
        assert not any("traceparent" in session for session in sessions)


async def test_it_cannot_pose_as_a_parent(tmp_path):
    async with server(tmp_path) as node, client(node) as http:
        for checksum in ("", f"{CHECKSUM}\n", "0123456789abc\x002f"):
            refusal = await http.post(
                "/v1/txn", json={"operations": [NEW | {"checksum": checksum}]}
            )
            assert "16 hexadecimal digits" in refusal.json["detail"]
