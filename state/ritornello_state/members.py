"""The list of the cluster's members, which has its own entries in the replicated log.

`["members", cluster, level, [[id, address, disk, is_voter], ...], removed]`, as msgpack. The first
bytes distinguish a list from a batch, so consensus can find lists without decoding all entries.

A standby is stored with `~disk`, which is negative. With one more field, earlier releases would
call the list damaged, instead of saying that its level is too high for them.
"""

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ritornello_state import codec
from ritornello_state.errors import Malformed, Refused
from ritornello_state.limits import COUNTER_MAX

SPREAD_BITS: Final = 40  # the number of low bits of a cluster's id that offset its session ids

_NAME: Final = "members"
_PREFIX: Final = b"\x95\xa7members"
_REMOVED_MAX: Final = 1000
_FIELDS: Final = (str, str, int, bool)
_RANDOM_ID: Final = re.compile("[0-9a-f]{16}")


class MemberEntry(NamedTuple):
    """One member."""

    node_id: str
    address: str
    disk: int  # random id of the data directory; a new one means that the node lost its data
    is_voter: bool  # False: a learner, which still copies the data, or a standby
    is_standby: bool = False  # a standby never gets a vote, even with another disk


class Members(NamedTuple):
    """The list of a cluster's members, sorted by id."""

    cluster: str  # random id, created at bootstrap
    level: int  # features and formats that all members support
    listed: tuple[MemberEntry, ...]
    # The `disk` of each removed member. A node with such a disk cannot rejoin by itself.
    removed: tuple[int, ...] = ()

    def get(self, node_id: str) -> MemberEntry | None:
        for member in self.listed:
            if member.node_id == node_id:
                return member
        return None

    def voters(self) -> Iterator[str]:
        return (member.node_id for member in self.listed if member.is_voter)

    def stored(self) -> tuple[object, ...]:
        """The plain values that `members_of` reads."""
        listed = tuple(
            (
                member.node_id,
                member.address,
                ~member.disk if member.is_standby else member.disk,
                member.is_voter,
            )
            for member in self.listed
        )
        return self.cluster, self.level, listed, self.removed

    def put(self, member: MemberEntry) -> Members:
        """Return a copy with this member added, or replaced if its id is already listed."""
        others = [other for other in self.listed if other.node_id != member.node_id]
        removed = tuple(disk for disk in self.removed if disk != member.disk)
        return self._replace(listed=tuple(sorted([*others, member])), removed=removed)

    def without(self, node_id: str, disk: int = 0) -> Members:
        """Return a copy without a member. A node with the member's disk cannot rejoin by itself.

        Pass the member's current `disk` if it is known, because the list may have an earlier one.
        """
        disks = {disk, *(member.disk for member in self.listed if member.node_id == node_id)} - {0}
        listed = tuple(member for member in self.listed if member.node_id != node_id)
        removed = (*self.removed, *sorted(disks))[-_REMOVED_MAX:]
        return self._replace(listed=listed, removed=removed)


def skipped_ids(cluster: str, last_session_id: int) -> int:
    """How many session ids a new cluster leaves out, so that its ids are not those of another.

    It is a random part of the ids that are left, up to a 256th. A restored cluster skips some too,
    because the same backup can be restored twice. A server in memory has no random id, and skips
    none.
    """
    if _RANDOM_ID.fullmatch(cluster) is None:
        return 0
    part = int(cluster, 16) % (1 << SPREAD_BITS)
    return (COUNTER_MAX - last_session_id) * part // COUNTER_MAX


def is_members(entry: bytes) -> bool:
    """Whether an entry of the log is a list of members and not a batch."""
    return entry.startswith(_PREFIX)


def encode_members(members: Members) -> bytes:
    return codec.encode_value((_NAME, *members.stored()))


def decode_members(data: bytes) -> Members:
    """Decode a list of members. Raises `Refused` with Malformed."""
    values = codec.decode(data)
    return members_of(values[1:] if isinstance(values, tuple) else values)


def members_of(values: Any) -> Members:  # noqa: ANN401 - any decoded value
    """Build a list of members from plain values. Raises `Refused` with Malformed."""
    match values:
        case (str(cluster), int(level), tuple(listed), tuple(removed)) if (
            level > 0
            and all(map(_is_listed, listed))
            and all(type(disk) is int for disk in removed)
        ):
            members = tuple(
                MemberEntry(node_id, address, max(disk, ~disk), is_voter, is_standby=disk < 0)
                for node_id, address, disk, is_voter in listed
            )

            # The list must be sorted, and have each id only once.
            if members and list(members) == sorted(
                {member.node_id: member for member in members}.values()
            ):
                return Members(cluster, level, members, removed)
        case _:
            pass
    raise Refused(Malformed("not a list of members"))


def _is_listed(values: object) -> bool:
    return isinstance(values, tuple) and tuple(map(type, values)) == _FIELDS and bool(values[0])
