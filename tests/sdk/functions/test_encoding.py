"""Arguments and results as JSON, and back."""

import functools
import socket
import threading
import time
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from typing import Any, NoReturn, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest

from ritornello.values.encoding import (
    NotKept,
    check_kind,
    decode,
    encode,
    name_of,
    type_of_answer,
)


@dataclass
class Plain:
    at: datetime


@attrs.define
class Attrs:
    data: bytes


class Strict(pydantic.BaseModel, strict=True):
    at: datetime
    tags: set[str]


class Sealed(pydantic.BaseModel):
    text: str
    _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)

    @pydantic.field_validator("text")
    @classmethod
    def _marked(cls, text: str) -> str:
        return text + "!" * (len(text) > 1)


class Timed(pydantic.BaseModel):
    _begun_s: float = pydantic.PrivateAttr(default_factory=time.perf_counter)


class Row(TypedDict):
    id: int


NOW = datetime(2030, 1, 31, 9, tzinfo=UTC)
BERLIN = ZoneInfo("Europe/Berlin")
TWICE = datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN)  # clocks are set back, so it occurs twice


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Plain(NOW), Plain),
        (Attrs(b"\xff"), Attrs),
        ([Strict(at=NOW, tags={"a"})], list[Strict]),
        ({"a": [1, None, "b"]}, Any),
        ({"a": [1, None, "b"]}, dict[str, object]),
        ((1, "b"), tuple[int, str]),
        ([1, "b"], Iterable[object]),
        (StrEnum("Size", "L").L, Any),
        (2**200, Any),
    ],
)
def test_a_value_comes_back_unchanged(value: object, kind: Any) -> None:
    assert decode(encode(value, kind, "it"), kind, "it") == value


@pytest.mark.parametrize(
    ("value", "kind", "back"),
    [
        ({"at": NOW.isoformat()}, Plain, Plain(NOW)),
        ([NOW.isoformat()], list[datetime], [NOW]),
        ([UUID(int=1)], list[str], [str(UUID(int=1))]),
        ({1: {2}}, dict[str, list[int]], {"1": [2]}),
        ({"id": 1, "more": 2}, Row, {"id": 1}),
        (0.1, Decimal, Decimal("0.1")),
        (((1, 2), [(3,)]), Any, [[1, 2], [[3]]]),
    ],
)
def test_a_value_comes_back_as_the_annotated_type(value: object, kind: Any, back: object) -> None:
    assert decode(encode(value, kind, "it"), kind, "it") == back


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (TWICE, datetime),
        ({TWICE: [TWICE]}, dict[datetime, list[datetime]]),
        ({TWICE}, set[datetime]),
    ],
)
def test_times_that_occur_twice_come_back_unchanged(value: Any, kind: Any) -> None:
    found = decode(encode(value, kind, "it"), kind, "it")
    first = found if isinstance(found, datetime) else next(iter(found))
    assert first.astimezone(UTC) == TWICE.astimezone(UTC)


@pytest.mark.parametrize(
    ("value", "kind", "why"),
    [
        (Plain(NOW), Any, "it: Plain comes back as dict: annotate it as Plain"),
        ({"prices": [Decimal(1)]}, Any, r"it: at \$.prices\[0\]: Decimal comes back as text"),
        ({"a b": Plain(NOW)}, dict, r"it: at \$\['a b'\]: Plain comes back as dict"),
        ({"a": {1: 2}}, Any, r"it: at \$.a, key 1: int comes back as text"),
        ({1: "a", "1": "b"}, Any, r"key 1: int comes back as text"),
        ({"a": float("nan")}, Any, r"it: at \$.a: nan comes back as None: JSON has no such"),
        ([float("-inf")], list[float], r"it: at \$\[0\]: JSON has no -inf"),
        (b"a", str, "it: bytes comes back as text"),
        ("abcd", bytes, "it: text comes back as bytes"),
        (2**53 + 1, float, "it: int comes back as float"),
        ("7", int, "it: Expected `int`, got `str`"),
        ([Plain("now")], list[Plain], r"at `\$\[0\].at`"),
        (Sealed(text="ab"), Sealed, r"it: at \$.text: .* its value changes when it is read back"),
    ],
)
def test_a_value_that_would_come_back_changed_is_refused(
    value: object, kind: Any, why: str
) -> None:
    with pytest.raises(NotKept, match=why) as refused:
        encode(value, kind, "it")
    assert refused.value.written is not None  # may be valid under another type annotation


@pytest.mark.parametrize("value", [Timed(), Sealed(text="a")])
def test_private_attributes_of_pydantic_models_are_not_compared(value: pydantic.BaseModel) -> None:
    kind = type(value)
    assert repr(decode(encode(value, kind, "it"), kind, "it")) == repr(value)


CIRCLE: list[Any] = []
CIRCLE.append(CIRCLE)


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (object(), "values of type object cannot be stored"),
        ({"a": [1, object()]}, r"at \$.a\[1\]: values of type object cannot be stored"),
        (
            {"a": {"name": "\udcff"}},
            r"at \$.a.name: the text has '\\udcff', which is not valid Unicode",
        ),
        ({(1, 2): 3}, "the keys of a dict must be text or numbers"),
        (CIRCLE, "it is nested too deeply, or contains itself"),
    ],
)
def test_a_value_that_json_cannot_hold_is_refused(value: object, why: str) -> None:
    with pytest.raises(NotKept, match=f"it cannot be written as JSON: {why}") as refused:
        encode(value, Any, "it")
    assert refused.value.written is None


def test_a_type_that_can_never_be_read_is_refused_at_once() -> None:
    @dataclass
    class Connection:
        socket: socket.socket

    for kind in (socket.socket, threading.Lock, Iterator[int], Connection):
        with pytest.raises(TypeError, match="the answer could not be read back: "):
            check_kind(kind, "the answer")
    for fine in (Any, None, int | None, Plain, Sealed, socket.socket | None, NoReturn, Hashable):
        check_kind(fine, "the answer")


def test_the_name_and_the_result_type_of_a_step() -> None:
    class Carrier:
        async def label_for(self, _address: str) -> Plain:
            raise NotImplementedError

    call = functools.partial(Carrier().label_for, "Berlin")
    assert (name_of(call), type_of_answer(call)) == ("label_for", Plain)
    assert (name_of(len), type_of_answer(len)) == ("len", Any)
    assert type_of_answer(lambda: 1) is Any


def test_annotations_that_cannot_be_evaluated_do_not_fail_a_step() -> None:
    class Step:
        @property
        def __annotations__(self) -> dict[str, Any]:  # type: ignore[override]
            raise NameError("Invoice")  # as a function does from Python 3.14 on

        def __call__(self) -> int:
            return 7

    assert type_of_answer(Step()) is int
