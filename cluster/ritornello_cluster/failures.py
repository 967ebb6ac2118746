"""Failures of operations in the cluster, before the state machine has answered.

These failures extend the classes of `ritornello_state.errors`, so callers handle only one kind of
failure:

    Failure
    ├── ... of the state machine, see ritornello_state.errors
    ├── TimedOut        timed_out        not_applied or unknown  retryable
    ├── NoLeader        no_leader        not_applied             retryable, at another node
    ├── Stopping        stopping         not_applied or unknown  retryable, at another node
    ├── TooLarge        too_large        not_applied             no
    └── NoRoom          limit_exceeded   not_applied             retryable

`OperationError` wraps any of them where an exception is easier to use.
"""

from dataclasses import dataclass
from typing import ClassVar

from ritornello_state import Failure, Outcome


@dataclass(frozen=True, slots=True)
class NoLeader(Failure):
    """This node has had no leader for longer than an election takes.

    Another node may have a leader.
    """

    code: ClassVar[str] = "no_leader"
    retryable: ClassVar[bool] = True
    reason: str

    def __str__(self) -> str:
        return f"this node cannot serve requests now: {self.reason}"


@dataclass(frozen=True, slots=True)
class Undecided(Failure):
    """Base of the failures that end a wait before the cluster has answered."""

    retryable: ClassVar[bool] = True
    was_sent: bool  # if True, the operation may have been applied, or may still be applied later

    @property
    def outcome(self) -> Outcome:  # type: ignore[override]  # depends on the instance
        return Outcome.UNKNOWN if self.was_sent else Outcome.NOT_APPLIED


@dataclass(frozen=True, slots=True)
class TimedOut(Undecided):
    """The deadline passed before the operation was sent, or before it was answered."""

    code: ClassVar[str] = "timed_out"
    waited_ms: int

    def __str__(self) -> str:
        return f"no response within {self.waited_ms} ms; the operation's outcome is {self.outcome}"


@dataclass(frozen=True, slots=True)
class Stopping(Undecided):
    """This node is stopping, or has failed. Use another node."""

    code: ClassVar[str] = "stopping"
    reason: str

    def __str__(self) -> str:
        return f"this node is not available: {self.reason}"


@dataclass(frozen=True, slots=True)
class TooLarge(Failure):
    """An operation is larger than the limit for a batch."""

    code: ClassVar[str] = "too_large"
    size_bytes: int
    bound: int

    def __str__(self) -> str:
        return f"the operation has {self.size_bytes} bytes; the limit is {self.bound}"


@dataclass(frozen=True, slots=True)
class NoRoom(Failure):
    """The operation writes data, but a majority has too little space on its disks for it."""

    code: ClassVar[str] = "limit_exceeded"
    retryable: ClassVar[bool] = True
    is_for_all: ClassVar[bool] = True  # whether changes of existing sessions are refused too
    problem: str
    limit: str = "disk_bytes"

    def __str__(self) -> str:
        return self.problem


@dataclass(frozen=True, slots=True)
class NoRoomForSessions(NoRoom):
    """Only new sessions and messages are refused."""

    is_for_all: ClassVar[bool] = False


class OperationError(Exception):
    """An operation failed. `failure` has the code, the outcome and whether it can be retried."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(f"{failure.code}: {failure}")
        self.failure = failure


class ClusterError(Exception):
    """Base of the errors that keep a node from starting or running."""


class SettingsError(ClusterError):
    """Invalid settings. The message names the setting, and says how to correct it."""


class MisalignedError(ClusterError):
    """The journal and the checkpoint do not fit together."""


class RemovedError(ClusterError):
    """This node was removed from its cluster."""


class MembersError(ClusterError):
    """The requested change of the list of members is not possible."""
