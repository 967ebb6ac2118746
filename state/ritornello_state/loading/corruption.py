"""Checks for the values of a checkpoint, and the error that names a damaged item."""

from typing import Any

from ritornello_state.errors import DamagedStateError

_KINDS = (
    *("META", "theme", "consumer", "window", "answers", "receipt", "session", "message"),
    *("name", "group", "value", "parent", "link", "function", "declaration", "worker", "pulse"),
    *("deletion", "turn", "inbox", "start", "superseded", "old_pace", "pace", "reindexing"),
    *("bundle", "CHECK"),
)


def checked_int(value: Any, maximum: int) -> int:  # noqa: ANN401 - any value, to be checked
    """Return the value. Raises ValueError unless it is an int from 0 to `maximum`."""
    if type(value) is not int or not 0 <= value <= maximum:
        raise ValueError(f"{str(value)[:64]} is not an int between 0 and {maximum}")
    return value


def require(holds: bool, problem: str) -> None:  # noqa: FBT001
    if not holds:
        raise ValueError(problem)


def damaged(kind: object, identity: object, problem: object) -> DamagedStateError:
    """The error for an item. Its kind and identity may be damaged too."""
    word = _KINDS[kind] if isinstance(kind, int) and 0 <= kind < len(_KINDS) else "item"
    try:
        return DamagedStateError(f"{word} {str(identity)[:64]}: {problem}")
    except ValueError:  # Python refuses to print very long ints
        return DamagedStateError(f"{word}: {problem}")
