"""The call of a run as people know it, such as `invoice(541)`: shows it, and finds values in it."""

import json
import re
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
_QUICK_BYTES_MAX = 4096  # for a regular expression, which is slower than a search for bytes
_ESCAPE = b"\\"  # can hide any letter
_REFERENCE = b'"ritornello:'  # begins sealed calls and large values
_JSON_TEXT = re.compile(r'"(?:[^"\\]|\\.)*+"')
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?")
_LEADING_ZEROS = re.compile("^0+(?=[0-9])")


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
    named = (f"{name}={_json_text(one)}" for name, one in call.kwargs.items())
    values = ", ".join((*map(_json_text, call.args), *named))
    if len(values) > _SHOWN_CHARS_MAX:
        values = values[:_SHOWN_CHARS_MAX] + "…"
    return one_line(f"{call.function}({values})")


def _json_text(value: Raw) -> str:
    """JSON in one line, with letters in place of their escapes. Numbers keep all digits."""
    text = msgspec.json.format(value, indent=0).decode()
    if "\\u" not in text:
        return text
    return _JSON_TEXT.sub(lambda one: json.dumps(json.loads(one[0]), ensure_ascii=False), text)


class Argument:
    """A value to look for in calls: a whole text, number or key, at any depth."""

    def __init__(self, typed: str) -> None:
        self._text = _plain(typed)
        self._number = _shortest(self._text)
        self._part = self._lasting_part().encode(errors="surrogatepass")
        self.clues = (self._part, _ESCAPE, _REFERENCE)  # without these, the value is absent
        # Most calls have a digit such as 7, but only as a part of a longer number.
        self._as_a_whole = None
        if re.fullmatch("[0-9]+", self._number):
            digits = self._number.encode()
            self._as_a_whole = re.compile(rb"%s(?<![1-9]%s)(?![0-9])" % (digits, digits))
        self._decode = json.JSONDecoder(parse_int=self._as_typed, parse_float=self._as_typed).decode

    def _lasting_part(self) -> str:
        """The longest part that all spellings of the value have."""
        if _UUID.fullmatch(self._text):
            parts = re.split("[a-f]", self._text)
        elif is_normalized("NFD", self._text):
            parts = [self._number]
        else:
            parts = re.split("[^ -~]", self._text)
        return max(parts, key=len)

    def _as_typed(self, digits: str) -> str | None:
        return self._text if _shortest(digits) == self._number else None

    def may_be_in(self, chunk: bytes) -> bool:
        """A quick test of a run's first chunk. False only if the value is absent."""
        if len(chunk) > SEARCHED_BYTES_MAX or _ESCAPE in chunk or _REFERENCE in chunk:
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
            left = self._decode(msgspec.json.encode((call.args, call.kwargs)).decode())
        except (RecursionError, ValueError):  # nested too deeply
            return "large"
        while left:
            value = left.pop()
            if isinstance(value, list):
                left += value
            elif isinstance(value, dict):
                left += (*value, *value.values())
            elif isinstance(value, str) and _plain(value) == self._text:
                return "found"
        return "absent"


def _shortest(text: str) -> str:
    """A number without the zeros that do not change its value. Other texts stay as they are."""
    if not _NUMBER.fullmatch(text):
        return text
    return _LEADING_ZEROS.sub("", text.rstrip("0").rstrip(".") if "." in text else text)


def _plain(text: str) -> str:
    """One spelling for texts that people take for the same."""
    text = normalize("NFC", text.strip())
    return text.lower() if _UUID.fullmatch(text) else text
