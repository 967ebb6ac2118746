"""Checks the arguments of calls, and turns them into the fields of requests, for both clients.

An invalid argument raises TypeError or ValueError before anything is sent.
"""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Any, Literal, get_args

from ritornello import limits
from ritornello.common.names import theme_number
from ritornello.common.times import duration_of
from ritornello.common.times import seconds_of as seconds_of  # noqa: PLC0414 - exported
from ritornello.models import Trace
from ritornello.runs.masking import mask_credentials
from ritornello.values.class_marks import with_mark
from ritornello.values.data import Structured, is_structured
from ritornello.values.messages import write_message

Data = bytes | bytearray | memoryview | str  # Strings are stored as UTF-8.
Value = Data | Structured  # Dicts, lists, dataclasses and models are stored as JSON.
Seconds = float | timedelta | datetime | str  # For example 90, "1h30m", or an aware datetime.
Theme = int | str  # A queue: a name such as "ship", or a number.
Target = str | tuple[Theme, str]  # A session id, or a theme and a key.
OnConflict = Literal["reject", "return_existing", "bring_forward"]  # See `Client.new`.
StoreCause = Literal["requested", "failed", "shutdown"]  # `shutdown` does not count as an attempt
Fields = dict[str, Any]

SWITCHES = ("in_order", "take_turns")  # the policy settings that are on or off

_THEME_MAX = 2**32 - 1
_KEY_BYTES = 256
_GROUP_CHARS = 100
_CONFLICTS = get_args(OnConflict)
_TRACEPARENT = re.compile("[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
_WITH_UNIT = re.compile(r"\s*[0-9.].*[a-zA-Z]\s*")
_CAUSES = get_args(StoreCause)
PRIORITY_MAX = 65_535
_COUNTER_MAX = 2**63 - 1


def theme_of(theme: Theme) -> int:
    """The number of a theme."""
    if isinstance(theme, str):
        theme = theme_number(theme)
    if isinstance(theme, bool) or not isinstance(theme, int):
        advice = ": call its own `new`" if hasattr(theme, "_payload_type") else ""
        raise TypeError(
            f"a theme must be a name or a whole number, not {type(theme).__name__}{advice}"
        )
    if not 0 <= theme <= _THEME_MAX:
        raise ValueError(f"theme is {theme}; it must be from 0 to {_THEME_MAX}")
    return theme


def is_theme(text: str) -> bool:
    """Whether a text can name a theme or a function."""
    try:
        theme_of(text)
    except ValueError:
        return False
    return True


def themes_of(themes: Theme | Iterable[Theme]) -> list[int]:
    """The numbers of one theme or several."""
    theme_list = [themes] if isinstance(themes, int | str) else list(themes)
    if not theme_list:
        raise ValueError("name at least one theme")
    return list(dict.fromkeys(map(theme_of, theme_list)))


def key_of(key: str) -> str:
    """Check a session's key."""
    if not isinstance(key, str):
        raise TypeError(f"a key must be text, not {type(key).__name__}")
    try:
        length = len(key.encode())
    except UnicodeEncodeError as error:
        raise ValueError("the key contains half of a surrogate pair") from error
    if not 1 <= length <= _KEY_BYTES:
        raise ValueError(f"a key must have 1 to {_KEY_BYTES} bytes of UTF-8")
    return key


def group_of(group: str) -> str:
    """Check the name of a group."""
    if not isinstance(group, str):
        raise TypeError(f"a group must be text, not {type(group).__name__}")
    if not 1 <= len(group) <= _GROUP_CHARS:
        raise ValueError(f"a group must have 1 to {_GROUP_CHARS} characters")
    try:
        group.encode()
    except UnicodeEncodeError as error:
        raise ValueError("the group contains half of a surrogate pair") from error
    return group


def number_of(number: int, name: str, most: int) -> int:
    """Check a whole number that is not less than 0."""
    if isinstance(number, bool) or not isinstance(number, int):
        raise TypeError(f"{name} must be a whole number, not {type(number).__name__}")
    if not 0 <= number <= most:
        raise ValueError(f"{name} is {number}; it must be from 0 to {most}")
    return number


def setting_of(name: str, value: object) -> object:
    """A policy setting as the cluster takes it: a duration such as "10s" becomes milliseconds."""
    if name in SWITCHES and isinstance(value, bool):
        return int(value)
    if not name.endswith("_ms"):
        return value

    # "10" stays text, and is refused: it could mean milliseconds, but elsewhere it means seconds.
    if isinstance(value, timedelta) or (isinstance(value, str) and _WITH_UNIT.fullmatch(value)):
        return round(1000 * duration_of(value, name))
    return value


def data_of(data: Value) -> bytes:
    """Data as bytes. Text is encoded as UTF-8, and other values as JSON."""
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    if is_structured(data):
        return write_message(data, "data")
    raise TypeError(
        f"data must be bytes or text, not {type(data).__name__}. Dicts, lists, dataclasses and "
        "models work too"
    )


def progress_of(data: Value) -> bytes:
    """Data as a chunk of saved progress, which names the class of a dataclass or model."""
    chunk = data_of(data)
    return chunk if isinstance(data, Data) else with_mark(chunk, data)


def reason_of(reason: str | BaseException) -> str:
    """Mask a reason's credentials, cut it to the cluster's limit, and replace invalid Unicode."""
    text = str(reason) if isinstance(reason, BaseException) else reason
    return mask_credentials(text)[: limits.REASON_CHARS].encode(errors="replace").decode()


def count_of(count: int) -> int:
    """Check the number of requested sessions."""
    if not 1 <= count <= limits.COUNT_MAX:
        raise ValueError(f"count is {count}; it must be from 1 to {limits.COUNT_MAX}")
    return count


def target_of(target: Target) -> Fields:
    """The fields that name a session, by its id or by theme and key."""
    if isinstance(target, str):
        return {"id": target}
    try:
        theme, key = target
    except TypeError:
        advice = ": pass its `.id`" if hasattr(target, "id") else ""
        raise TypeError(
            f"name a session by its id as text, or by (theme, key), not {type(target).__name__}"
            f"{advice}"
        ) from None
    return {"theme": theme_of(theme), "key": key_of(key)}


def new(
    theme: Theme,
    data: Value,
    *,
    key: str | None = None,
    priority: int | None = None,
    after: Seconds | None = None,
    on_conflict: OnConflict = "reject",
    trace: Trace | None = None,
    group: str | None = None,
    checksum: str = "",
    parent: str = "",
) -> Fields:
    """The fields of a `new` request. Arguments that have their defaults are left out."""
    fields: Fields = {"op": "new", "theme": theme_of(theme), "data": data_of(data)}
    if key is not None:
        fields["key"] = key_of(key)
    if priority is not None:
        fields["priority"] = number_of(priority, "priority", PRIORITY_MAX)
    if after is not None:
        fields["repeat_after"] = seconds_of(after, "after")

    if on_conflict != "reject":
        if on_conflict not in _CONFLICTS:
            raise ValueError(f"on_conflict is {on_conflict!r}; use one of {', '.join(_CONFLICTS)}")
        if after is None:
            raise ValueError("on_conflict only works for stored sessions: add after=0")
        fields["on_conflict"] = on_conflict

    if trace is not None:
        if not _TRACEPARENT.fullmatch(trace.traceparent):
            raise ValueError(f"traceparent is {trace.traceparent!r}; see W3C Trace Context, 3.2")
        fields["traceparent"] = trace.traceparent
        if trace.tracestate:
            fields["tracestate"] = trace.tracestate

    if group is not None:
        fields["group"] = group_of(group)
    if checksum:
        fields["checksum"] = checksum
    if parent:
        fields["parent"] = parent
    return fields


def change(op: str, target: Target, data: Value, if_revision: int | None) -> Fields:
    """The fields of an `append` or `replace` request, for a session that you do not hold."""
    return {**named(op, target, if_revision), "data": data_of(data)}


def named(op: str, target: Target, if_revision: int | None) -> Fields:
    """The fields of an operation that only names a session."""
    fields = {"op": op, **target_of(target)}
    if if_revision is not None:
        fields["if_revision"] = number_of(if_revision, "if_revision", _COUNTER_MAX)
    return fields


def send(
    target: Target, name: str, data: Value, start: Value | None, group: str | None = None
) -> Fields:
    fields = {"op": "send", **target_of(target), "name": name, "data": data_of(data)}
    if start is not None:
        if isinstance(target, str):
            raise ValueError("start needs a theme and a key, not an id")
        fields["start"] = data_of(start)
    if group is not None:
        if start is None:
            raise ValueError("group is for what the message starts, so it needs start")
        fields["group"] = group_of(group)
    return fields


def store(fields: Fields, after: Seconds | None, cause: StoreCause, reason: str) -> Fields:
    """Add the fields of a `store` request."""
    if after is not None:
        fields["repeat_after"] = seconds_of(after, "after")
    if cause != "requested":
        if cause not in _CAUSES:
            raise ValueError(f"cause is {cause!r}; use one of {', '.join(_CAUSES)}")
        fields["cause"] = cause
    if reason:
        fields["reason"] = reason_of(reason)
    return fields
