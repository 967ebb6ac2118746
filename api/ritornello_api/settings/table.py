"""All settings of the server. Each setting is declared once, as a field of a class.

A field declares a setting's description, allowed values and default. The setting's key in the file,
its flag and its `RITORNELLO_` variable are made from the names of the group and the field.
docs/settings.md and the chart's schema are generated from the table. To add a setting, add a field
to the class of its group.

The groups of settings that `cluster` uses are defined there as classes. Each field with a range is
a setting.

Settings never contain secrets, only the paths of files with secrets: all users of a machine can
read command lines, and environment variables leak easily.
"""

# ruff: noqa: RUF009 - fields are declared by functions

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from ritornello_cluster import Address, NodeSettings
from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_cluster.consensus.member import ConsensusSettings
from ritornello_cluster.double_queue import QueueSettings
from ritornello_cluster.history.keeper import HistorySettings
from ritornello_cluster.network.settings import CLUSTER_CHARS_MAX, Bind
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.journal_files import JournalSettings
from ritornello_state.limits import (
    DAY_MS,
    GIB,
    HOUR_MS,
    KIB,
    LIMIT_RANGES,
    MIB,
    MINUTE_MS,
    NODE_LIMIT_RANGES,
    PROPOSER_CHARS_MAX,
    SECOND_MS,
    bounded,
)

VARIABLE_PREFIX = "RITORNELLO_"

Value = (
    bool
    | int
    | str
    | Path
    | Address
    | Mapping[str, Address]
    | tuple[str, ...]
    | tuple[Address, ...]
    | None
)


class Kind(StrEnum):
    """The type of a setting's value, as it is called in the documentation."""

    INTEGER = "number"
    BOOLEAN = "boolean"
    TEXT = "text"
    TEXTS = "list"
    CHOICE = "choice"
    PATH = "path"
    ADDRESS = "address"
    PEERS = "peers"


class Form(NamedTuple):
    """The pattern that a text must match, and its description for users."""

    pattern: str
    description: str

    def fits(self, text: str) -> bool:
        return re.fullmatch(self.pattern, text) is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """One setting. `default` is None if the setting is optional and has no default value."""

    group: str
    name: str
    kind: Kind
    default: Value = field(hash=False)  # not hashed, because it may be a dictionary
    help: str
    minimum: int | None = None
    maximum: int | None = None
    multiple_of: int = 1
    choices: tuple[str, ...] = ()
    form: Form | None = None  # pattern for the text, or for each text in a list
    is_file: bool = False  # whether the value is the path of a file that must be readable
    holds_secret: bool = False  # whether the file's content is secret; its path never is
    default_says: str = ""  # text that is shown instead of the default value

    @property
    def full_name(self) -> str:
        """The name in the file and in messages: `http.bind`."""
        return f"{self.group}.{self.name}"

    @property
    def parameter(self) -> str:
        """The name in Python: `http_bind`."""
        return f"{self.group}_{self.name}"

    @property
    def flag(self) -> str:
        """`--http-bind`."""
        return "--" + self.parameter.replace("_", "-")

    @property
    def variable(self) -> str:
        """`RITORNELLO_HTTP_BIND`."""
        return VARIABLE_PREFIX + self.parameter.upper()

    @property
    def unit(self) -> str:
        """The last word of a number's name: `ms`, `bytes`, or another word if it has no unit."""
        return self.name.removesuffix("_max").rsplit("_", 1)[-1]


def _setting(kind: Kind, default: Value, text: str, **more: Any) -> Any:  # noqa: ANN401 - a dataclass field stands for its value
    """Declare a setting. `more` has further fields of `Setting`. Use `bounded` for numbers."""
    row = {"kind": kind, "default": default, "help": text, **more}
    return field(default_factory=lambda: default, metadata={"setting": row})


def _switch(text: str) -> Any:  # noqa: ANN401 - see above
    return _setting(Kind.BOOLEAN, False, text)  # noqa: FBT003 - its default


def _file(text: str, *, holds_secret: bool = False) -> Any:  # noqa: ANN401 - see above
    return _setting(Kind.PATH, None, text, is_file=True, holds_secret=holds_secret)


_NODE = NodeSettings(Path("data"))  # supplies the defaults below

_ID = "ASCII letters, digits, '.', '-' and '_'"
NODE_ID = Form(rf"[A-Za-z0-9._-]{{1,{PROPOSER_CHARS_MAX}}}", f"1 to {PROPOSER_CHARS_MAX} {_ID}")
CLUSTER_ID = Form(rf"[A-Za-z0-9._-]{{1,{CLUSTER_CHARS_MAX}}}", f"1 to {CLUSTER_CHARS_MAX} {_ID}")
_ORIGIN = Form(
    r"\*|https?://[A-Za-z0-9._\[\]:-]+",
    "an origin such as https://console.example.org, without a path, or * for all",
)
_WORD = Form(r"[!-+\--~]+", "a name or URL in ASCII, without spaces or commas")
# The pattern allows no user and password, because addresses are shown and logged.
_URL = Form(
    r"https?://[A-Za-z0-9._\[\]:-]+(/[^\s@?#]*)?",
    "an address such as http://127.0.0.1:4318/v1/traces, without a user, query or fragment",
)


@dataclass(frozen=True, slots=True)
class Membership:
    """The node's identity, peers and security.

    Other settings of this group, with numbers as values, are declared in `NodeSettings`.
    """

    id: str = _setting(
        Kind.TEXT,
        _NODE.node_id,
        "The name of this node, unique in the cluster.",
        form=NODE_ID,
    )
    data_directory: Path = _setting(
        Kind.PATH,
        _NODE.data_directory,
        "Where the node stores its data. Each node needs its own. The server creates the "
        "directory.",
    )
    cluster_id: str = _setting(
        Kind.TEXT,
        _NODE.cluster_id,
        "The name of the cluster. The node rejects peers and data from other clusters.",
        form=CLUSTER_ID,
    )
    peers: Mapping[str, Address] = _setting(
        Kind.PEERS,
        {},
        "The ids and addresses of all nodes of a new cluster, the same on each. Use three or "
        "five. Once the cluster exists, the list only helps this node to find it. A single node "
        "must list itself here if other nodes are to join it later.",
        default_says="none: a cluster of one node",
    )
    bind: Bind | None = _setting(
        Kind.ADDRESS,
        None,
        "Where this node listens for other members, in the format of http.bind. A node without "
        "peers does not listen.",
        default_says="this node's address in node.peers",
    )
    cluster_secret_file: Path | None = _file(
        "A file with the secret that all nodes share, at least 16 random bytes. It does not "
        "encrypt traffic, so use TLS on untrusted networks.",
        holds_secret=True,
    )
    tls_certificate_file: Path | None = _file(
        "A PEM file with this node's peer certificate and its chain. It must name the node's id or "
        "its host in node.peers, and be valid for both servers and clients."
    )
    tls_key_file: Path | None = _file(
        "A PEM file with that certificate's private key, without a passphrase.", holds_secret=True
    )
    tls_authority_file: Path | None = _file(
        "A PEM file with the CA that signed the certificates of all nodes."
    )
    insecure: bool = _switch(
        "Allow peers on other machines without TLS and without a secret. Anybody who can reach "
        "the node can then join the cluster and change its data."
    )
    hold_level: bool = _switch(
        "Keep the cluster at its level (feature version) after an upgrade, so that you can still "
        "roll back. One member with this setting is enough. New features are disabled until you "
        "remove it."
    )
    standby: bool = _switch(
        "Join as a standby: an asynchronous, non-voting replica of all data. The cluster remembers "
        "this until you remove the member."
    )


@dataclass(frozen=True, slots=True)
class HttpSettings:
    """The group `http`."""

    bind: Bind = _setting(
        Kind.ADDRESS,
        Address("127.0.0.1", 7601),
        "Where the server listens for clients: host:port, or several, separated by commas. "
        "[::]:7601 means all IPv4 and IPv6 addresses, 0.0.0.0:7601 all IPv4 addresses. With port "
        "0, the server chooses a free port and logs it.",
    )
    tls_certificate_file: Path | None = _file(
        "A PEM file with the server's certificate and its chain. Changes need no restart."
    )
    tls_key_file: Path | None = _file(
        "A PEM file with that certificate's private key, without a passphrase.", holds_secret=True
    )
    tokens_file: Path | None = _file(
        "A TOML file with the clients' token hashes and permissions. Without this file, anybody "
        "who can reach the server has full access.",
        holds_secret=True,
    )
    insecure: bool = _switch(
        "Allow clients on other machines without tokens or without TLS. Use this only behind a "
        "proxy that terminates TLS, or others can read the traffic."
    )
    metrics_open: bool = _switch(
        "Allow reading /metrics without a token on non-loopback addresses. Otherwise, a token with "
        "the read scope for all themes is required."
    )
    cors_origins: tuple[str, ...] = _setting(
        Kind.TEXTS, (), "Origins of web pages whose scripts may call the API (CORS).", form=_ORIGIN
    )
    connections: int = bounded(*NODE_LIMIT_RANGES["connections"])
    connections_per_host: int = bounded(
        0,
        0,
        NODE_LIMIT_RANGES["connections"].maximum,
        "The maximum number of connections from one client address; 0 means no separate limit. "
        "Clients behind one proxy share an address.",
    )
    request_bytes: int = bounded(
        20 * MIB,
        2 * LIMIT_RANGES["chunk_bytes"].default,
        GIB,
        "The maximum size of a request body. It must fit the largest chunk, which grows by a "
        "third in Base64.",
    )
    header_bytes: int = bounded(
        8190,
        KIB,
        64 * KIB,
        "The maximum length of a header line. With `login.issuer`, the default is 64 KiB.",
    )
    request_timeout_ms: int = bounded(
        30 * SECOND_MS,
        100,
        HOUR_MS,
        "The timeout for receiving a request's body, for its operation, and for sending the "
        "response. Time spent long polling is excluded.",
    )
    idle_timeout_ms: int = bounded(
        75 * SECOND_MS,
        100,
        DAY_MS,
        "How long an idle keep-alive connection stays open between requests. Keep it above your "
        "proxy's idle timeout.",
    )
    requests_per_second: int = bounded(
        0,
        0,
        1_000_000,
        "The rate limit for each token or, without tokens, each client address; 0 means no limit.",
    )
    websocket_frame_bytes: int = bounded(*NODE_LIMIT_RANGES["websocket_frame_bytes"])
    websocket_requests_in_flight: int = bounded(
        4096,
        1,
        65_536,
        "The maximum number of in-flight requests per WebSocket. At the limit, the server stops "
        "reading requests (backpressure).",
    )
    websocket_send_buffer_bytes: int = bounded(
        8 * MIB,
        64 * KIB,
        GIB,
        "The maximum size of the sessions buffered for a client. Above this size, the server stops "
        "reading the client's requests.",
    )
    ping_ms: int = bounded(
        15 * SECOND_MS,
        100,
        HOUR_MS,
        "How often the server pings each WebSocket, and sends a comment on each event stream. "
        "Keep it below your proxy's idle timeout.",
    )
    drain_ms: int = bounded(
        5 * SECOND_MS,
        0,
        HOUR_MS,
        "How long a graceful shutdown waits for clients to disconnect. Meanwhile, the server still "
        "accepts new requests.",
    )
    leave_min_ms: int = bounded(
        500,
        0,
        HOUR_MS,
        "The minimum time that the server keeps serving during shutdown while /readyz fails. Allow "
        "enough for your load balancer to notice. A second signal ends the wait.",
    )
    long_poll_max_ms: int = bounded(
        55 * SECOND_MS,
        0,
        HOUR_MS,
        "How long a long poll may wait for a due session. Many proxies close idle connections "
        "after 60 seconds.",
    )


@dataclass(frozen=True, slots=True)
class LoginSettings:
    """The group `login`."""

    issuer: str | None = _setting(
        Kind.TEXT,
        None,
        "The OIDC provider whose tokens the server accepts. The groups in http.tokens_file define "
        "users' permissions. Requires the package's `login` extra.",
        form=Form(_URL.pattern, "an address such as https://login.example.org/realms/staff"),
    )
    audiences: tuple[str, ...] = _setting(
        Kind.TEXTS,
        (),
        "The accepted token audiences, usually the client id at the provider.",
        form=_WORD,
    )
    header: str | None = _setting(
        Kind.TEXT,
        None,
        "The header in which a proxy sends the signed token, if it is not Authorization.",
        form=Form(r"[A-Za-z0-9_-]+", "the name of a header, such as X-Forwarded-Access-Token"),
    )
    name_claim: str = _setting(
        Kind.TEXT,
        "email",
        "The claim that identifies a user. Users must not be able to choose it.",
        form=_WORD,
    )
    groups_claim: str = _setting(
        Kind.TEXT,
        "groups",
        "The claim with a user's groups, or its path: realm_access.roles.",
        form=_WORD,
    )
    authority_file: Path | None = _file(
        "A PEM file with the CA of the provider's certificate, if the system does not trust it."
    )


@dataclass(frozen=True, slots=True)
class OperationSettings:
    """The group `operation`."""

    log_level: str = _setting(
        Kind.CHOICE,
        "info",
        "The minimum severity of logged messages.",
        choices=("debug", "info", "warning", "error"),
    )
    log_format: str = _setting(
        Kind.CHOICE,
        "auto",
        "Human-readable text, or one JSON object per line. With auto, only a terminal gets text.",
        choices=("auto", "console", "json"),
    )
    ready_lag_entries: int = bounded(
        1000,
        0,
        100_000_000,
        "The maximum lag of a ready node. If more committed entries are unapplied, /readyz fails.",
    )
    error_budget_ms: int = bounded(
        5 * MINUTE_MS,
        SECOND_MS,
        DAY_MS,
        "If all operations time out for this long although the node knows a leader, the node "
        "exits, and its supervisor can restart it.",
    )
    error_budget_failures: int = bounded(
        100,
        1,
        1_000_000_000,
        "The minimum number of consecutive timeouts before the node exits, so that a few timeouts "
        "do not stop an idle node.",
    )
    events_history: int = bounded(
        100_000,
        0,
        2_000_000,
        "How many past events are kept, so that event streams can resume. A stream that needs "
        "older events receives resync instead.",
    )
    tracing: str = _setting(
        Kind.CHOICE,
        "off",
        "Whether to export OpenTelemetry traces, with OTLP over HTTP. Requires the package's "
        "`otel` extra.",
        choices=("off", "otlp"),
    )
    tracing_endpoint: str = _setting(
        Kind.TEXT, "http://127.0.0.1:4318/v1/traces", "Where to send traces.", form=_URL
    )
    backup_age_max_ms: int = bounded(
        0,
        0,
        366 * DAY_MS,
        "Warn if the last backup is missing, or older than this; 0 means no warning.",
    )


# The groups, with a description.
GROUPS: Mapping[str, str] = {
    "node": "The node's identity, data directory and peers.",
    "journal": "The Raft write-ahead log.",
    "checkpoint": "The state on disk, written in the background.",
    "history": "Ended runs on disk. Each node has its own history.db.",
    "consensus": "Leader election. Use the same values on all nodes, except while you change them.",
    "queue": "Operations waiting to be batched (group commit).",
    "reaper": "Due sessions and expired leases.",
    "http": "The REST and WebSocket APIs.",
    "login": "Single sign-on with an OIDC provider.",
    "operation": "Logging, tracing, and the error budget.",
}


def _settings(group: str, owner: type) -> Iterator[Setting]:
    """The fields of a class that are settings."""
    for declared in fields(owner):
        if (row := declared.metadata.get("setting")) is not None:
            yield Setting(group=group, name=declared.name, **row)
        elif (allowed := declared.metadata.get("range")) is not None:
            yield Setting(
                group=group,
                name=declared.name,
                kind=Kind.INTEGER,
                default=allowed.default,
                minimum=allowed.minimum,
                maximum=allowed.maximum,
                multiple_of=allowed.multiple_of,
                help=allowed.reason,
            )


TABLE: tuple[Setting, ...] = (
    *_settings("node", Membership),
    *_settings("node", NodeSettings),
    *_settings("journal", JournalSettings),
    *_settings("checkpoint", CheckpointSettings),
    *_settings("history", HistorySettings),
    *_settings("consensus", ConsensusSettings),
    *_settings("queue", QueueSettings),
    *_settings("reaper", ReplicaSettings),
    *_settings("http", HttpSettings),
    *_settings("login", LoginSettings),
    *_settings("operation", OperationSettings),
)

SETTINGS: Mapping[str, Setting] = {setting.full_name: setting for setting in TABLE}
