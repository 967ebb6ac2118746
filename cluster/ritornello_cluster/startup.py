"""Tells whether a node that has just started still lacks connections to running voters.

Two nodes that restart one after the other may each get the other's old address from a DNS cache.
Both can follow the leader, but they cannot elect a new one together. So the later node is not ready
yet, and a rolling restart waits before it stops the next node. Nodes could pass on the IP addresses
that they see, but these are wrong behind a proxy or NAT.

Only voters that a peer is connected to count, so a dead node keeps no other from being ready. Until
a peer has reported its connections, all voters count. The wait happens once, so a later fault
between two followers does not make them unready.
"""

from collections.abc import Mapping

from ritornello_cluster.consensus.host import Host
from ritornello_cluster.consensus.member import Member
from ritornello_cluster.peer_status import PeerStatus

# Twice the time for which Kubernetes caches names. A fault that lasts longer is not worth waiting
# for, because the node can serve its clients.
WAIT_MAX_S = 60.0


class Startup:
    """A node's wait for its connections, from its start until it is ready for the first time."""

    def __init__(self, member: Member, peer_statuses: Mapping[str, PeerStatus], host: Host) -> None:
        """`peer_statuses` always has the latest condition of each peer."""
        self._member = member
        self._peer_statuses = peer_statuses
        self._host = host
        self._until_s = host.time() + WAIT_MAX_S

    @property
    def awaited(self) -> list[str]:
        """The voters that a peer is connected to, but this node is not. Empty after the wait."""
        if self._host.time() >= self._until_s:
            return []

        others = self._member.others
        reports = [
            peer_status.connected
            for peer_status in self._peer_statuses.values()
            if peer_status.connected is not None
        ]
        running = set(others)
        if reports:
            running = {name for report in reports for name in report}

        progress = self._member.replication.progress
        return [voter for voter in others if voter in running and not progress[voter].is_connected]

    def check(self, *, is_usable: bool) -> None:
        """End the wait if clients can use the node, and no connection is missing."""
        if is_usable and not self.awaited:
            self._until_s = float("-inf")
