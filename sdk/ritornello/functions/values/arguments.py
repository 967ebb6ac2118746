"""Checksums of arguments, by which a run recognises a step.

Immutable values must be the same as before: text, numbers, dates, UUIDs, and tuples and frozen
dataclasses of such values. Each value has its own checksum, so a new argument or field does not
affect open runs.

Programs often create an id, a time or a random token between two steps. These values differ when
the function runs again. So they are compared only if they occur in the run's arguments or in an
earlier result. `changed_ids` stops a run that passes such a value on to another step.

Mutable values, such as dicts, may differ, because a step may have changed them. But if they now
equal the arguments of another recorded step, the function has probably called its steps in a
different order than before. Then the attempt fails: see `Journal.find`.

A step's key depends on mutable values too, unless a step has changed them: see `mutations`, and
`copies`. After a rewind, the checksums of `exact` count too.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import fields
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID
from zlib import crc32

import msgspec

from ritornello.functions.values.copies import ITEMS_MAX, Edit, as_in_replay
from ritornello.functions.values.lambdas import closure_of
from ritornello.functions.values.mutations import Contents, contents_of
from ritornello.values.writers import write

MADE = re.compile(
    r"(?<![0-9A-Za-z])(?:\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?)?"  # dates and times
    r"|\d\d:\d\d(?::\d\d(?:\.\d+)?)?"
    r"|[0-9A-Fa-f]{8}-(?:[0-9A-Fa-f]{4}-){3}[0-9A-Fa-f]{12}"  # UUIDs
    r"|\d+\.\d+(?:[Ee][+-]?\d+)?|\d+[Ee][+-]?\d+\b"  # floats
    r"|(?=[A-Za-z]*\d)(?=\d*[A-Za-z])[0-9A-Za-z]{16,}"  # tokens
    r"|\d{9,})"  # times as numbers
)
_DECIMAL = re.compile(r"(?<![\d.])(?<!\d:)\d{1,8}\.\d+")
_LONG_FLOAT = re.compile(r"\d{9,}\.\d+|\d+\.\d{9,}(?:e-\d+)?")  # a time or a random number
# The usual length of a `_LONG_FLOAT`. The keys of recorded steps depend on this value.
_FLOAT_CHARS = 18
_DIGIT = re.compile(r"\d")  # a quick test: every match of `MADE` contains a digit
_DEPTH_MAX = 4
_SMALL = 10**8  # smaller numbers are never treated as times
_TEXT_CHARS = 1000  # longer texts are cut, because searching them for ids is slow
_PARTS_MAX = 16  # maximum number of checksums per call
_LEAVES = frozenset((str, int, float, bool, type(None), Decimal, UUID, datetime, date))
UNKNOWN = -1  # used in place of a checksum if the value is not compared
_PARTS = re.compile(r"[\[\]{},:]+")


class Known:
    """The ids, times and tokens in a run's arguments, results and messages."""

    def __init__(self) -> None:
        # Values that steps have changed, by id, each with a checksum of those steps' calls
        self.changed: dict[int, tuple[object, int]] = {}
        # Without a limit, a long loop would take quadratic time.
        self.edits: deque[Edit] = deque(maxlen=100)
        self._unread: list[bytes | msgspec.Raw] = []
        self._tokens: set[str] = set()

    def add(self, answer: bytes | msgspec.Raw) -> None:
        """Add the JSON of a run's arguments, of a step's result or of a message."""
        self._unread.append(answer)

    def __contains__(self, token: str) -> bool:
        while self._unread:
            self._tokens.update(MADE.findall(bytes(self._unread.pop()).decode()))
        return token in self._tokens

    def add_changed(self, contents: Contents, call: bytes) -> None:
        """Add a value that a step has changed, in this activation or in an earlier one.

        The step's recorded `call` stands for the value from now on, and tells it from others.
        """
        changed = self.changed
        updates = {
            id(container): (container, crc32(call, changed.get(id(container), (container, 0))[1]))
            for container, _ in contents
            if type(container) is not tuple
        }
        changed.update(updates)

    def checksum_of(self, contents: Contents) -> int:
        """Compute a checksum of the plain items of a value, without new ids and times."""
        plain = [leaf for _, items in contents for leaf in items if type(leaf) in _LEAVES]
        del plain[2 * ITEMS_MAX :]  # the keys and values of the longest dict that counts
        texts = [leaf[:_TEXT_CHARS] if type(leaf) is str else _json_of(leaf) for leaf in plain]
        checksum = _sorted_checksum(",".join(map(self.without_new, texts)))
        return checksum ^ _amounts_in(",".join(texts))

    def text_of(self, value: Any) -> str:  # noqa: ANN401 - any value
        """Return a value as JSON. If steps have changed a part of it, name their calls instead."""
        if self.changed:
            for container, _ in contents_of(value):
                if name := self.name_of(container):
                    return f"{type(value).__qualname__} {name}"
        return _json_of(value)

    def name_of(self, value: object) -> str:
        """Name the calls of the steps that have changed a value. Empty if there are none."""
        changed = self.changed.get(id(value))
        return "" if changed is None else f"x{changed[1]:x}"  # `MADE` must not match this

    def end_of(self, text: str) -> int:
        """Find where to cut a long text, so that its new ids and times do not move the cut."""
        end = _TEXT_CHARS
        for match in MADE.finditer(text, 0, 2 * _TEXT_CHARS):
            if match.start() >= end:
                break
            if self._known_or_not(match) == "?":
                if _LONG_FLOAT.fullmatch(match[0]):
                    end += len(match[0]) - _FLOAT_CHARS
                if match.end() > end:
                    return match.end()
        return end

    def without_new(self, text: str, end: int = _TEXT_CHARS) -> str:
        """Shorten a text, and put "?" in place of each id and time that is new to the run."""
        text = text[:end]
        return text if _DIGIT.search(text) is None else MADE.sub(self._known_or_not, text)

    def new_in(self, text: str) -> set[str]:
        """The ids and times in a text that are new to the run."""
        return {token for token in MADE.findall(text[:_TEXT_CHARS]) if token not in self}

    def new_in_value(self, value: object) -> set[str]:
        """Like `new_in`, for the plain items of a value. Calls no code of the value's classes."""
        items = (leaf for _, items in contents_of([value]) for leaf in items)
        texts = (leaf if type(leaf) is str else _json_of(leaf) for leaf in filter(_is_leaf, items))
        return set().union(*map(self.new_in, texts))

    def _known_or_not(self, match: re.Match[str]) -> str:
        return match[0] if match[0] in self else "?"


class Arguments(NamedTuple):
    checksums: dict[str, int]  # by position or name
    data: int = 0  # checksum of all values without new ids and times; 0 if not needed
    exact: int = 0  # checksum of all values with new ids and times
    amounts: int = 0  # checksum of the numbers that look like prices; 0 if there are none
    values: tuple[Any, ...] = ()  # the values themselves, unless `checksums` covers them


def arguments_of(
    args: tuple[Any, ...], kwargs: Mapping[str, Any], known: Known, captured: tuple[Any, ...] = ()
) -> Arguments:
    """Compute the checksums of a call. `captured` has the values from `captured_by`."""
    checksums: dict[str, int] = {}
    is_whole = not captured
    for position, value in enumerate(args):
        is_whole &= _add(checksums, str(position), value, known)
    for name, value in kwargs.items():
        is_whole &= _add(checksums, name, value, known)
    if is_whole:
        return Arguments(checksums)

    # Some values have no checksum of their own, so compute checksums of the whole call's JSON.
    values = (*args, *kwargs.values(), *captured)
    if known.edits:
        values = as_in_replay(values, known.edits, known.changed)
    text = ",".join(map(known.text_of, values))
    end = _TEXT_CHARS
    if len(text) > end:
        text = _with_sorted_sets(text, values)
        end = known.end_of(text)

    data = _sorted_checksum(known.without_new(text, end))
    exact = _sorted_checksum(text)
    amounts = _amounts_in(text) if "." in text else 0
    return Arguments(checksums, data, exact, amounts, (*args, *sorted(kwargs.items()), *captured))


def is_covered(text: str) -> bool:
    """Whether `Arguments.data` covers the whole JSON of a call."""
    return len(text) <= _TEXT_CHARS


def _is_leaf(value: object) -> bool:
    return type(value) in _LEAVES


def _with_sorted_sets(text: str, values: tuple[Any, ...]) -> str:
    """Sort the sets in the JSON of values, so that all processes cut off the same items."""
    for container, items in contents_of(values):
        if isinstance(container, set | frozenset) and any(
            type(member) is not int for member in items
        ):
            with suppress(Exception):  # a user's class may raise anything
                inside = b",".join(sorted(map(write, container))).decode()
                text = text.replace(write(container).decode(), f"[{inside}]")
    return text


def _amounts_in(text: str) -> int:
    """A checksum of the numbers with up to four decimals. Times and random numbers have more."""
    numbers = sorted(map(float, _DECIMAL.findall(text)))
    amounts = [
        number for number in numbers if abs(number - round(number, 4)) < 1e-9 + number * 1e-15
    ]
    return crc32(repr(amounts).encode()) if amounts else 0


def _sorted_checksum(text: str) -> int:
    """Compute a checksum of JSON that ignores order, because processes order sets differently."""
    return crc32("\n".join(sorted(_PARTS.split(text))).encode(errors="surrogatepass"))


def captured_by(call: Callable[..., Any]) -> tuple[Any, ...]:
    """Find the defaults and closure of a lambda or nested function, or the object of a method."""
    owner = getattr(call, "__self__", None)
    hashed_by: Any = type(owner).__hash__
    if owner is not None and hashed_by not in {None, object.__hash__}:  # the object is immutable
        return (owner,)

    if "<" not in getattr(call, "__qualname__", ""):
        return ()
    captured = (*(getattr(call, "__defaults__", None) or ()), *closure_of(call))
    return tuple(value for value in captured if _text_of(value) != "?")


def _add(checksums: dict[str, int], path: str, value: Any, known: Known, depth: int = 0) -> bool:  # noqa: ANN401
    """Add the checksums of a value and its parts. Returns False if they do not cover everything."""
    kind = type(value)
    if kind is int and value < _SMALL:
        text = str(value)
        full = text
    else:
        full = value if kind is str else _text_of(value)
        text = known.without_new(full)

    checksums[path] = UNKNOWN if text == "?" else crc32(text.encode(errors="surrogatepass"))
    is_whole = text != "?" and text == full
    if kind in _LEAVES:
        return is_whole

    # Each part has its own checksum, so that a new field does not affect open runs.
    for name, part in _parts_of(value):
        if len(checksums) == _PARTS_MAX or depth == _DEPTH_MAX:
            return False
        is_whole &= _add(checksums, f"{path}.{name}", part, known, depth + 1)
    return is_whole


def _json_of(value: Any) -> str:  # noqa: ANN401 - any value
    """Encode a value as JSON. Returns only the name of its type if that fails or takes long."""
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    with suppress(Exception):  # a user's class may raise anything
        if not isinstance(value, dict | list | set | frozenset) or len(value) <= ITEMS_MAX:
            return write(value).decode()
    return type(value).__qualname__


def _text_of(value: Any) -> str:  # noqa: ANN401 - any value
    """Return an immutable value as text, or only its type if it has parts. Otherwise "?"."""
    match value:
        case None | bool() | int() | float() | Decimal() | UUID():
            return str(value)
        case Enum():
            return _text_of(value.value)
        case str():
            return str(value)
        case date() | time():
            return value.isoformat()
        case timedelta():
            return str(value.total_seconds())
        case tuple():
            return f"tuple of {len(value)}"
        case _ if _is_frozen(value):
            return type(value).__qualname__
        case _:
            return "?"


def _parts_of(value: Any) -> Iterable[tuple[object, Any]]:  # noqa: ANN401 - any value
    if isinstance(value, tuple):
        return enumerate(value)
    if _is_frozen(value):
        return ((field.name, getattr(value, field.name)) for field in fields(value))
    return ()


def _is_frozen(value: Any) -> bool:  # noqa: ANN401 - any value
    options = getattr(type(value), "__dataclass_params__", None)
    return options is not None and options.frozen
