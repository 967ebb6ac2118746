"""Prepares a failed call's error. It keeps only the user's frames, unless the client has a bug."""

from collections.abc import Iterator
from types import TracebackType

from ritornello.errors import RitornelloError

_PACKAGE = __name__.partition(".")[0]
# Errors that the client raises on purpose. Other errors are bugs, and keep the client's frames.
_CALLERS = (RitornelloError, RuntimeError, TypeError, ValueError)


def hide_ours(error: BaseException) -> None:
    """Remove the client's frames from an error and from its causes."""
    for cause in causes_of(error):
        cause.with_traceback(_shorten(cause))  # a frozen dataclass refuses an assignment


def exit_error(error: SystemExit, caller: str = "a function") -> RuntimeError:
    """Turn a `SystemExit` into an error: otherwise each attempt would end another worker."""
    return RuntimeError(f"{caller} must not call exit({error}): return, or raise an error")


def drop_frames(error: BaseException) -> None:
    """Free the variables of a failed call.

    The error and its frames refer to each other, and an idle worker collects no garbage.
    """
    for cause in causes_of(error):
        cause.with_traceback(None)


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """An error, and all errors that its traceback shows."""
    seen: set[int] = set()  # ids of errors, because an error may have no hash
    unvisited: list[BaseException | None] = [error]
    while unvisited:
        cause = unvisited.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        unvisited += [cause.__cause__, cause.__context__]
        if isinstance(cause, BaseExceptionGroup):
            unvisited += cause.exceptions


def _shorten(error: BaseException) -> TracebackType | None:
    """The traceback without the client's frames. A bug of the client keeps all frames."""
    entries = list(_entries(error.__traceback__))
    user_entries = [entry for entry in entries if not _is_ours(entry)]
    if entries and _is_ours(entries[-1]) and not isinstance(error, _CALLERS):
        return error.__traceback__

    following: TracebackType | None = None
    for entry in reversed(user_entries):
        entry.tb_next = following
        following = entry
    return following


def _entries(entry: TracebackType | None) -> Iterator[TracebackType]:
    while entry is not None:
        yield entry
        entry = entry.tb_next


def _is_ours(entry: TracebackType) -> bool:
    name = str(entry.tb_frame.f_globals.get("__name__"))
    return name.partition(".")[0] == _PACKAGE
