"""An authenticated peer sends malformed payloads to a node."""

import logging
from pathlib import Path

import pytest

from ritornello_cluster import Address, Node, NodeSettings
from ritornello_cluster.consensus.messages import Forward, encode
from ritornello_cluster.network.handshake import Role
from tests.cluster.network.nodes import CLUSTER, LOOPBACK, NOWHERE, SECURITY, Stranger, handshake
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.mark.parametrize(
    "payload",
    [b"\xc1", encode(Forward(1, 1, 0, b"no batch"))],
    ids=["not a message", "not a batch"],
)
async def test_a_malformed_payload_closes_the_connection_with_a_warning(
    payload: bytes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings = NodeSettings(
        tmp_path,
        node_id="c",
        cluster_id=CLUSTER,
        bind=Address(LOOPBACK, 0),
        peers={"a": NOWHERE, "b": NOWHERE},
        security=SECURITY,
        tunes_collector=False,
    )
    async with Node(settings) as node:
        transport = node._transport  # noqa: SLF001 - its counters
        assert transport is not None
        async with Stranger.dial(transport.addresses[0]) as stranger:
            await stranger.shake(handshake(Role.DIALER, "a"))
            await until(lambda: transport.is_connected("a"))
            stranger.send(payload)
            assert await stranger.wait_closed()
        assert transport.counters.malformed == 1
        assert transport.counters.listener_errors == 0
    (line,) = [one for one in caplog.records if "malformed" in one.getMessage()]
    assert line.levelno == logging.WARNING
    assert line.exc_info is None
