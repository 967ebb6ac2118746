"""A node's status, or *condition*. Its peers get it when it connects, and every few seconds.

The condition is sent as a map, so that later releases can add keys. Missing or invalid values are
None. Earlier releases neither send nor get a condition, because they do not know the message.
"""

from functools import cache
from importlib import metadata
from typing import Any, NamedTuple

import msgpack

from ritornello_state.limits import KIB, TIME_MAX_MS

DISTRIBUTION = "ritornello-server"

_NUMBER_MAX = 2**63 - 1
_CHARS_MAX = 1000
_NOTES_BYTES_MAX = 16 * KIB


class PeerStatus(NamedTuple):
    """A node's condition at one moment. Unknown values are None."""

    version: str | None = None
    started_ms: int | None = None
    is_ready: bool | None = None  # the node has a leader, and can send operations to it
    problem: str | None = None  # why the node refuses requests; empty if it accepts them
    lag: int | None = None  # committed entries that the node has not applied yet
    state_bytes: int | None = None
    disk_free_bytes: int | None = None  # free space on the disk that has the node's data
    disk_bytes: int | None = None
    # Which data the disk has no space for: see `disk_space.Shortage`.
    shortage: int | None = None
    # The notes of the node's front end for other members. Sent only in `StatusReport` messages, not
    # when the nodes connect.
    notes: bytes | None = None
    connected: tuple[str, ...] | None = None  # the peers that the node is connected to
    # Whether the node has clients that may wait for changes. Sent only in `StatusReport` messages.
    has_clients: bool | None = None
    clocks_ms: dict[str, int] | None = None  # see `Clock.seen_ahead_ms`

    def without_moment(self) -> "PeerStatus":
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

    fields: dict[str, Any] = values if isinstance(values, dict) else {}
    ready = fields.get("is_ready")
    has_clients = fields.get("has_clients")
    return PeerStatus(
        version=_text(fields.get("version")),
        started_ms=_number(fields.get("started_ms"), TIME_MAX_MS),
        is_ready=ready if isinstance(ready, bool) else None,
        problem=_text(fields.get("problem")),
        lag=_number(fields.get("lag")),
        state_bytes=_number(fields.get("state_bytes")),
        disk_free_bytes=_number(fields.get("disk_free_bytes")),
        disk_bytes=_number(fields.get("disk_bytes")),
        shortage=_number(fields.get("shortage"), 2),
        notes=_data(fields.get("notes")),
        connected=_names(fields.get("connected")),
        has_clients=has_clients if isinstance(has_clients, bool) else None,
        clocks_ms=_offsets(fields.get("clocks_ms")),
    )


def _text(value: object) -> str | None:
    return value[:_CHARS_MAX] if isinstance(value, str) else None


def _names(value: object) -> tuple[str, ...] | None:
    if not isinstance(value, list):
        return None
    return tuple(name for name in value if isinstance(name, str))


def _offsets(value: object) -> dict[str, int] | None:
    if not isinstance(value, dict):
        return None
    return {name: offset_ms for name, offset_ms in value.items() if type(offset_ms) is int}


def _data(value: object) -> bytes | None:
    return value if isinstance(value, bytes) and len(value) <= _NOTES_BYTES_MAX else None


def _number(value: object, maximum: int = _NUMBER_MAX) -> int | None:
    return value if type(value) is int and 0 <= value <= maximum else None
