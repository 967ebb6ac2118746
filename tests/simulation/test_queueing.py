"""Messages that queue on a thin link do not make a clock look wrong."""

from functools import partial

import pytest

from ritornello_cluster.peer_status import UNKNOWN, pack
from tests.simulation.cluster import Cluster
from tests.simulation.network import Connection
from tests.simulation.node import SimNode
from tests.simulation.scripts import follower_of, healthy_cluster, replica_of

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def with_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let simulated nodes send their conditions, as real nodes do."""
    introduce = SimNode.introduce
    condition = pack(UNKNOWN)
    monkeypatch.setattr(
        SimNode, "introduce", lambda node: introduce(node)._replace(condition=condition)
    )


def delay_messages_to(node: SimNode, cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    """Let a queue before a node grow to 4 s, so slowly that heartbeats keep arriving."""
    send = Connection.send
    begin_s = cluster.world.now_s

    def send_late(connection: Connection, sender: str, payload: bytes) -> None:
        delay_s = min((cluster.world.now_s - begin_s) / 2, 4)
        is_queued = node.name in connection.ends and sender != node.name
        cluster.world.at(delay_s * is_queued, partial(send, connection, sender, payload))

    patch.setattr(Connection, "send", send_late)


@pytest.mark.parametrize("skew_ms", [0, 2_000, -60_000])
def test_only_a_wrong_clock_is_reported_behind_a_queue(
    monkeypatch: pytest.MonkeyPatch, skew_ms: int
) -> None:
    with healthy_cluster() as cluster, monkeypatch.context() as patch:
        for node in cluster.nodes.values():
            node.skew_ms = 0
        follower = follower_of(cluster)
        follower.skew_ms = skew_ms
        cluster.run(5)

        delay_messages_to(follower, cluster, patch)
        for _ in range(14):
            cluster.run(1)
            for node in cluster.nodes.values():
                is_wrong = abs(replica_of(node).clock.offset_s) > 1
                assert is_wrong == bool(node.skew_ms), node.name
        assert min(replica_of(follower).clock.seen_ahead_ms().values()) < -skew_ms - 3_900
