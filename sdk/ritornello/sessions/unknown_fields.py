"""Keeps the stored fields that a worker's classes lack, as after a rollback, when it saves a state.

The state keeps its own. An object inside it keeps them only if it is unchanged: a new street must
not get the old flat number.
"""

from codecs import BOM_UTF8
from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Any, NamedTuple

from ritornello.values.changes import _ABSENT, _item, _names_by_key, _pairs, dropped_fields
from ritornello.values.data import PayloadType
from ritornello.values.encoding import NotKept
from ritornello.values.kinds import Kind, fields_in
from ritornello.values.unset import decode_with_marks, decode_without_unset, write_with_marks
from ritornello.values.writers import write


class _Part(NamedTuple):
    """A part of a state, as `plain` JSON values and as the `value` that the worker reads."""

    plain: Any
    value: Any


def with_unknown_fields(chunk: bytes, stored: bytes, payload_type: PayloadType) -> bytes:
    """Add the unknown fields of the stored payload to its successor. Raises `NotKept`."""
    if not payload_type.unknown_fields(stored):
        return chunk

    old = _Part(decode_without_unset(stored.removeprefix(BOM_UTF8)), payload_type.read(stored))
    new = _Part(decode_with_marks(chunk), payload_type.read(chunk))
    _carry_over(old, new, payload_type.kind, is_root=True)
    merged = write_with_marks(new.plain)
    # A validator may read a field that its class does not declare, such as an old name.
    return merged if write(payload_type.read(merged)) == write(new.value) else chunk


def _carry_over(old: _Part, new: _Part, kind: Kind, *, is_root: bool = False) -> None:
    if type(old.value) is not type(new.value) or type(old.plain) is not type(new.plain):
        return
    if getattr(old.value, "__pydantic_root_model__", False):
        kind = fields_in(type(old.value))["root"].kind
        roots = _Part(old.plain, old.value.root), _Part(new.plain, new.value.root)
        _carry_over(*roots, kind, is_root=is_root)
    elif isinstance(old.plain, list):
        _carry_over_elements(old, new, kind)
    elif isinstance(old.plain, dict):
        added = _carry_over_fields(old, new, kind)
        if added and not is_root and write(old.value) != write(new.value):
            raise _would_lose(added)


def _carry_over_fields(old: _Part, new: _Part, kind: Kind) -> set[str]:
    """Returns the names of the object's own unknown fields."""
    if isinstance(new.value, Mapping):
        values = dict(zip(new.plain, new.value.values(), strict=False))
    else:
        names = _names_by_key(type(new.value))
        values = {key: getattr(new.value, names.get(key) or "", None) for key in new.plain}
    parts = {_item(key): _Part(new.plain[key], value) for key, value in values.items()}

    added = set()
    for step, part_kind, plain, value in _pairs(*old, kind) or ():
        if value is _ABSENT:
            added.add(step)
            new.plain[step] = plain
        elif step in parts:
            _carry_over(_Part(plain, value), parts[step], part_kind)
    return added


def _carry_over_elements(old: _Part, new: _Part, kind: Kind) -> None:
    unmatched: defaultdict[bytes, deque[_Part]] = defaultdict(deque)
    for _, _, plain, value in _pairs(*new, kind) or ():
        unmatched[write(value)].append(_Part(plain, value))
    new_elements = set(unmatched)

    lost: set[str] = set()
    is_in_doubt = False  # one of several elements that look equal was removed
    for _, part_kind, plain, value in _pairs(*old, kind) or ():
        if equal := unmatched[write(value)]:
            _carry_over(_Part(plain, value), equal.popleft(), part_kind)
        else:
            lost.update(dropped_fields(plain, value, part_kind))
            is_in_doubt = is_in_doubt or write(value) in new_elements

    # Without a new element, the others were certainly removed, and not changed.
    if lost and (is_in_doubt or any(unmatched.values())):
        raise _would_lose(lost)


def _would_lose(names: set[str]) -> NotKept:
    return NotKept(
        "a changed object in the state has stored fields that its class lacks: "
        f"{', '.join(sorted(names))}. Deploy a worker whose class has them"
    )
