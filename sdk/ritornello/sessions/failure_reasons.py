"""The reason that a handler's error leaves in its session's history."""

from contextlib import suppress
from operator import attrgetter

from ritornello.common.unawaited import MissingAwait
from ritornello.errors import DeadlineExceeded, LimitExceeded

_HTTP = range(100, 600)
_NUMBERS = (
    ("HTTP", attrgetter("status_code"), _HTTP),
    ("HTTP", attrgetter("status"), _HTTP),
    ("HTTP", attrgetter("response.status_code"), _HTTP),
    ("errno", attrgetter("errno"), range(-99_999, 100_000)),
)


def failure_reason(error: BaseException) -> str:
    """What the cluster may store of an error: its kind, because a message may contain data."""
    if isinstance(error, MissingAwait):
        return str(error).partition(",")[0]
    if isinstance(error, DeadlineExceeded) and isinstance(error.__cause__, LimitExceeded):
        return f"LimitExceeded ({error.__cause__.limit})"  # the client has waited for room
    return kind_of_error(error)


def kind_of_error(error: BaseException) -> str:
    """The type with its HTTP status or `errno`, if any, as in `HTTPError (HTTP 401)`."""
    name = type(error).__qualname__
    for label, read, valid in _NUMBERS:
        with suppress(Exception):  # the attribute is missing, or is a property that fails
            number = read(error)
            if isinstance(number, int) and int(number) in valid:
                return f"{name} ({label} {int(number)})"
    return name
