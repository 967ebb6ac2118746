"""The results of operations and batches that failed.

    Failure                    code                    outcome      retryable
    ├── UnsupportedVersion     unsupported_version     not_applied  no
    ├── Malformed              malformed               not_applied  no
    ├── SequenceExpired        sequence_expired        unknown      no
    ├── IncarnationSuperseded  incarnation_superseded  unknown      no
    ├── UnknownOperation       unknown_operation       not_applied  no
    ├── LimitExceeded          limit_exceeded          not_applied  by limit
    ├── OutOfRange             out_of_range            not_applied  no
    ├── StaleTerm              stale_term              not_applied  no
    ├── SessionNotFound        session_not_found       not_applied  no
    ├── LeaseLost              lease_lost              not_applied  no
    ├── WrongPhase             wrong_phase             not_applied  no
    ├── RevisionMismatch       revision_mismatch       not_applied  no
    ├── Skipped                skipped                 not_applied  yes
    ├── NotStale               not_stale               not_applied  no
    ├── KeyConflict            key_conflict            not_applied  no
    ├── UnseenMessages         unseen_messages         not_applied  no
    ├── NameConflict           name_conflict           not_applied  no
    ├── IdempotencyMismatch    idempotency_mismatch    not_applied  no
    └── TxnAborted             txn_aborted             not_applied  as its cause

Failures are values, not exceptions: like all results, they are stored in windows and checkpoints,
and are the same on all nodes. Inside the state machine, the exception `Refused` carries a failure.
*Retryable* means that the same request, unchanged, may succeed later.
"""

from dataclasses import dataclass, fields
from enum import StrEnum
from typing import ClassVar

# When one of these limits is reached, the same request may succeed later, after something was
# removed.
TEMPORARY_LIMITS = frozenset(
    {
        *("consumers", "max_active", "max_active_per_group", "max_sessions", "receipts"),
        *("state_bytes", "themes"),
    }
)


class Outcome(StrEnum):
    """Whether a failed operation may have been applied."""

    NOT_APPLIED = "not_applied"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Failure:
    """Why an operation or a whole batch failed."""

    code: ClassVar[str]
    outcome: ClassVar[Outcome] = Outcome.NOT_APPLIED

    @property
    def retryable(self) -> bool:
        """Whether the same request may succeed later."""
        return False


@dataclass(frozen=True, slots=True)
class UnsupportedVersion(Failure):
    """The batch has a newer format than this release can read."""

    code: ClassVar[str] = "unsupported_version"
    version: int
    supported: int

    def __str__(self) -> str:
        return f"batch format {self.version} is not supported; this node supports {self.supported}"


@dataclass(frozen=True, slots=True)
class Malformed(Failure):
    """Invalid bytes or an invalid value, which no correct client sends."""

    code: ClassVar[str] = "malformed"
    problem: str

    def __str__(self) -> str:
        return self.problem


@dataclass(frozen=True, slots=True)
class SequenceExpired(Failure):
    """The batch is older than the stored results, so it may have been applied."""

    code: ClassVar[str] = "sequence_expired"
    outcome: ClassVar[Outcome] = Outcome.UNKNOWN
    sequence: int
    floor: int

    def __str__(self) -> str:
        return f"sequence {self.sequence} is too old; results are kept only after {self.floor}"


@dataclass(frozen=True, slots=True)
class IncarnationSuperseded(Failure):
    """The proposer has restarted since it sent this batch. The batch may have been applied."""

    code: ClassVar[str] = "incarnation_superseded"
    outcome: ClassVar[Outcome] = Outcome.UNKNOWN
    incarnation: int
    current: int

    def __str__(self) -> str:
        return f"incarnation {self.incarnation} was superseded by {self.current}"


@dataclass(frozen=True, slots=True)
class UnknownOperation(Failure):
    """The operation is from a newer release, or does not exist."""

    code: ClassVar[str] = "unknown_operation"
    operation: int

    def __str__(self) -> str:
        return (
            f"the cluster does not support operation {self.operation} yet; it will do so a minute "
            "after all its nodes are upgraded"
        )


@dataclass(frozen=True, slots=True)
class LimitExceeded(Failure):
    """A limit of the state or of a theme's policy was exceeded."""

    code: ClassVar[str] = "limit_exceeded"
    limit: str
    value: int
    bound: int

    @property
    def retryable(self) -> bool:
        return self.limit in TEMPORARY_LIMITS

    def __str__(self) -> str:
        return f"{self.limit} cannot be {self.value}; the limit is {self.bound}"


@dataclass(frozen=True, slots=True)
class OutOfRange(Failure):
    """The new value of a limit or policy setting is outside its range."""

    code: ClassVar[str] = "out_of_range"
    setting: str
    value: int
    minimum: int
    maximum: int

    def __str__(self) -> str:
        return f"{self.setting} is between {self.minimum} and {self.maximum}, not {self.value}"


@dataclass(frozen=True, slots=True)
class StaleTerm(Failure):
    """A Tick, or a Store of the reaper, came from a leader of an earlier term."""

    code: ClassVar[str] = "stale_term"
    term: int
    current: int

    def __str__(self) -> str:
        return f"term {self.term} has ended; the current term is {self.current}"


@dataclass(frozen=True, slots=True)
class SessionNotFound(Failure):
    """No session has this id, or this theme and key."""

    code: ClassVar[str] = "session_not_found"

    def __str__(self) -> str:
        return "no such session"


@dataclass(frozen=True, slots=True)
class LeaseLost(Failure):
    """The caller no longer holds the session: its epoch is old, or the session is not active."""

    code: ClassVar[str] = "lease_lost"
    session_id: int
    epoch: int
    current_epoch: int

    def __str__(self) -> str:
        return (
            f"epoch {self.epoch} does not hold the session; "
            f"the newest epoch is {self.current_epoch}"
        )


@dataclass(frozen=True, slots=True)
class WrongPhase(Failure):
    """The transition table has no row for this operation in the session's phase."""

    code: ClassVar[str] = "wrong_phase"
    session_id: int
    phase: str
    operation: str

    def __str__(self) -> str:
        return f"{self.operation} is not possible while the session is {self.phase}"


@dataclass(frozen=True, slots=True)
class RevisionMismatch(Failure):
    """The session does not have the revision that the caller expected."""

    code: ClassVar[str] = "revision_mismatch"
    session_id: int
    revision: int
    current: int

    def __str__(self) -> str:
        return f"revision is {self.current}, not {self.revision}"


@dataclass(frozen=True, slots=True)
class Skipped(Failure):
    """An earlier operation on the same session failed, so this operation was not tried."""

    code: ClassVar[str] = "skipped"

    @property
    def retryable(self) -> bool:
        return True

    def __str__(self) -> str:
        return "an earlier operation on the same session has failed"


@dataclass(frozen=True, slots=True)
class NotStale(Failure):
    """The reaper tried to store a session whose lease was renewed in time."""

    code: ClassVar[str] = "not_stale"
    session_id: int
    deadline_ms: int

    def __str__(self) -> str:
        return f"the lease lasts until {self.deadline_ms} ms"


@dataclass(frozen=True, slots=True)
class KeyConflict(Failure):
    """Another session of the theme has this key."""

    code: ClassVar[str] = "key_conflict"
    holder_id: int
    phase: str

    def __str__(self) -> str:
        return f"another session has this key, and is {self.phase}"


@dataclass(frozen=True, slots=True)
class UnseenMessages(Failure):
    """The session cannot finish, because its holder has not seen all its messages."""

    code: ClassVar[str] = "unseen_messages"
    session_id: int
    count: int

    def __str__(self) -> str:
        return f"the session has {self.count} messages, and its holder has not seen all of them"


@dataclass(frozen=True, slots=True)
class NameConflict(Failure):
    """The theme already has a different name."""

    code: ClassVar[str] = "name_conflict"
    theme: int
    name: str

    def __str__(self) -> str:
        return f"theme {self.theme} has the name {self.name}"


@dataclass(frozen=True, slots=True)
class IdempotencyMismatch(Failure):
    """The idempotency key was used before, for a different operation."""

    code: ClassVar[str] = "idempotency_mismatch"

    def __str__(self) -> str:
        return "the idempotency key was used for a different operation"


@dataclass(frozen=True, slots=True)
class TxnAborted(Failure):
    """An operation of the transaction failed, so the transaction was rolled back."""

    code: ClassVar[str] = "txn_aborted"
    position: int
    cause: Failure

    @property
    def retryable(self) -> bool:
        return self.cause.retryable

    def __str__(self) -> str:
        return f"operation {self.position} of the transaction failed: {self.cause}"


FAILURES: tuple[type[Failure], ...] = (
    UnsupportedVersion,
    Malformed,
    SequenceExpired,
    IncarnationSuperseded,
    UnknownOperation,
    LimitExceeded,
    OutOfRange,
    StaleTerm,
    SessionNotFound,
    LeaseLost,
    WrongPhase,
    RevisionMismatch,
    Skipped,
    NotStale,
    KeyConflict,
    UnseenMessages,
    NameConflict,
    IdempotencyMismatch,
    TxnAborted,
)
FAILURE_BY_CODE = {failure.code: failure for failure in FAILURES}
FAILURE_FIELDS = {failure: tuple(one.name for one in fields(failure)) for failure in FAILURES}


class Refused(Exception):
    """Carries a `Failure` inside the state machine, which turns it into a result."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure)
        self.failure = failure


class DamagedStateError(Exception):
    """A checkpoint is damaged or incomplete, so its state cannot be used."""


class ImpossibleMoveError(RuntimeError):
    """A bug in the state machine: it tried a transition that is not in the table."""
