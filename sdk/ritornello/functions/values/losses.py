"""Finds what a value loses in JSON although it fits its annotation.

Most programs do not miss these parts, so they cause a warning and no refusal.
"""

from dataclasses import is_dataclass
from datetime import datetime
from difflib import get_close_matches
from itertools import islice
from typing import Any

from ritornello.functions.values.changes import field_names, is_data

_PARTS_MAX = 200
_ZONE = (
    "a datetime keeps its offset, but loses its time zone. So adding days can be an hour off. "
    "Pass it in UTC, and call astimezone() where you compute with it"
)
_ATTRIBUTE = "{}.{} is not a field, so its value is lost. Give it an annotation in the class"
_MISSPELT = "{}.{} gets its default, and a key with a similar name is dropped. Check its spelling"


def loss_in(value: object, back: object) -> str | None:
    """Describe the first loss in a value that was read back. The text contains no values."""
    pairs = [(value, back)]
    spelt: set[type] = set()  # comparing names is slow, so only one value of each class gets that
    for one, other in islice(pairs, _PARTS_MAX):
        if isinstance(other, datetime) and _has_summer_time(one) and not _has_summer_time(other):
            return _ZONE
        if type(one) is type(other) and (name := _lost_attribute(one, other)):
            return _ATTRIBUTE.format(type(one).__name__, name)
        if isinstance(one, dict) and is_dataclass(other):
            if type(other) not in spelt and (name := _misspelt_field(one, other)):
                return _MISSPELT.format(type(other).__name__, name)
            spelt.add(type(other))
            pairs += ((one.get(name), getattr(other, name)) for name in field_names(other))
        else:
            pairs += zip(_parts(one), _parts(other), strict=False)
    return None


def _has_summer_time(value: object) -> bool:
    if not isinstance(value, datetime):
        return False
    return value.replace(month=1, day=1).utcoffset() != value.replace(month=7, day=1).utcoffset()


def _lost_attribute(value: object, back: object) -> str | None:
    fields = field_names(value)
    for name, one in getattr(value, "__dict__", {}).items():
        is_cached = "cached" in type(getattr(type(value), name, None)).__name__
        if name in fields or name.startswith("_") or is_cached:
            continue
        if is_data(one) and one != getattr(back, name, None):
            return str(name)
    return None


def _misspelt_field(given: dict[str, object], back: object) -> str | None:
    """Other keys are dropped on purpose, as those of a webhook."""
    fields = field_names(back)
    others = [one.lower() for one in islice(given, _PARTS_MAX) if one not in fields]
    missing = (one for one in fields if one not in given)
    return next((one for one in missing if get_close_matches(one.lower(), others, 1, 0.85)), None)


def _parts(value: Any) -> list[object]:  # noqa: ANN401 - any value
    if isinstance(value, dict | list | tuple):
        return [*islice(value.values() if isinstance(value, dict) else value, _PARTS_MAX)]
    return [getattr(value, name, None) for name in field_names(value)]
