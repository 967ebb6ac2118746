"""Finds copies of the dicts and lists that a step has changed, such as `dict(order)`.

A replay skips the step, so it copies the unchanged value. A later step must have the same key in
both cases. So its checksums are computed from what a replay would pass.
"""

from collections.abc import Container, Iterator, Reversible
from contextlib import suppress
from operator import is_
from typing import Any

from ritornello.functions.values.mutations import Contents
from ritornello.values.unset import without_marks
from ritornello.values.writers import write

ITEMS_MAX = 100  # keys skip the items of longer dicts and lists, because encoding them is slow
_DEPTH_MAX = 5
_MISSING = object()

Edit = tuple[Any, Any]  # shallow copies of a dict or list, from before and after a step


def edits_in(before: Contents, result: bytes) -> Iterator[Edit]:
    """Find what a step has just changed.

    Skips values that the step has returned: a copy probably comes from that recorded result.
    """
    result = without_marks(result)
    for container, items in before:
        if type(container) in {dict, list} and items and 0 < len(container) <= ITEMS_MAX:
            with suppress(Exception):  # a user's class may raise anything
                # The snapshot of a dict lists its keys and values in turn.
                pairs = zip(items[::2], items[1::2], strict=True)
                original = dict(pairs) if type(container) is dict else items
                is_same = len(original) == len(container) and _is_copy(container, original)
                if not is_same and not (result[:1] in b"{[" and write(container) in result):
                    yield original, container.copy()


def as_in_replay(
    value: Any,  # noqa: ANN401 - any value
    edits: Reversible[Edit],
    changed: Container[int],
    depth: int = 0,
) -> Any:  # noqa: ANN401
    """Undo the edits in the copies that a value contains. `changed` has the originals, by id."""
    kind = type(value)
    if kind not in {dict, list, tuple} or id(value) in changed:
        return value
    if len(value) > ITEMS_MAX or depth > _DEPTH_MAX:
        return value

    # Undo the newest edit first. Keys that were added to a copy stay in it.
    for before, after in reversed(edits):
        if type(after) is kind and _is_copy(value, after):
            added = {key: value[key] for key in value if key not in after} if kind is dict else None
            value = before if added is None else before | added

    if kind is dict:
        return {
            key: as_in_replay(member, edits, changed, depth + 1) for key, member in value.items()
        }
    return kind(as_in_replay(member, edits, changed, depth + 1) for member in value)


def _is_copy(value: Any, original: Any) -> bool:  # noqa: ANN401 - two dicts, or two lists
    """Whether a value holds the same objects as the original. A dict may have more."""
    if type(original) is dict:
        return all(value.get(key, _MISSING) is member for key, member in original.items())
    return len(value) == len(original) and all(map(is_, value, original))
