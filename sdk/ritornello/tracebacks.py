"""Shortens tracebacks to the user's own frames, unless the error is a bug of the client."""

from collections.abc import Iterator
from types import TracebackType

from ritornello.errors import RitornelloError

_PACKAGE = __name__.partition(".")[0]
# Errors that the client raises on purpose. Other errors are bugs, and keep the client's frames.
_CALLERS = (RitornelloError, RuntimeError, TypeError, ValueError)


def hide_ours(error: BaseException) -> None:
    """Remove the client's frames from an error and from its causes."""
    for one in causes_of(error):
        one.__traceback__ = _shown(one)


def drop_frames(error: BaseException) -> None:
    """Free the variables of a failed call.

    The error and its frames refer to each other, and an idle worker collects no garbage.
    """
    for one in causes_of(error):
        one.__traceback__ = None


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """An error, and all errors that its traceback shows."""
    seen: set[int] = set()  # ids of errors, because an error may have no hash
    left: list[BaseException | None] = [error]
    while left:
        one = left.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        yield one
        left += [one.__cause__, one.__context__]
        if isinstance(one, BaseExceptionGroup):
            left += one.exceptions


def _shown(error: BaseException) -> TracebackType | None:
    found = list(_places(error.__traceback__))
    theirs = [one for one in found if not _is_ours(one)]
    if found and _is_ours(found[-1]) and not isinstance(error, _CALLERS):
        return error.__traceback__
    following: TracebackType | None = None
    for one in reversed(theirs):
        one.tb_next = following
        following = one
    return following


def _places(found: TracebackType | None) -> Iterator[TracebackType]:
    while found is not None:
        yield found
        found = found.tb_next


def _is_ours(place: TracebackType) -> bool:
    name = str(place.tb_frame.f_globals.get("__name__"))
    return name.partition(".")[0] == _PACKAGE
