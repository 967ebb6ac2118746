"""Exceptions that interrupt a run without being failures: `Later` and `Cancelled`."""

from collections.abc import Container, Iterable

from ritornello.common.interruptions import LaterBase, found_in
from ritornello.common.times import retry_after_of, seconds_of
from ritornello.fields import Seconds
from ritornello.models import SessionMessage
from ritornello.runs.records import CANCEL, NEEDS_DATABASE
from ritornello.verdicts import Store

_UNREACHABLE_S = 5
_UNIX_TIME_MIN_S = 10**9  # no delay is this long: over 31 years


class Later(LaterBase, Exception):  # the reference shows only public bases
    """Raise this in a handler, step or function to retry later. It does not count as a failure.

        if response.status_code == 429:
            raise ritornello.Later(response.headers.get("Retry-After") or "1m", group=True)

    `after` is a duration such as `"5m"`, or the value of a `Retry-After` header. The step or
    handler is then retried. With `group=True`, no other run or session of the same theme and group
    begins or continues until then. Those that are already executing are not interrupted.

    The failure count stays unchanged. A handler waits at least a second, and gets its messages
    again.
    """

    def __init__(self, after: Seconds, reason: str = "", *, group: bool = False) -> None:
        if isinstance(after, str):
            after = retry_after_of(after)
        is_number = isinstance(after, float) or str(after).strip().replace(".", "").isdigit()
        if seconds_of(after, "after") >= _UNIX_TIME_MIN_S and is_number:
            raise ValueError(
                f"after is {after}, which looks like a Unix time. Pass seconds from now: subtract "
                "time.time(), or pass a datetime"
            )
        super().__init__(after, reason)
        self.after = after
        self.reason = reason
        self.group = group

    def __str__(self) -> str:
        return self.reason or f"continue after {self.after}"


class Unreachable(Later):
    """The worker has never reached a database that the work uses: see `needs`."""

    verdict = Store(_UNREACHABLE_S, NEEDS_DATABASE, "shutdown")

    def __init__(self) -> None:
        super().__init__(_UNREACHABLE_S, NEEDS_DATABASE)


class Cancelled(BaseException):
    """The run was cancelled, or has passed its `deadline`.

    It is raised instead of the next step, sleep or wait. Undo the earlier steps in `finally` or in
    an `except` block, where steps work as usual.
    Like `asyncio.CancelledError`, this is not an `Exception`.
    """


def is_cancel_in(messages: Iterable[SessionMessage], taken: Container[int]) -> bool:
    """Whether one of the messages asks to cancel the run, and was not forgotten."""
    return any(message.name == CANCEL and message.number not in taken for message in messages)


def follows(error: BaseException | None, kind: type[BaseException]) -> bool:
    """Whether an error is of this class, or was raised while such an error was handled."""
    while error is not None and found_in(error, kind) is None:
        error = error.__context__
    return error is not None
