"""The call and the records of a journal, and their decoding.

Any client can write a journal, so nothing here raises for bad data. The Python client has the same
types: see `ritornello.functions.core.records`.
"""

from enum import Enum, auto
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from ritornello_state.records import SCHEDULE_KEY

T = TypeVar("T")

SCHEDULE = SCHEDULE_KEY.decode()
NO_VALUE = Raw()

Time = Annotated[int, Meta(ge=-(2**62), le=2**62)]


class Call(Struct, frozen=True, omit_defaults=True):
    """The first chunk of a run. The order of the fields is that of the Python client."""

    function: str
    args: list[Raw] | str = []  # a text refers to a large value
    kwargs: dict[str, Raw] = {}
    at: Time | None = None  # the planned time of a schedule's round
    received: list[int] = []
    restarted: bool = False
    anew: str = ""
    amounts: dict[int, int] = {}
    variants: dict[int, tuple[int, int]] = {}
    parent: str = ""
    last: Raw = NO_VALUE
    failing: str = ""
    by_hand: bool = False
    context: Raw = NO_VALUE


class Trouble(Struct, frozen=True):
    """The error of a failed attempt."""

    error: str
    trace: str
    step: str = ""


class Raised(Struct, frozen=True):
    """The final error of a step."""

    types: Annotated[list[str], Meta(min_length=1)]
    text: str


class Record(Struct, frozen=True, omit_defaults=True, gc=False):
    """The fields of a record that a timeline or a repair needs."""

    n: int | None = None
    task: str = ""
    step: str | None = None
    args: dict[str, int] = {}
    name: str | None = None
    data: int = 0
    amounts: int = 0
    times: int = 1
    variant: tuple[int, int, int] | None = None
    cluster: str | None = None
    value: Raw = NO_VALUE
    large: str = ""
    error: Raised | None = None
    lost: str = ""
    published: tuple[tuple[str, str | None], ...] = ()
    cancelled: Time | Literal["run"] | None = None
    sleep: Time | None = None
    wait: str | None = None
    until: Time | None = None
    receive: str | None = None
    message: int | UnsetType | None = UNSET
    of: int | None = None
    failed: bool = False
    patch: str | None = None
    rewind: int | None = None
    forget: int | None = None
    anew: str = ""
    trouble: Trouble | None = None
    failures: tuple[int, int] | None = None
    begun: str = ""
    line: str = ""
    awaits: str = ""
    at: Time = 0
    took: Time = 0
    worker: str = ""


class Kind(Enum):
    """What a record says."""

    STEP = auto()
    SLEEP = auto()
    WAIT = auto()
    RECEIVE = auto()
    PATCH = auto()
    FORGET = auto()
    NAME = auto()  # an earlier step has a name now
    PUT_BACK = auto()  # a recorded message was not received after all
    NOTE = auto()
    UNKNOWN = auto()


MARKER = Record(0, line="format")
_MARKERS = (b'{"n":"format 6"}', b'{"n":"format 9"}')
_UNKNOWN = Record()

_calls = msgspec.json.Decoder(Call)
_records = msgspec.json.Decoder(Record)
_values = msgspec.json.Decoder(Raw)


def decoded(decoder: msgspec.json.Decoder[T], data: bytes) -> T | None:
    """Decode JSON; None if it is invalid, or does not have the decoder's type."""
    try:
        if not data.isascii():
            data.decode()  # msgspec does not check the text of a `Raw`
        return decoder.decode(data)
    except (RecursionError, ValueError):
        return None


def call_of(chunk: bytes) -> Call | None:
    """Decode a first chunk; None if its session is not a run."""
    return decoded(_calls, chunk)


def record_of(chunk: bytes) -> Record:
    """Decode a record. An invalid one has the kind `UNKNOWN`."""
    return MARKER if chunk in _MARKERS else decoded(_records, chunk) or _UNKNOWN


def json_of(data: bytes) -> Raw | None:
    """Data as a part of an answer; None unless it is JSON."""
    return decoded(_values, data)


def kind_of(record: Record) -> Kind:
    """Tell what a record says."""
    if record.step is not None:
        return Kind.STEP
    if record.n:
        if record.sleep is not None:
            return Kind.SLEEP
        if record.receive is not None:
            return Kind.RECEIVE
        return Kind.UNKNOWN if record.wait is None else Kind.WAIT
    if record.of is not None and not record.failed:
        return Kind.PUT_BACK if record.name is None else Kind.NAME
    if record.patch is not None:
        return Kind.PATCH
    if record.forget is not None:
        return Kind.FORGET
    is_known = record.n == 0 or record.rewind is not None or record.anew
    return Kind.NOTE if is_known else Kind.UNKNOWN
