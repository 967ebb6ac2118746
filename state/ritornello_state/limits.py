"""All limits of the system: default, range and reason.

* `Limits` are part of the replicated state, because they affect the results of `apply`. These
  limits change with `SetLimits` operations and are stored in checkpoints, never in a node's
  settings.
* `NodeLimits` protect the memory and sockets of one node. These limits may differ between nodes.

An operation that exceeds a limit fails with `LimitExceeded`, which has the limit's name, the
value and the limit.
"""

from dataclasses import dataclass, field, fields
from typing import Any, Final, NamedTuple

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

SECOND_MS: Final = 1000
MINUTE_MS: Final = 60 * SECOND_MS
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS
YEAR_MS: Final = 365 * DAY_MS

# Fixed by the formats and ids, so these are not settings.
THEME_MAX: Final = 2**32 - 1
PRIORITY_MAX: Final = 2**16 - 1
PRIORITY_DEFAULT: Final = 128  # a cached int of CPython; larger ones need 32 bytes per session
SEQUENCE_MAX: Final = 2**63 - 1
TIME_MAX_MS: Final = 2**48 - 1  # the year 10889; sums still fit in 64 bits
COUNTER_MAX: Final = 2**48 - 1
PROPOSER_CHARS_MAX: Final = 64
NAME_CHARS_MAX: Final = 100  # limits the names of themes, messages, values and groups
LINK_TARGETS_MAX: Final = 1000  # targets in one Link
SESSION_VALUES_MAX: Final = 1000  # all values are dropped with their session, in one step
# A session that nobody holds gets no more notices than this. Its next holder asks with Link anyway.
UNREAD_NOTICES_MAX: Final = 1000
RETURNS_MAX: Final = 5  # times in a row that an interrupted session keeps its place in the queue
WORKERS_MAX: Final = 16_384
WORKER_FUNCTIONS_MAX: Final = 4096
WORKER_ID_BYTES_MAX: Final = 1024
WORKER_CHARS_MAX: Final = 200  # limits a worker's name, host and release
WORKER_RENEWS_MS: Final = 30 * SECOND_MS
WORKER_EXPIRES_MS: Final = 90 * SECOND_MS
WORKER_GRACE_MS: Final = 45 * SECOND_MS  # the least time that a worker has under a new leader
DECLARATION_BYTES_MAX: Final = 64 * KIB
LIVE_DECLARATIONS_MAX: Final = 100  # per function
EARLIER_DECLARATIONS: Final = 8  # declarations without a worker that a function keeps
REMOVED_CALL_BYTES_MAX: Final = 2 * KIB  # the call of a removed schedule is kept up to this size
# W3C Trace Context, 3.2 and 3.3: 55 + 1 + 512; a checksum: 2 + 16; a parent: 1 + 16
TRACE_BYTES_MAX: Final = 603

# Overheads that are added to the bytes of data, keys, traces and reasons. They are constants, not
# measurements, because nodes with different Python versions must get the same size.
SESSION_OVERHEAD_BYTES: Final = 700
CHUNK_OVERHEAD_BYTES: Final = 64
HISTORY_OVERHEAD_BYTES: Final = 200
MESSAGE_OVERHEAD_BYTES: Final = 300
GROUP_OVERHEAD_BYTES: Final = 300  # per session that has a group
VALUE_OVERHEAD_BYTES: Final = 400
# A notice has a fixed size, so the number of notices gives their total size.
NOTICE_BYTES: Final = 332
INBOX_BYTES: Final = 200  # per session that has had messages
START_OVERHEAD_BYTES: Final = 300
STARTS_CHUNKS: Final = 4  # the starts of one session may have this many times `chunk_bytes`
SUPERSEDED_BYTES: Final = 400  # per result that has lost its key to a `start`
BUNDLE_OVERHEAD_BYTES: Final = 300
PACE_BYTES: Final = 400
LINK_BYTES: Final = 500
PARENT_BYTES: Final = 200  # per session that has made links
FUNCTION_BYTES: Final = 500 + REMOVED_CALL_BYTES_MAX
DECLARATION_OVERHEAD_BYTES: Final = 400
WORKER_OVERHEAD_BYTES: Final = 1000
DECLARED_BYTES: Final = 200  # per function of a worker
ERASED_MAX: Final = 1000  # sessions in one Erase, which must not delay other batches for long
FREE_NOTES_MAX = 21  # cleanup notes of a run that do not count in `session_chunks`
DELETION_BYTES: Final = 400  # less than a session, so removing a session always frees space
RECEIPT_OVERHEAD_BYTES: Final = 500  # per result in the receipt
SHORTENED_MAX: Final = 1000  # results in one ShortenKeep, for the same reason as `ERASED_MAX`
# A RemoveMany with this many sessions, and bytes of results, fits into the smallest batch.
REMOVED_MAX: Final = 1024
MERGED_RESULTS_BYTES: Final = 24_000

# The work of one log entry: see `Tables.page_left` and `Lifecycle.find`.
MESSAGES_PER_RECORD: Final = 8  # passing over so many messages takes as long as one item of a page
BUNDLE_MESSAGES: Final = 64

SMALL_RESULT_BYTES: Final = 3000  # a larger result may stay unpacked

# What a small result counts at levels 10 and 11: see `size_accounting`. Nodes of earlier releases
# count the same, so these values must not change.
RESULT_OVERHEAD_BYTES: Final = 230
RESULT_HISTORY_BYTES: Final = 20  # per history entry; a result has at least one entry
RESULT_KEY_BYTES: Final = 80
# Replaces `DELETION_BYTES`, so that a deletion stays smaller than a result.
RESULT_DELETION_BYTES: Final = 240

# The overheads of a small result from level 12 on. `benchmarks.memory` measures what it needs.
DENSE_OVERHEAD_BYTES: Final = 100
DENSE_HISTORY_BYTES: Final = 10
DENSE_KEY_BYTES: Final = 12
DENSE_GROUP_BYTES: Final = 80  # 10 to 140 are needed: only the groups of one theme share a block
DENSE_DELETION_BYTES: Final = 100

# From level 10 on, a cluster with functions reserves a part of `state_bytes` for open runs.
STARTS_PERCENT: Final = 90  # new runs may fill this much
# Messages and children may fill this much, because open runs need them in order to end.
FOLLOW_UPS_PERCENT: Final = 95

# From level 13 on, holders have headroom above `state_bytes`: see `capacity`.
HOLDERS_WORK_PERCENT: Final = 105  # for the sessions and messages in their transactions
HOLDERS_PERCENT: Final = 110  # for their own data
# A backlog of small sessions can grow by more than a tenth before any of them ends. Some of this
# growth fits into `SESSION_OVERHEAD_BYTES`, of which a stored session uses only about half.
GROWTH_BYTES: Final = 1_024  # further headroom per open session
GROWTH_MAX_PERCENT: Final = 60  # because holders can add sessions, and so add headroom
# Below level 15, few messages keep their `start`, so a backlog grows less.
OLD_GROWTH_BYTES: Final = 512
OLD_GROWTH_MAX_PERCENT: Final = 50
# Idempotency keys expire by themselves, but would use up the headroom of a small state at once.
EXEMPT_RECEIPTS_BYTES: Final = 16 * MIB

# How long a parked message is kept: long enough for somebody to notice it after a holiday.
PARKED_MESSAGE_KEEP_MS: Final = 30 * DAY_MS
# From level 14 on, verdicts have a bound too: see `capacity` and `histories`.
# While a theme overflows, holders get this much more, because its results have used their headroom.
OVERFLOW_PERCENT: Final = 40
SHORT_HISTORY_ENTRIES: Final = 3  # the last success, the failures since, and the newest entry


class Range(NamedTuple):
    """Default, allowed values and reason of a setting."""

    default: int
    minimum: int
    maximum: int
    reason: str
    multiple_of: int = 1
    since: int = 1  # the first level that has this setting


def bounded(
    default: int, minimum: int, maximum: int, reason: str, multiple_of: int = 1, since: int = 1
) -> Any:  # noqa: ANN401 - a dataclass field stands for its value
    """A dataclass field with a `Range` in its metadata."""
    reason = " ".join(reason.split())
    return field(
        default=default,
        metadata={"range": Range(default, minimum, maximum, reason, multiple_of, since)},
    )


def ranges(owner: type) -> dict[str, Range]:
    """Map the field names of a class to their ranges. All fields must come from `bounded`."""
    return {setting.name: setting.metadata["range"] for setting in fields(owner)}


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits in the replicated state: equal on all nodes at the same log index."""

    batch_bytes: int = bounded(
        4 * MIB,
        64 * KIB,
        64 * MIB,
        """A batch is one log entry, of which a node has several copies in memory. Sending it must
        take less than the election timeout.""",
    )
    batch_operations: int = bounded(
        4096, 1, 65_536, "While a node applies a batch, it serves no requests."
    )
    batch_acquired: int = bounded(
        16_384,
        1,
        1_048_576,
        """Sessions that one batch delivers or releases. This also limits how long the batch takes,
        and the size of its stored results.""",
    )
    txn_operations: int = bounded(128, 1, 4096, "A transaction keeps data for its rollback.")
    chunk_bytes: int = bounded(MIB, 1, 16 * MIB, "A chunk is written and sent in one piece.")
    session_bytes: int = bounded(
        16 * MIB,
        1,
        GIB,
        """A session is read in one response. The limit also applies to the total size of the
        sessions that one Acquire delivers.""",
    )
    session_chunks: int = bounded(
        10_000,
        1,
        1_000_000,
        """Each chunk needs a row in the database and an object in memory. Also limits messages.""",
    )
    key_bytes: int = bounded(256, 1, 4096, "Keys are in an index in memory.")
    consumer_bytes: int = bounded(
        160,
        1,
        256,
        """A consumer's name consists of the node's id (64), its incarnation (13 digits) and a name
        from the front end, which may have 64 bytes or more.""",
    )
    reason_chars: int = bounded(256, 0, 4096, "Reasons are kept in the history of each session.")
    history_entries: int = bounded(
        32, 1, 1024, "History entries of a session. A theme with a high max_attempts keeps more."
    )
    repeat_after_ms: int = bounded(
        10 * YEAR_MS, 1, 100 * YEAR_MS, "A longer delay is probably a mistake in the unit."
    )
    themes: int = bounded(65_536, 1, 1_048_576, "Each theme has a policy, an index and counters.")
    consumers: int = bounded(
        262_144, 1, 16_777_216, "Each consumer that holds a session is a record."
    )
    acquire_count: int = bounded(
        1024, 1, 16_384, "Sessions that one Acquire can deliver, or one Release can store."
    )
    acquire_themes: int = bounded(256, 1, 4096, "Themes in one Acquire.")
    proposers: int = bounded(
        1024, 3, 65_536, "Nodes that have ever sent a batch, including removed nodes."
    )
    window_batches: int = bounded(
        32, 1, 1024, "Batches of a node whose results are kept; must exceed the number in flight."
    )
    window_results: int = bounded(
        131_072, 1, 1_048_576, "Results kept for a node. The last batch always keeps its results."
    )
    receipts: int = bounded(1_000_000, 0, 100_000_000, "Idempotency keys remembered at a time.")
    receipt_bytes: int = bounded(
        256, 1, 4096, "Length of an idempotency key. The keys are in an index in memory."
    )
    receipt_expires_after_ms: int = bounded(
        7 * DAY_MS, 1, YEAR_MS, "How long an idempotency key can be remembered."
    )
    tick_page: int = bounded(
        4096,
        1,
        65_536,
        """The size of a page, which bounds each kind of work in one log entry, such as sessions
        that become ready, or messages that are parked. The next Tick continues with the rest. A new
        cluster sets 1024.""",
    )
    state_bytes: int = bounded(
        4 * GIB,
        MIB,
        1024 * GIB,
        """Data, keys, histories, idempotency keys and overheads. Above the limit, operations that
        add data are rejected, but a session can always be ended. Holders have headroom above it,
        so that a full cluster drains.""",
    )


@dataclass(frozen=True, slots=True)
class NodeLimits:
    """Limits of one node, outside the replicated state. Enforced by `cluster` and `api`."""

    intake_operations: int = bounded(
        65_536,
        1,
        16_777_216,
        "How many operations may wait for a batch. Further operations are rejected as overloaded. "
        "Heartbeats and operations that end a session have twice the capacity.",
    )
    intake_bytes: int = bounded(
        64 * MIB, MIB, 16 * GIB, "How many bytes of operations may wait for a batch."
    )
    connections: int = bounded(
        10_000,
        1,
        1_000_000,
        "The maximum number of client connections. The server lowers it if the file descriptor "
        "limit is too low, and logs that at startup. /livez, /readyz and /metrics respond even at "
        "the maximum.",
    )
    websocket_frame_bytes: int = bounded(
        4 * MIB, 64 * KIB, 64 * MIB, "The maximum size of a WebSocket frame."
    )


LIMITS: Final = Limits()
LIMIT_RANGES: Final = ranges(Limits)
NODE_LIMIT_RANGES: Final = ranges(NodeLimits)
