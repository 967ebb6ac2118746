"""Replicates the state machine, so that no acknowledged operation is ever lost.

    node, settings, failures       the public interface: start, submit, read, stop
    gc_tuning                      keeps the pauses of the garbage collector short
    reports, metrics               status and metrics of a node
    replica                        one node without sockets, disks and clocks; connects the parts
    bootstrap, membership          the first list of members, and its changes
    availability                   whether clients can use a node, and if not, why
    node_info, peer_status         what a node tells its peers when it connects, and regularly
    leadership_transfer            makes another member the leader
    double_queue                   collects operations in batches, and answers the callers
    clock, reaper                  the leader's clock, and the end of expired leases
    checkpoints, snapshots         the state on disk, and copies of it for followers
    recovery                       compares journal and checkpoint when a node starts
    consensus/                     Raft, built around PySyncObj
    storage/                       the journal and the checkpoint on disk
    network/                       connections between nodes
    offline/                       replays, salvages and rewrites the data of stopped nodes

Everything below `node` is driven by calls, and uses no event loop, file or socket. So
`tests/simulation` can run whole clusters in virtual time. `docs/design.md` has the reasons for the
design, `docs/divergence.md` the differences from Raft's paper and from PySyncObj.
"""

from ritornello_cluster.failures import (
    ClusterError,
    MembersError,
    MisalignedError,
    NoLeader,
    OperationError,
    RemovedError,
    SettingsError,
    Stopping,
    TimedOut,
    TooLarge,
)
from ritornello_cluster.network.settings import Address, Security, TlsFiles
from ritornello_cluster.node import Listener, Node
from ritornello_cluster.reports import MemberStatus, Status
from ritornello_cluster.settings import NodeSettings
from ritornello_state.errors import Overloaded

__all__ = [
    "Address",
    "ClusterError",
    "Listener",
    "MemberStatus",
    "MembersError",
    "MisalignedError",
    "NoLeader",
    "Node",
    "NodeSettings",
    "OperationError",
    "Overloaded",
    "RemovedError",
    "Security",
    "SettingsError",
    "Status",
    "Stopping",
    "TimedOut",
    "TlsFiles",
    "TooLarge",
]
