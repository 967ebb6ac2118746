"""The checks of `/readyz`."""

import pytest

from ritornello_api.node.gateway import Gateway
from tests.api.http.client import Client

pytestmark = pytest.mark.live


async def test_a_node_that_waits_for_a_connection_serves_requests_but_is_not_ready(
    monkeypatch: pytest.MonkeyPatch, caller: Client
) -> None:
    monkeypatch.setattr(Gateway, "awaited_members", ["node-3"])
    ready = await caller.get("/readyz")
    assert ready.status == 503
    assert ready.json["checks"] == {"peers": "the node has not connected to node-3 yet"}
    assert (await caller.get("/v1/themes")).status == 200
