"""The reason that a handler's error leaves in its session's history."""

from ritornello.common.unawaited import MissingAwait
from ritornello.errors import DeadlineExceeded, LimitExceeded


def failure_reason(error: BaseException) -> str:
    """What the cluster may store of an error: its type, because a message may contain data."""
    if isinstance(error, MissingAwait):
        return str(error).partition(",")[0]
    if isinstance(error, DeadlineExceeded) and isinstance(error.__cause__, LimitExceeded):
        return f"LimitExceeded ({error.__cause__.limit})"  # the client has waited for room
    return type(error).__qualname__
