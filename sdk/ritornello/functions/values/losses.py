"""Finds what a value loses in JSON although it fits its annotation.

Most programs do not miss these parts, so they cause a warning and no refusal.
"""

from dataclasses import is_dataclass
from datetime import datetime
from difflib import get_close_matches
from itertools import islice
from typing import Any

from ritornello.values.changes import field_names, is_data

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
    # Comparing names is slow, so only one value of each class is checked for misspelt keys.
    checked: set[type] = set()

    # The loop also visits the parts that it appends to `pairs`.
    for before, after in islice(pairs, _PARTS_MAX):
        if isinstance(after, datetime) and _has_summer_time(before) and not _has_summer_time(after):
            return _ZONE
        if type(before) is type(after):
            name = _lost_attribute(before, after)
            if name:
                return _ATTRIBUTE.format(type(before).__name__, name)

        if isinstance(before, dict) and is_dataclass(after):
            if type(after) not in checked:
                name = _misspelt_field(before, after)
                if name:
                    return _MISSPELT.format(type(after).__name__, name)
            checked.add(type(after))
            pairs += ((before.get(name), getattr(after, name)) for name in field_names(after))
        else:
            pairs += zip(_parts(before), _parts(after), strict=False)
    return None


def _has_summer_time(value: object) -> bool:
    if not isinstance(value, datetime):
        return False
    return value.replace(month=1, day=1).utcoffset() != value.replace(month=7, day=1).utcoffset()


def _lost_attribute(value: object, back: object) -> str | None:
    fields = field_names(value)
    for name, attribute in getattr(value, "__dict__", {}).items():
        is_cached = "cached" in type(getattr(type(value), name, None)).__name__
        if name in fields or name.startswith("_") or is_cached:
            continue
        if is_data(attribute) and attribute != getattr(back, name, None):
            return str(name)
    return None


def _misspelt_field(data: dict[str, object], back: object) -> str | None:
    """Find a field that the data lacks, although it has a key with a similar name.

    Other unknown keys are no mistake: a class for a webhook drops them on purpose.
    """
    fields = field_names(back)
    others = [key.lower() for key in islice(data, _PARTS_MAX) if key not in fields]
    missing = (field for field in fields if field not in data)
    return next(
        (field for field in missing if get_close_matches(field.lower(), others, 1, 0.85)), None
    )


def _parts(value: Any) -> list[object]:  # noqa: ANN401 - any value
    if isinstance(value, dict | list | tuple):
        return [*islice(value.values() if isinstance(value, dict) else value, _PARTS_MAX)]
    return [getattr(value, name, None) for name in field_names(value)]
