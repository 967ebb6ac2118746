"""Converts the fields of a request to those of an operation.

Unlike the requests, which are msgspec structs, this module can be compiled.
"""

from typing import Any, Final

from ritornello_api.schemas import tracecontext
from ritornello_api.schemas.identifiers import session_number
from ritornello_api.schemas.problems import bad_request
from ritornello_api.schemas.times import is_date, until_ms

SECONDS_MAX: Final = 1e11


def session_of(text: str) -> int:
    """Parse the id of a session. Raises `Refusal`."""
    number = session_number(text)
    if number is None:
        raise bad_request(f"{text!a} is not the id of a session")
    return number


def key_of(text: str) -> bytes:
    """A key as the cluster stores it. Raises `Refusal` if the key is invalid."""
    if not text:
        raise bad_request("a key needs at least one character")
    try:
        return text.encode()
    except ValueError as error:
        raise bad_request("a key has half of a surrogate pair") from error


def seconds_to_ms(time: Any) -> int:  # noqa: ANN401 - seconds of any size, or a text
    """Convert a time to whole milliseconds from now. Raises `Refusal` if the time is invalid."""
    time_ms = until_ms(time) if isinstance(time, str) else time * 1000
    if time_ms is None and is_date(time):
        raise bad_request(f"{time!a} has no time zone: write it like 2030-01-31T09:00+01:00")
    if time_ms is None or not 0 <= time_ms <= SECONDS_MAX * 1000:  # refuses `nan`, too
        raise bad_request(
            f"{time!a} is not a time: write seconds, such as 2.5, or 5m, 1h30m, 3d, or a date such "
            "as 2030-01-31T09:00Z"
        )
    whole_ms: int = round(time_ms)
    return whole_ms


def may_be_date(delay: Any) -> bool:  # noqa: ANN401 - seconds, a text or None
    """Clients convert a date to seconds from now, which then have a fraction."""
    return is_date(delay) if isinstance(delay, str) else bool(delay and delay % 1 > 0)


def optional_ms(seconds: object) -> int | None:
    return None if seconds is None else seconds_to_ms(seconds)


def trace_of(traceparent: str | None, tracestate: str) -> bytes:
    if traceparent is None and not tracestate:
        return b""
    if traceparent is not None and not tracecontext.is_parent(traceparent):
        raise bad_request("`traceparent` is not valid: see W3C Trace Context")
    if not tracecontext.is_state(tracestate):
        raise bad_request("`tracestate` can only have printable ASCII characters")
    return b"" if traceparent is None else tracecontext.pack(traceparent, tracestate)


def chunk_of(data: bytes, text: str | None) -> bytes:
    if text is None:
        return data
    if data:
        raise bad_request("send the data as `data` or as `text`, not as both")
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise bad_request("`text` has half of a surrogate pair") from error
