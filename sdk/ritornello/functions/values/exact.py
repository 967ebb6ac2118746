"""Checksums of whole values, which tell after a rewind whether a step has other arguments.

The checksums of `arguments` sort, cut and mask, so that a step keeps its key in each attempt. These
do not, and count only if a rewind has dropped a record of the step: see `Journal.variant_of`.

Some values are new in each attempt, such as `uuid4()`. They must not repeat a step's effect. So
there are two checksums: one of everything, and one without such values.
"""

import inspect
import linecache
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, date, datetime
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Any
from zlib import crc32

from ritornello.functions.values.arguments import MADE, Known
from ritornello.functions.values.copies import as_in_replay
from ritornello.functions.values.mutations import items_of
from ritornello.functions.values.readers import write

_PLAIN = frozenset((str, int, float, bool, bytes, type(None)))
_MOMENT = re.compile(r":\d\d:(?!00$)\d\d")  # times that people choose have no seconds
_DAY = re.compile(r"\d{4}-\d\d-\d\d")
_YEAR_S = 366 * 86_400
_SEARCHED_MAX = 100_000  # longer texts count as a whole, because searching them for ids is slow


def exact_checksums(
    values: tuple[Any, ...], around: list[Any], known: Known, function: Callable[..., Any]
) -> tuple[int, int]:
    """Compute the checksums of a step's `values`: with all that may be new, and without it.

    `around` has what the step can reach in other ways, such as a cache or a client.
    """
    everything = _Writer(None).text_of((values, around))
    replayed = as_in_replay(values, known.edits, known.name_of, -1) if known.edits else values
    text = _Writer(known).text_of(replayed)
    return _checksum(everything), _checksum(MADE.sub(partial(_masked, known, function), text))


def _checksum(text: str) -> int:
    return crc32(text.encode(errors="surrogatepass"))


class _Writer:
    """Writes a value as a text that is the same in each process.

    With `known`, leaves out what steps have changed, and the state of objects such as clients.
    """

    def __init__(self, known: Known | None) -> None:
        self._known = known
        self._open: dict[int, object] = {}  # by id
        self._has_cycle = False  # then each value is written only once, or this might never end

    def text_of(self, value: object) -> str:
        if type(value) in _PLAIN:
            return _plain_text(value)
        if self._known is not None and (name := self._known.name_of(value)):
            return name
        text = type(value).__qualname__
        if id(value) in self._open:
            self._has_cycle = True
            return text
        self._open[id(value)] = value
        with suppress(Exception):  # of any class
            text += self._inside(value)
        if not self._has_cycle:
            del self._open[id(value)]
        return text

    def _inside(self, value: Any) -> str:  # noqa: ANN401 - of any type
        kind: Any = type(value)
        if issubclass(kind, dict | MappingProxyType):
            pairs = (f"{self.text_of(key)}: {self.text_of(one)}" for key, one in value.items())
            return f"({','.join(sorted(pairs))})"
        if issubclass(kind, set | frozenset):
            return f"({','.join(sorted(map(self.text_of, value)))})"
        if (items := items_of(value)) is not None:
            return f"({','.join(map(self.text_of, items))})"
        with suppress(TypeError):
            return f"({write(value).decode()})"
        # Only its `__eq__` tells a value from an object such as a client.
        if kind.__eq__ is not object.__eq__:
            _, *state = value.__reduce_ex__(4)  # as for pickle, with iterators for any items
            return self.text_of([[*one] if isinstance(one, Iterator) else one for one in state])
        fields = vars(value) if self._known is None else {}
        return self.text_of({name: one for name, one in fields.items() if type(one) in _PLAIN})


def _plain_text(value: object) -> str:
    if isinstance(value, str | bytes) and len(value) > _SEARCHED_MAX:
        return f"x{_checksum(value) if isinstance(value, str) else crc32(value):x}"
    # With `repr`, a line break would put a letter before an id, and hide it.
    return "'" + value.replace("'", "''") + "'" if isinstance(value, str) else repr(value)


def _masked(known: Known, function: Callable[..., Any], match: re.Match[str]) -> str:
    found = match[0]
    if not _may_be_new(found) or found in known:
        return found
    code = getattr(inspect.unwrap(function), "__code__", None)
    return found if code is not None and found in _literals_in(code.co_filename) else "?"


@lru_cache(1024)
def _literals_in(file: str) -> frozenset[str]:
    return frozenset(MADE.findall("".join(linecache.getlines(file))))


def _may_be_new(found: str) -> bool:
    """Whether a match of `MADE` looks as if a clock or chance has made it."""
    if _MOMENT.search(found):
        return True
    if _DAY.match(found):
        with suppress(ValueError):
            return abs(date.fromisoformat(found[:10]) - datetime.now(UTC).date()).days <= 1
        return False
    try:
        number = float(found)
    except ValueError:
        return ":" not in found  # an id or a token
    is_time = any(abs(number / unit - time.time()) < _YEAR_S for unit in (1, 1e3, 1e6, 1e9))
    return is_time or abs(number - round(number, 8)) > number * 1e-15
