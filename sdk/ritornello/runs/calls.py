"""The call of a run as people know it, such as `invoice(541)`: shows it, and finds values in it."""

import json
import re
from decimal import Decimal
from typing import Literal
from unicodedata import is_normalized, normalize

import msgspec
from msgspec import Raw

from .lines import one_line
from .records import Call, call_of, read_as
from .tasks import is_queue
from .values import SEALED

SEARCHED_BYTES_MAX = 64 << 10  # a longer call would keep a node from other work
NO_ACTION_BY_ARGUMENT = (
    "an action cannot select by `argument`, because unrelated runs can have the same value: "
    "list the runs, check them, and then change each one by its id"
)

Finding = Literal["found", "absent", "sealed", "large"]

_SHOWN_CHARS_MAX = 200
# Longer chunks are not tested with a regular expression, which is slower than a search for bytes.
_QUICK_BYTES_MAX = 4096
_ESCAPE = b"\\"  # an escape can hide any letter
_REFERENCE = b'"ritornello:'  # begins sealed calls and large values
_JSON_TEXT = re.compile(r'"(?:[^"\\]|\\.)*+"')
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
# A longer exponent would make a huge text, and no float has one.
_NUMBER = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?0*[0-9]{1,3})?")
_EXPONENT = re.compile(rb"[eE](?<=[0-9].)[+-]?[0-9]++[\s,\]}]")  # ends a JSON number, but no UUID


class _Task(msgspec.Struct):
    """The only argument of the run of a Django task."""

    task: str
    args: list[Raw]
    kwargs: dict[str, Raw]


_tasks = msgspec.json.Decoder(_Task)


def own_call(call: Call) -> Call:
    """A task's path and arguments, without the record around them. Other calls stay as they are."""
    if isinstance(call.args, str) or len(call.args) != 1 or not is_queue(call.function):
        return call
    task = read_as(_tasks, bytes(call.args[0]))
    return call if task is None else Call(task.task, task.args, task.kwargs)


def call_text(call: Call) -> str:
    """A call in one short line, with its values as JSON."""
    call = own_call(call)
    if isinstance(call.args, str):
        return one_line(f"{call.function}(…)")
    keywords = (f"{name}={_json_text(value)}" for name, value in call.kwargs.items())
    values = ", ".join((*map(_json_text, call.args), *keywords))
    if len(values) > _SHOWN_CHARS_MAX:
        values = values[:_SHOWN_CHARS_MAX] + "…"
    return one_line(f"{call.function}({values})")


def _json_text(value: Raw) -> str:
    """JSON in one line, with letters in place of their escapes. Numbers keep all digits."""
    text = msgspec.json.format(value, indent=0).decode()
    if "\\u" not in text:
        return text
    return _JSON_TEXT.sub(lambda match: json.dumps(json.loads(match[0]), ensure_ascii=False), text)


class Argument:
    """A value to look for in calls: a whole text, number or key, at any depth."""

    def __init__(self, typed: str) -> None:
        self._text = _plain(typed)
        self._number = _number_in(self._text)
        usual, *others = self._lasting_parts()
        self._part = usual.encode(errors="surrogatepass")
        other_parts = [part.encode() for part in others if usual not in part]
        self._other_clues = (*other_parts, _ESCAPE, _REFERENCE)
        self._exponent_clues = () if self._number is None else _exponent_clues(usual)
        # A call that contains none of these clues cannot contain the value.
        self.clues = (self._part, *self._other_clues, *self._exponent_clues)

        # Most calls have a digit such as 7, but only as a part of a longer number.
        self._as_a_whole = None
        if self._number is not None and self._part.isdigit():
            digits = self._part
            self._as_a_whole = re.compile(rb"%s(?<![1-9]%s)(?![0-9])" % (digits, digits))
        self._decode = json.JSONDecoder(parse_int=self._as_typed, parse_float=self._as_typed).decode

    def _lasting_parts(self) -> list[str]:
        """Each spelling without an exponent has one of these substrings, usually the first."""
        if self._number is not None:
            return [_digits_of(self._number), self._text]
        if _UUID.fullmatch(self._text):
            parts = re.split("[a-f]", self._text)
        elif is_normalized("NFD", self._text):
            parts = [self._text]
        else:
            parts = re.split("[^ -~]", self._text)
        return [max(parts, key=len)]

    def _as_typed(self, digits: str) -> str | None:
        """Decode a JSON number: to the searched text if it is the searched number, else None."""
        is_same = self._number is not None and _number_in(digits) == self._number
        return self._text if is_same else None

    def may_be_in(self, chunk: bytes) -> bool:
        """A quick test of a run's first chunk. False only if the value is absent."""
        if len(chunk) > SEARCHED_BYTES_MAX:
            return True
        for clue in self._other_clues:
            if clue in chunk:
                return True
        if any(clue in chunk for clue in self._exponent_clues) and _EXPONENT.search(chunk):
            return True
        if self._as_a_whole is not None and len(chunk) <= _QUICK_BYTES_MAX:
            return self._as_a_whole.search(chunk) is not None
        return self._part in chunk

    def look_in(self, chunk: bytes) -> Finding:
        """Search a run's first chunk, or say why that is not possible. Raises nothing."""
        if len(chunk) > SEARCHED_BYTES_MAX:
            return "large"
        call = call_of(chunk) if self.may_be_in(chunk) else None
        if call is None:
            return "absent"
        if isinstance(call.args, str):
            return "sealed" if call.args.startswith(SEALED) else "large"

        try:
            call = own_call(call)
            pending = self._decode(msgspec.json.encode((call.args, call.kwargs)).decode())
        except RecursionError, ValueError:  # nested too deeply
            return "large"

        # The decoder has turned each matching number into the searched text, so only texts need to
        # be compared.
        while pending:
            value = pending.pop()
            if isinstance(value, list):
                pending += value
            elif isinstance(value, dict):
                pending += (*value, *value.values())
            elif isinstance(value, str) and _plain(value) == self._text:
                return "found"
        return "absent"


def _number_in(text: str) -> Decimal | None:
    return Decimal(text) if _NUMBER.fullmatch(text) else None


def _digits_of(number: Decimal) -> str:
    """A number without its sign, an exponent, or needless zeros."""
    digits = f"{number.copy_abs():f}"
    return digits.rstrip("0").rstrip(".") if "." in digits else digits


def _exponent_clues(digits: str) -> tuple[bytes, ...]:
    """An exponent follows the last significant digit or a zero, as in 15e-5 or 1.50E-4."""
    last_digits = sorted({digits.rstrip("0")[-1:] or "0", "0"})
    return tuple(f"{digit}{letter}".encode() for digit in last_digits for letter in "eE")


def _plain(text: str) -> str:
    """One spelling for texts that people take for the same."""
    text = normalize("NFC", text.strip())
    return text.lower() if _UUID.fullmatch(text) else text
