"""Finds a dict that shows other items than it stores, such as Django's `request.POST`.

msgspec writes the stored items, and `==` compares them, so reading the value back reveals nothing.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import NoneType
from typing import Any

import msgspec

from ritornello.values.changes import field_names
from ritornello.values.faults import Fault
from ritornello.values.kinds import Kind, is_subclass, parts_of, remembered

# A multidict stores a list for each key, or nothing if it is a view of others. A search of the JSON
# for such an object is much faster than a search of the value. It skips no key with an escape.
_find_multidict = re.compile(rb'\{(?:\}|"[^"\\]*+(?:\\|":\[))').search
_SCALARS = {NoneType, bool, int, float, str}


def is_suspect(value: object, encoded: msgspec.Raw, kind: Kind) -> bool:
    """Whether `disguise_in` may find something."""
    if type(value) is not dict and isinstance(value, dict):
        return True
    return _has_dicts(kind) and _find_multidict(encoded, 1) is not None


@remembered
def _has_dicts(kind: Kind) -> bool:
    with suppress(NameError):
        return any(
            part in (Any, object, list, tuple) or is_subclass(part, Mapping)
            for part in parts_of(kind)
        )
    return True


def disguise_in(value: object) -> Fault | None:
    """Describe the first dict whose stored items differ from its visible items, if any."""
    parts: Iterable[tuple[object, object]]
    if isinstance(value, dict):
        if type(value) is not dict and not _shows_what_it_stores(value):
            return Fault("$", _advice_for(type(value)))
        parts = value.items()
    elif isinstance(value, frozendict):
        parts = value.items()
    elif isinstance(value, list | tuple):
        parts = enumerate(value)
    elif _has_dicts(type(value)):
        parts = ((name, getattr(value, name, None)) for name in field_names(value))
    else:
        return None

    for key, part in parts:
        if type(part) in _SCALARS:  # saves the call
            continue
        if fault := disguise_in(part):
            step = f".{key}" if isinstance(key, str) else f"[{key}]"
            return fault._replace(where=f"${step}{fault.where[1:]}")
    return None


def _advice_for(owner: type) -> str:
    methods = (f"its `.{name}()`" for name in ("dict", "to_dict") if hasattr(owner, name))
    substitute = next(methods, "a plain dict")
    return f"{owner.__name__} stores other values than it shows: pass {substitute} instead"


def _shows_what_it_stores(value: dict[Any, Any]) -> bool:
    stored = dict(dict.items(value))
    with suppress(Exception):  # a user's class may raise anything
        return dict(value.items()) == stored == {key: value[key] for key in stored}
    return False
