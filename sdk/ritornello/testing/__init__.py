"""Testing tools: an in-memory server, a controllable clock, and fault injection.

    def test_delayed_delivery(ritornello_server):
        with ritornello_server.sync_client() as client:
            client.new("remind", "bill 1", after="1h")
            ritornello_server.clock.advance("1h")
            with client.acquire("remind") as session:
                assert session.data == b"bill 1"
                session.remove()

With pytest, use the fixtures `ritornello_server`, `ritornello_sync_client` and
`ritornello_cluster`. The `ritornello-server` package must be installed.
"""

from ritornello.testing.cluster import Cluster, NodeFailed
from ritornello.testing.faults import Fault, Faults
from ritornello.testing.found import ServerMissing
from ritornello.testing.local import Clock, LocalServer
from ritornello.testing.running import RunningApp, RunningSyncApp

__all__ = [
    "Clock",
    "Cluster",
    "Fault",
    "Faults",
    "LocalServer",
    "NodeFailed",
    "RunningApp",
    "RunningSyncApp",
    "ServerMissing",
]
