"""Checksums of any values, which are the same in each process and release.

No code of a value is called, because that could ask a database or load a lazy object. So values are
read with the methods of their built-in base classes. What cannot be read counts as equal.
"""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import chain, islice
from marshal import dumps
from pathlib import PurePath
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any, NamedTuple
from uuid import UUID
from zlib import crc32

_ITEMS_MAX = 200
_MAY_BE_EMPTY = frozenset((type(None), bool, int, float, str, list, tuple, dict, set))
_VERSION = 2  # of `marshal`; later ones depend on which objects are shared
_ONLY_TEXT = frozenset((str,))
_BEGINNING = slice(1_000)  # of a text
# Objects of these packages have counters, times or ids of their own, which do no harm.
_IGNORED = {
    "ritornello",
    "asyncio",
    "anyio",
    "threading",
    "builtins",
    "logging",
    "unittest",
    "pydantic_ai",
}
# So do sessions, queries and the contexts of tasks. But subclasses count, such as models.
_IGNORED_MODULES = ("sqlalchemy.", "django.tasks.", "django_tasks.")
_ROWS = {("sqlite3", "Row"), ("sqlalchemy", "BaseRow")}  # like tuples, but no subclasses of them
_MARKS_OF_DATA = ("__dataclass_fields__", "__attrs_attrs__", "__struct_fields__", "model_fields")


class _Reader(NamedTuple):
    """How to read the values of one class. With neither function, they all count as equal."""

    plain: Callable[[Any], object] | None = None  # returns a text, a number or the like
    items: Callable[[Any], list[Any]] | None = None  # begins with their number
    is_object: bool = False
    is_data: bool = True  # whether it counts inside an object. A client's connection does not


def checksum_of(value: object, *, with_floats: bool, ids: set[int] | None = None) -> int:
    """A checksum of a value's first items. Adds the ids of its containers to `ids`."""
    if type(value) is str:
        return crc32(dumps(value[_BEGINNING], _VERSION))
    parts: list[object] = []
    left: list[tuple[Callable[[Any], Iterable[Any]], object, bool]]
    left = [(_in_plain_dict, value, False) if type(value) is dict else (tuple, (value,), False)]
    for items_of, container, is_in_object in left:
        for one in items_of(container):
            kind = type(one)
            if kind is str:  # short ways for the usual items
                parts.append(one[_BEGINNING])
            elif kind is int:
                parts.append(one)
            elif kind is list:
                left.append((_in_plain_list, one, is_in_object))
            elif kind is dict:
                left.append((_in_plain_dict, one, is_in_object))
            elif (reader := _reader_of(kind)).plain is not None:
                parts.append(reader.plain(one) if with_floats or kind is not float else 0)
            elif reader.items is not None and (reader.is_data or not is_in_object):
                left.append((reader.items, one, is_in_object or reader.is_object))
        if len(parts) >= _ITEMS_MAX:
            break
    if ids is not None:
        ids.update(id(container) for _, container, _ in left)
    return crc32(dumps(parts, _VERSION))


def is_plain(value: object) -> bool:
    """Whether a value is a text, a number, a date or the like."""
    return _reader_of(type(value)).plain is not None


def _label_of(key: object) -> str:
    plain = _reader_of(type(key)).plain
    return "" if plain is None else repr(plain(key))


def _state_of(base: Any, value: object) -> object:  # noqa: ANN401 - a built-in class
    return base.__reduce__(value)[1][0]


def _in_order(base: Any, value: object) -> list[object]:  # noqa: ANN401 - a built-in class
    return [base.__len__(value), *islice(base.__iter__(value), _ITEMS_MAX)]


def _in_plain_list(value: list[Any]) -> list[object]:
    return [len(value), *value[:_ITEMS_MAX]]


def _in_set(base: Any, value: object) -> list[object]:  # noqa: ANN401 - a built-in class
    if (length := base.__len__(value)) > _ITEMS_MAX:  # each process would begin with other items
        return [length]
    return [length, *sorted(map(_label_of, base.__iter__(value)))]


def _in_dict(value: dict[Any, Any]) -> list[object]:
    if (length := dict.__len__(value)) > _ITEMS_MAX:
        return [length]
    if _ONLY_TEXT.issuperset(map(type, dict.keys(value))):
        pairs = sorted(dict.items(value))  # keys differ, so no values are compared
    else:
        pairs = sorted(dict.items(value), key=lambda pair: _label_of(pair[0]))
    return [length, *chain.from_iterable(pairs)]


def _in_plain_dict(value: dict[Any, Any]) -> list[object]:
    """The same as `_in_dict`, but quicker for the usual dict."""
    if len(value) > _ITEMS_MAX:
        return [len(value)]
    for key in value:
        if type(key) is not str:
            return _in_dict(value)
    items: list[object] = [len(value)]
    for key in sorted(value):
        items += key, value[key]
    return items


def _in_lambda(value: FunctionType) -> list[object]:
    """The plain values that it has captured. `liveness` follows only functions with a name."""
    found = []
    if value.__name__ == "<lambda>":
        with suppress(ValueError):  # a variable has no value yet
            found = [one.cell_contents for one in value.__closure__ or ()]
    return [len(found), *filter(is_plain, found)]


def _in_object(of_class: dict[str, Any], slots: list[str], value: object) -> list[object]:
    """The public attributes. A release may add one, so empty ones and defaults are left out."""
    found = dict(dict.items(of_class["__dict__"].__get__(value))) if "__dict__" in of_class else {}
    for name in slots:
        with suppress(AttributeError):
            found[name] = of_class[name].__get__(value)
    public = {}
    for name, one in found.items():
        default = of_class.get(name)
        is_empty = type(one) in _MAY_BE_EMPTY and not one
        is_default = is_plain(default) and _label_of(one) == _label_of(default)
        is_cached = "cached" in type(default).__name__
        reader = _reader_of(type(one))
        if reader.is_data and not (name.startswith("_") or is_empty or is_default or is_cached):
            public[name] = one
    return _in_dict(public)


_READERS: dict[type, _Reader] = {  # subclasses come first
    Enum: _Reader(lambda one: object.__getattribute__(one, "_name_")),
    str: _Reader(lambda one: str.__getitem__(one, _BEGINNING)),
    bytes: _Reader(lambda one: bytes.__getitem__(one, _BEGINNING)),
    int: _Reader(lambda one: int.__mod__(one, 2**61 - 1)),
    float: _Reader(float.__float__),
    type(None): _Reader(repr),
    Decimal: _Reader(Decimal.__str__),
    UUID: _Reader(vars(UUID)["int"].__get__),
    PurePath: _Reader(lambda one: str(one) if type(one).__module__.startswith("pathlib") else ""),
    timedelta: _Reader(timedelta.total_seconds),
    # Without the time zone, which is an object of any class
    **{one: _Reader(partial(_state_of, one)) for one in (datetime, date, time)},
    **{one: _Reader(items=partial(_in_order, one)) for one in (list, tuple, deque, bytearray)},
    **{one: _Reader(items=partial(_in_set, one)) for one in (set, frozenset)},
    dict: _Reader(items=_in_dict),
    FunctionType: _Reader(items=_in_lambda, is_data=False),
}


def _new_reader(kind: Any) -> _Reader:  # noqa: ANN401 - any class
    for base, reader in _READERS.items():
        if issubclass(kind, base):
            return reader
    bases = kind.__mro__[-2::-1]  # without `object`
    for base in bases:
        if (base.__module__.partition(".")[0], base.__name__) in _ROWS:
            return _Reader(items=partial(_in_order, base))
    of_class = {name: one for base in bases for name, one in vars(base).items()}
    is_ignored = any(base.__module__.partition(".")[0] in _IGNORED for base in bases)
    is_ignored |= kind.__module__.startswith(_IGNORED_MODULES)
    is_proxy = "__class__" in of_class
    if is_ignored or is_proxy:
        return _Reader(is_data=False)
    if type(of_class.get("__dict__")) not in {GetSetDescriptorType, MemberDescriptorType}:
        of_class.pop("__dict__", None)
    slots = [name for name, one in of_class.items() if type(one) is MemberDescriptorType]
    is_data = any(one in of_class for one in _MARKS_OF_DATA)
    return _Reader(None, partial(_in_object, of_class, slots), is_object=True, is_data=is_data)


_reader_of: Callable[[type], _Reader] = lru_cache(1024)(_new_reader)
