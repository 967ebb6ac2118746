"""Finds copies of the dicts and lists that a step has changed, such as `dict(order)`.

A replay skips the step, so there the copy is one of the unchanged value. A later step must have the
same key in both cases. So its checksums are computed from what a replay would pass.
"""

from collections.abc import Container, Iterator, Reversible
from contextlib import suppress
from operator import is_
from typing import Any

from ritornello.functions.values.mutations import Contents
from ritornello.functions.values.readers import write

ITEMS_MAX = 100  # keys skip the items of longer dicts and lists, because encoding them is slow
_DEPTH_MAX = 5
_MISSING = object()

Edit = tuple[Any, Any]  # shallow copies of a dict or list, from before and after a step


def edits_in(before: Contents, result: bytes) -> Iterator[Edit]:
    """Find what a step has just changed.

    If it has also returned a value, a copy is probably one of that result, which a replay has too.
    """
    for one, items in before:
        if type(one) in {dict, list} and items and 0 < len(one) <= ITEMS_MAX:
            with suppress(Exception):  # of any class
                pairs = zip(items[::2], items[1::2], strict=True)
                was = dict(pairs) if type(one) is dict else items
                is_same = len(was) == len(one) and _is_copy(one, was)
                if not is_same and not (result[:1] in b"{[" and write(one) in result):
                    yield was, one.copy()


def as_in_replay(
    value: Any,  # noqa: ANN401 - of any type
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
    for before, after in reversed(edits):
        if type(after) is kind and _is_copy(value, after):
            added = {key: value[key] for key in value if key not in after} if kind is dict else None
            value = before if added is None else before | added
    if kind is dict:
        return {key: as_in_replay(one, edits, changed, depth + 1) for key, one in value.items()}
    return kind(as_in_replay(one, edits, changed, depth + 1) for one in value)


def _is_copy(value: Any, of: Any) -> bool:  # noqa: ANN401 - two dicts, or two lists
    """Whether a value has the very items of another one. A dict may have more."""
    if type(of) is dict:
        return all(value.get(key, _MISSING) is one for key, one in of.items())
    return len(value) == len(of) and all(map(is_, value, of))
