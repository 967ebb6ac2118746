"""What workers know of `Later`. Journals name its module, so it stays in `functions`."""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import TypeVar

from ritornello.common.made_verdicts import note_made
from ritornello.common.times import seconds_of

E = TypeVar("E", bound=BaseException)

_LATER_MAX_S = 10 * 365 * 86_400  # the cluster's default limit


class LaterBase(Exception):
    """The base of `Later`."""

    after: float | timedelta | datetime | str
    reason: str
    group: bool

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        note_made(self)


def delay_of(later: LaterBase, now_s: float | None = None) -> float:
    """The delay in seconds, cut to what a cluster accepts."""
    return min(seconds_of(later.after, "after", now_s), _LATER_MAX_S)


def first_of(errors: Iterable[E | None]) -> E | None:
    """The first that is not None. An error can be false, as an empty list of problems is."""
    return next((error for error in errors if error is not None), None)


def found_in(error: BaseException | None, kind: type[E]) -> E | None:
    """The error itself if it is of this kind, or the first such error in its group."""
    if isinstance(error, BaseExceptionGroup):
        return first_of(found_in(inner, kind) for inner in error.exceptions)
    return error if isinstance(error, kind) else None


def is_only(error: BaseException | None, kind: type[BaseException]) -> bool:
    """Whether an error is of this kind, or a group that has no other errors."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_only(inner, kind) for inner in error.exceptions)
    return isinstance(error, kind)


def only_in(error: BaseException | None, kind: type[E]) -> E | None:
    """Like `found_in`, but None if the group has an error of another kind too."""
    return found_in(error, kind) if is_only(error, kind) else None
