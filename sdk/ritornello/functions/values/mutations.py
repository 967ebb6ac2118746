"""Finds the lists, dicts and data objects that a step changes.

A replay skips the step, so these values differ there. Keys of later steps must not depend on them.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from itertools import chain, islice
from operator import is_
from types import MemberDescriptorType
from typing import Any

import msgspec

_ITEMS_MAX = 2_000  # the limit for one value, because a key covers only the value's beginning
LEAVES = frozenset((str, int, float, bool, bytes, type(None)))
_COLLECTIONS = (list, tuple, set, frozenset)

Contents = list[tuple[Any, list[Any]]]
"""A value and the containers in it, each with its items."""


def contents_of(value: Any) -> Contents:  # noqa: ANN401 - any value
    """List the containers of a value, in the order of its JSON."""
    contents: Contents = []
    pending = [value]
    capacity = _ITEMS_MAX
    while pending and capacity > 0:
        container = pending.pop()
        try:
            if (items := items_of(container)) is None:
                continue
            members = [*islice(items, capacity)]
        except Exception:  # noqa: BLE001 - a user's class must not fail a step that is done
            members = []

        contents.append((container, members))
        pending += [member for member in reversed(members) if type(member) not in LEAVES]
        capacity -= len(members) + 1
    return contents


def items_of(value: Any) -> Iterable[Any] | None:  # noqa: ANN401 - any value
    """Return the items or fields of a container. None for other values."""
    kind: Any = type(value)  # `isinstance` would evaluate a lazy object
    if issubclass(kind, dict):
        return chain.from_iterable(dict.items(value))
    if issubclass(kind, _COLLECTIONS):
        items: Iterable[Any] = value
        return items

    if (names := _fields_of(kind)) is None:
        return None
    # For other fields than slots, `getattr` could make an ORM ask its database.
    attributes = getattr(value, "__dict__", {})
    slots = _slots_of(kind)
    return (getattr(value, name, None) if name in slots else attributes.get(name) for name in names)


@lru_cache(1024)
def _slots_of(kind: Any) -> frozenset[str]:  # noqa: ANN401 - any type
    members = chain.from_iterable(vars(base).items() for base in kind.__mro__)
    return frozenset(name for name, member in members if type(member) is MemberDescriptorType)


@lru_cache(1024)
def _fields_of(kind: Any) -> tuple[str, ...] | None:  # noqa: ANN401 - any type
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(field.name for field in kind.__attrs_attrs__)
    for name in ("__dataclass_fields__", "model_fields"):
        if isinstance(fields := getattr(kind, name, None), dict):
            return tuple(fields)
    return None


def reachable_by(step: partial[Any]) -> dict[str, Contents]:
    """Find what a step may change: its arguments, its object, and the variables of its closure."""
    reachable = {}
    for name, value in values_of(step):
        if type(value) in LEAVES:
            continue
        if contents := contents_of(value):
            reachable[str(name)] = contents
    return reachable


def values_of(step: partial[Any]) -> Iterator[tuple[object, Any]]:
    yield from enumerate(step.args)
    yield from step.keywords.items()
    call: Any = step.func
    yield "self", getattr(call, "__self__", None)
    if cells := getattr(call, "__closure__", None):
        for name, cell in zip(call.__code__.co_freevars, cells, strict=True):
            try:
                yield f".{name}", cell.cell_contents
            except ValueError:  # the variable has no value yet
                continue


def is_argument(name: str) -> bool:
    """Whether a name from `reachable_by` is neither the step's object nor a variable."""
    return name != "self" and not name.startswith(".")


def surroundings_in(reachable: dict[str, Contents]) -> list[Any]:
    """List the plain items of a step's object and closure, from the result of `reachable_by`."""
    return [
        leaf
        for name, contents in reachable.items()
        if not is_argument(name)
        for container, items in contents
        if not issubclass(type(container), set | frozenset)  # each process has its own order
        for leaf in items
        if type(leaf) in LEAVES
    ]


def changed_in(before: dict[str, Contents]) -> tuple[str, ...]:
    """Name those results of `reachable_by` that have changed since."""
    return tuple(name for name, contents in before.items() if not _is_same(contents))


def _is_same(before: Contents) -> bool:
    now = contents_of(before[0][0])
    if len(now) != len(before):
        return False
    return all(
        len(old) == len(new) and all(map(is_, old, new))
        for (_, old), (_, new) in zip(before, now, strict=True)
    )
