"""Refuses new data while the disks have too little free space for it.

Each node knows whether it has enough space for its next checkpoint and its journal (`Space`), and
tells its peers. New data is refused while fewer than a majority of the voters have enough space. So
one small disk does not stop a cluster, and a cluster stops growing before its disks are full. All
other operations continue: they hand out, store, end and remove sessions.

New sessions and messages are refused first. The remaining room is for existing sessions, because a
holder that cannot write its result may have to repeat its work.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from ritornello_cluster.failures import NoRoom, NoRoomForSessions
from ritornello_cluster.peer_status import PeerStatus
from ritornello_cluster.storage.space import Shortage
from ritornello_state import operations as op
from ritornello_state.codec import decode
from ritornello_state.errors import Refused
from ritornello_state.limits import MIB

_NEW_SESSIONS = frozenset((op.New.code, op.Send.code))
_CHANGES = frozenset(
    (op.Append.code, op.Replace.code, op.Link.code, op.Publish.code, op.SetValues.code)
)


def refusal_for(voters: Sequence[str], peer_statuses: Mapping[str, PeerStatus]) -> NoRoom | None:
    """Return the answer to operations with new data, or None if a majority has room for it.

    `peer_statuses` has the reachable voters. Unreachable voters cannot acknowledge anything.
    """
    reachable = {voter: peer_statuses[voter] for voter in voters if voter in peer_statuses}
    shortages = sorted(peer_status.shortage or Shortage.NONE for peer_status in reachable.values())
    majority = len(voters) // 2 + 1
    # A commit needs only a majority. So take the majority with the mildest shortages, and let the
    # worst of these shortages decide.
    if len(shortages) < majority or shortages[majority - 1] == Shortage.NONE:
        return None

    free = " and ".join(
        f"{voter} ({(peer_status.disk_free_bytes or 0) // MIB} MiB free)"
        for voter, peer_status in sorted(reachable.items())
        if peer_status.shortage
    )
    cure = f"there is too little space on the disk of {free}: enlarge it, or remove sessions"
    if shortages[majority - 1] == Shortage.ALL_DATA:
        return NoRoom(f"the cluster refuses new data, because {cure}")
    return NoRoomForSessions(f"the cluster refuses new sessions and messages, because {cure}")


def needs_room(encoded: bytes, failure: NoRoom) -> bool:
    """Whether an encoded operation writes data that `failure` refuses."""
    try:
        return _needs_room(decode(encoded), is_for_all=failure.is_for_all)
    except Refused:
        return False  # the state machine will refuse this operation


def _needs_room(operation: Any, *, is_for_all: bool) -> bool:  # noqa: ANN401 - a decoded tuple
    code = operation[0]
    if code == op.Idempotent.code:
        return _needs_room(operation[3], is_for_all=is_for_all)
    if code == op.Signed.code:
        return _needs_room(operation[2], is_for_all=is_for_all)
    if code == op.Txn.code:
        return any(_needs_room(part, is_for_all=is_for_all) for part in operation[1])
    return code in _NEW_SESSIONS or (is_for_all and code in _CHANGES)
