"""Identity, addresses, security, limits and counters of a node's connections."""

from dataclasses import dataclass, field, fields
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from ritornello_cluster.network.errors import SecurityError, TransportSettingsError
from ritornello_state.limits import (
    GIB,
    HOUR_MS,
    KIB,
    MIB,
    MINUTE_MS,
    PROPOSER_CHARS_MAX,
    SECOND_MS,
    bounded,
    ranges,
)

CLUSTER_CHARS_MAX = 128
INCARNATION_MAX = 2**63 - 1
# 128 bits, if the secret is random. With a recorded handshake, an attacker can test guesses
# offline.
SECRET_BYTES_MIN = 16


class Address(NamedTuple):
    """A host name or IP address, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can connect. No name except `localhost` counts as loopback."""
        try:
            return self.host.lower() == "localhost" or ip_address(self.host).is_loopback
        except ValueError:
            return False

    @classmethod
    def read(cls, text: str) -> Address:
        """Parse the result of `str`."""
        host, _, port = text.rpartition(":")
        return cls(host.removeprefix("[").removesuffix("]"), int(port))


Bind = Address | tuple[Address, ...]  # where to listen


def addresses_in(bind: Bind) -> tuple[Address, ...]:
    return (bind,) if isinstance(bind, Address) else tuple(bind)


@dataclass(frozen=True, slots=True)
class Identity:
    """A node's process. `incarnation` grows with each start."""

    cluster_id: str
    node_id: str
    incarnation: int

    def __post_init__(self) -> None:
        if not 1 <= len(self.cluster_id) <= CLUSTER_CHARS_MAX:
            raise TransportSettingsError(
                f"a cluster id must have 1 to {CLUSTER_CHARS_MAX} characters: {self.cluster_id!a}"
            )
        check_node_id(self.node_id)
        if not 0 <= self.incarnation <= INCARNATION_MAX:
            raise TransportSettingsError(f"incarnation {self.incarnation} is out of range")


def check_node_id(node_id: str) -> None:
    """Raise `TransportSettingsError` if the id is empty or too long."""
    if not 1 <= len(node_id) <= PROPOSER_CHARS_MAX:
        raise TransportSettingsError(
            f"a node id must have 1 to {PROPOSER_CHARS_MAX} characters: {node_id!a}"
        )


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files. The node uses the same certificate for dialing and for accepting."""

    certificate: Path  # may include its chain
    key: Path  # without a passphrase
    authority: Path  # the only CA certificates that peers' certificates are checked against


@dataclass(frozen=True, slots=True)
class Security:
    """How nodes authenticate: TLS, a secret, or both. Neither is needed on loopback addresses.

    TLS encrypts and protects all data. A secret alone only authenticates the start of a connection.
    After that, frames have checksums against accidents, not against attackers. So use a secret
    alone only on networks where no attacker can read or change packets.
    """

    tls: TlsFiles | None = None
    secret: bytes | None = field(default=None, repr=False)
    insecure: bool = False  # allow connections beyond loopback without TLS and secret

    def __post_init__(self) -> None:
        if self.secret is not None and len(self.secret) < SECRET_BYTES_MIN:
            raise SecurityError(
                f"the cluster's secret has {len(self.secret)} bytes, "
                f"it needs at least {SECRET_BYTES_MIN}, chosen at random"
            )


@dataclass(frozen=True, slots=True)
class TransportSettings:
    """Limits and timeouts of one node's connections. All nodes need the same `frame_bytes`."""

    frame_bytes: int = bounded(
        80 * MIB,
        64 * KIB,
        GIB,
        "Maximum size of a frame. Must be enough for the largest batch of `Limits` and its header.",
    )
    hello_bytes: int = bounded(
        4 * KIB, KIB, 64 * KIB, "Maximum size of a handshake frame. A hello has about 300 bytes."
    )
    read_buffer_bytes: int = bounded(
        256 * KIB,
        4 * KIB,
        16 * MIB,
        "Maximum size of a read. Limits how long one peer can occupy the loop.",
    )
    flush_bytes: int = bounded(
        256 * KIB,
        4 * KIB,
        64 * MIB,
        "Payloads that wait are written together, in bursts of about this size.",
    )
    send_buffer_bytes: int = bounded(
        384 * MIB,
        64 * KIB,
        16 * GIB,
        """Maximum number of unsent bytes for one peer. If there are more, the connection is
        dropped. An empty buffer accepts any frame. Consensus has its own limit for data in flight,
        far below this one unless batches have their maximum size.""",
    )
    unauthenticated_connections: int = bounded(
        32,
        1,
        4096,
        "Maximum number of connections during the handshake. If there are more, one from the host "
        "with the most connections is closed.",
    )
    backlog_connections: int = bounded(128, 1, 4096, "Connections that wait to be accepted.")
    addresses: int = bounded(8, 1, 64, "Maximum number of IP addresses to try for a name.")
    connect_timeout_ms: int = bounded(
        2 * SECOND_MS, 10, MINUTE_MS, "Timeout of the name lookup, and for each IP address."
    )
    handshake_timeout_ms: int = bounded(
        5 * SECOND_MS, 10, MINUTE_MS, "Timeout of authentication, including the TLS handshake."
    )
    backoff_min_ms: int = bounded(
        50, 1, MINUTE_MS, "Longest wait after a first failure. Doubles with each further failure."
    )
    backoff_max_ms: int = bounded(
        2 * SECOND_MS, 1, HOUR_MS, "Longest wait between attempts to connect."
    )
    steady_after_ms: int = bounded(
        3 * SECOND_MS, 1, HOUR_MS, "A connection that ends before this counts as a failed attempt."
    )
    keepalive_ms: int = bounded(
        500, 5, MINUTE_MS, "An idle connection sends a ping of eight bytes after this time."
    )
    silence_timeout_ms: int = bounded(
        3 * SECOND_MS,
        15,
        HOUR_MS,
        "A peer is dropped if nothing arrives for this long. At least three times `keepalive_ms`.",
    )
    close_timeout_ms: int = bounded(
        500, 0, MINUTE_MS, "Time to write the remaining data when the node stops."
    )
    tls_check_ms: int = bounded(
        MINUTE_MS,
        10,
        24 * HOUR_MS,
        "How often to check whether the TLS files changed. New connections also cause a check.",
    )
    log_interval_ms: int = bounded(
        10 * SECOND_MS, 0, HOUR_MS, "At most one log line in this time for each cause and peer."
    )

    def __post_init__(self) -> None:
        for name, allowed in TRANSPORT_RANGES.items():
            value = getattr(self, name)
            if not allowed.minimum <= value <= allowed.maximum:
                raise TransportSettingsError(
                    f"{name} = {value} is not between {allowed.minimum} and {allowed.maximum}"
                )
        if self.backoff_min_ms > self.backoff_max_ms:
            raise TransportSettingsError("backoff_min_ms is above backoff_max_ms")
        if self.silence_timeout_ms < 3 * self.keepalive_ms:
            raise TransportSettingsError("silence_timeout_ms is below three times keepalive_ms")


TRANSPORT_RANGES = ranges(TransportSettings)


@dataclass(slots=True)
class Counters:
    """Counts since the start. `refused_...` count handshakes that this node refused, by reason."""

    accepted: int = 0
    accept_failures: int = 0  # out of file descriptors or memory
    dials: int = 0
    dial_failures: int = 0  # name not resolved, connection refused or timed out
    tls_failures: int = 0  # failed TLS handshakes, as client or as server
    connections: int = 0  # connections that passed the handshake
    duplicates: int = 0  # handshakes that either side ended because both nodes had dialed
    unauthenticated: int = 0  # connections that ended before they passed the handshake
    refused_malformed: int = 0
    refused_version: int = 0
    refused_cluster: int = 0
    refused_itself: int = 0
    refused_unknown_node: int = 0
    refused_unfit: int = 0
    refused_secret: int = 0
    refused_certificate: int = 0
    refused_removed: int = 0
    refused_incarnation: int = 0
    refused_by_peer: int = 0
    timed_out: int = 0  # handshakes that took too long
    crowded_out: int = 0  # unauthenticated connections that made room for newer ones
    malformed: int = 0  # connections that ended with an invalid frame or payload
    oversized: int = 0  # connections that ended with a frame above the limit
    lost: int = 0  # connections that the peer or the network closed
    silent: int = 0
    overflows: int = 0  # connections dropped because their send buffer was full
    replaced: int = 0
    listener_errors: int = 0
    internal_errors: int = 0  # unexpected exceptions in the transport
    stalls: int = 0  # number of times that the event loop was blocked
    tls_reloads: int = 0
    tls_reload_failures: int = 0
    frames_in: int = 0  # Pings and handshakes do not count as frames.
    frames_out: int = 0
    bytes_in: int = 0  # Bytes include pings and handshakes.
    bytes_out: int = 0
    pings_in: int = 0
    pings_out: int = 0
    # Writes to the loop's transport. Each is one system call if the socket's buffer has space.
    writes: int = 0

    def values(self) -> dict[str, int]:
        """Return all counters by name."""
        return {counter.name: getattr(self, counter.name) for counter in fields(self)}
