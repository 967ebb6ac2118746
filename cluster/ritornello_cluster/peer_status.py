"""A node's status, or *condition*. Its peers get it when it connects, and every few seconds.

The condition is sent as a map, so that later releases can add keys. Missing or invalid values are
None.
"""

from functools import cache
from importlib import metadata
from typing import Annotated, NamedTuple

import msgpack
from msgspec import Meta

from ritornello_cluster.peer_fields import Number, TimeMs, valid_fields
from ritornello_state.limits import KIB

DISTRIBUTION = "ritornello-server"

_CHARS_MAX = 1000
_NOTES_BYTES_MAX = 16 * KIB


class PeerStatus(NamedTuple):
    """A node's condition at one moment. Unknown values are None."""

    version: Annotated[str, Meta(max_length=_CHARS_MAX)] | None = None
    started_ms: TimeMs | None = None
    is_ready: bool | None = None  # the node has a leader, and can send operations to it
    problem: str | None = None  # why the node refuses requests; empty if it accepts them
    lag: Number | None = None  # committed entries that the node has not applied yet
    state_bytes: Number | None = None
    disk_free_bytes: Number | None = None  # free space on the disk that has the node's data
    disk_bytes: Number | None = None
    # Which data the disk has no space for: see `disk_space.Shortage`.
    shortage: Annotated[int, Meta(ge=0, le=2)] | None = None
    # The notes of the node's front end for other members. Sent only in `StatusReport` messages, not
    # when the nodes connect.
    notes: Annotated[bytes, Meta(max_length=_NOTES_BYTES_MAX)] | None = None
    connected: tuple[str, ...] | None = None  # the peers that the node is connected to
    # Whether the node has clients that may wait for changes. Sent only in `StatusReport` messages.
    has_clients: bool | None = None
    clocks_ms: dict[str, int] | None = None  # see `Clock.seen_ahead_ms`

    def without_moment(self) -> PeerStatus:
        """Return a copy without short-lived values, for a node that is not connected."""
        return self._replace(
            is_ready=None, problem=None, lag=None, shortage=None, connected=None, clocks_ms=None
        )


UNKNOWN = PeerStatus()


@cache
def version() -> str:
    try:
        return metadata.version(DISTRIBUTION)
    except metadata.PackageNotFoundError:
        return "unknown"


def pack(peer_status: PeerStatus) -> bytes:
    packed: bytes = msgpack.packb(peer_status._asdict())
    return packed


def unpack(data: bytes) -> PeerStatus:
    """Decode a peer's condition. Missing and invalid values are None."""
    try:
        values = msgpack.unpackb(data)
    except MemoryError:
        raise  # the data may be valid, but this node lacks memory
    except Exception:  # noqa: BLE001 - msgpack raises many kinds, and nothing depends on this
        return UNKNOWN

    fields = valid_fields(values, PeerStatus)
    if problem := fields.get("problem"):
        fields["problem"] = problem[:_CHARS_MAX]  # however long it is, it must be reported
    return PeerStatus(**fields)
