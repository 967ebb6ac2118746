"""Verdicts: the values that a handler returns to end its session."""

from dataclasses import dataclass, field

from ritornello.common.made_verdicts import note_made
from ritornello.fields import Seconds, StoreCause, Value


@dataclass(frozen=True, slots=True)
class Remove:
    """Verdict: acknowledge the work as done, and delete the session."""


@dataclass(frozen=True, slots=True)
class Finish:
    """Verdict: the work is done, and has a result.

    For the retention period `keep`, the session keeps its key, and the result is its only chunk.
    The default is the handler's `keep`, or else a day. With `keep=0`, no client gets the result,
    not even a waiting client.
    """

    result: Value = b""
    keep: Seconds | None = None
    # For handlers without `Session.receive`: with a message of this number, the session stays open.
    seen: int | None = None

    def __post_init__(self) -> None:
        note_made(self)


@dataclass(frozen=True, slots=True)
class Store:
    """Verdict: reschedule the session, with the delay or due time in `after`.

    Without `after` and `seen`, the theme's policy decides when. With `pause_group`, no session of
    the same group is delivered until this one is due.

    After `Session.receive`, the session also wakes for its next message, unless the cause is
    `failed` or `shutdown`. Handlers without `receive` can ask for that with `seen`: the number of
    their last message, plus 1.

    `state` replaces the session's data in the same step, so the next delivery gets it as its
    payload. The session then waits for its next message, or until `after`. Without `receive`,
    `after` is required: pass 0 to continue at once.
    """

    after: Seconds | None = None
    reason: str = ""
    cause: StoreCause = "requested"
    seen: int | None = None
    pause_group: bool = False
    state: object = field(default=None, kw_only=True, repr=False, hash=False)

    def __post_init__(self) -> None:
        is_plain = self.cause == "requested" and self.seen is None and not self.pause_group
        if self.state is not None and not is_plain:
            raise ValueError("`state` cannot be combined with `cause`, `seen` or `pause_group`")
        note_made(self)


@dataclass(unsafe_hash=True)
class Park(Exception):
    """Verdict: dead-letter the session. It keeps its data until it is unparked or removed.

    Handlers can return or raise a `Park`. Durable functions must raise it.
    """

    reason: str = ""

    def __post_init__(self) -> None:
        note_made(self)

    def __str__(self) -> str:
        return str(self.reason)


Verdict = Remove | Finish | Store | Park
