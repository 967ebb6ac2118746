"""Checksums of whole values, which tell after a rewind whether a step has other arguments.

The checksums of `arguments` sort, cut and mask, so that a step keeps its key in each attempt. These
do not, and count only if a rewind has dropped a record of the step: see `Journal.variant_of`.
"""

import re
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, date, datetime
from functools import partial
from typing import Any
from zlib import crc32

from ritornello.functions.values.arguments import MADE, Known
from ritornello.functions.values.copies import as_in_replay
from ritornello.functions.values.mutations import LEAVES, items_of
from ritornello.values.writers import write

_MOMENT = re.compile(r":\d\d:(?!00$)\d\d")  # times that people choose have no seconds
_YEAR_S = 366 * 86_400
_SEARCHED_MAX = 100_000  # longer texts count as a whole, because searching them for ids is slow
_NO_CHANGES = Known()


def exact_checksums(values: tuple[Any, ...], state: list[Any], known: Known) -> tuple[int, int]:
    """Compute a checksum of everything, and one without what may be new in each attempt.

    New values must not repeat a step's effect: ids, times, and the `state` of a cache or client.
    """
    try:
        whole = _text_of(values, _NO_CHANGES, state)
        stable = whole
        if known.changed:
            stable = _text_of(as_in_replay(values, known.edits, known.changed), known, [])
        stable = MADE.sub(partial(_mask_if_new, known), stable)
        return _checksum(f"{whole}{state}"), _checksum(stable)
    except Exception:  # noqa: BLE001 - after any error, such as a cycle, the values count as new
        return _checksum(str(time.time_ns())), 0


def _checksum(text: str) -> int:
    return crc32(text.encode(errors="surrogatepass"))


def _text_of(value: Any, known: Known, state: list[Any]) -> str:  # noqa: ANN401 - any value
    """Write a value as a text that is the same in each process. Adds to `state`."""
    kind: Any = type(value)
    if kind in {str, bytes} and len(value) > _SEARCHED_MAX:
        return f"x{_checksum(value) if kind is str else crc32(value):x}"
    if kind in LEAVES:
        # With `repr`, a line break would put a letter before an id, and hide it.
        return "'" + value.replace("'", "''") + "'" if kind is str else repr(value)
    if known.changed:
        name = known.name_of(value)
        if name:
            return name

    if (items := items_of(value)) is None:
        with suppress(TypeError):
            return f"{kind.__name__}({write(value).decode()})"
        if kind.__eq__ is object.__eq__:  # only this tells an object such as a client from a value
            state += [
                field for field in getattr(value, "__dict__", {}).values() if type(field) in LEAVES
            ]
            return str(kind.__name__)
        _, *parts = value.__reduce_ex__(4)  # what pickle would store; items come as iterators
        items = [[*part] if isinstance(part, Iterator) else part for part in parts]

    texts = [_text_of(member, known, state) for member in items]
    if issubclass(kind, dict):
        texts = sorted(map("=".join, zip(texts[::2], texts[1::2], strict=True)))
    elif issubclass(kind, (set, frozenset)):
        texts.sort()
    return f"{kind.__name__}({','.join(texts)})"


def _mask_if_new(known: Known, match: re.Match[str]) -> str:
    return "?" if _may_be_new(match[0]) and match[0] not in known else match[0]


def _may_be_new(token: str) -> bool:
    """Whether a match of `MADE` looks as if a clock or chance has made it."""
    if _MOMENT.search(token):
        return True
    if token[4:5] == token[7:8] == "-":
        with suppress(ValueError):
            return abs(date.fromisoformat(token[:10]) - datetime.now(UTC).date()).days <= 1
        return False

    try:
        number = float(token)
    except ValueError:
        return ":" not in token  # an id or a token
    is_time = any(abs(number / unit - time.time()) < _YEAR_S for unit in (1, 1e3, 1e6, 1e9))
    return is_time or abs(number - round(number, 8)) > number * 1e-15
