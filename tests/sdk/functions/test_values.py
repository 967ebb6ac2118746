"""Every value is either read back unchanged, or refused."""

import re
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from types import NoneType
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NotRequired,
    TypedDict,
    TypeVar,
)
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello.values.encoding import NotKept, decode, encode

T = TypeVar("T")


class Color(Enum):
    RED = "red"
    BLUE = 2.5


class Size(StrEnum):
    S = "s"
    L = "l"


class Level(IntEnum):
    LOW = 1


class Right(Flag):
    READ = 1
    WRITE = 2


@dataclass
class Card:
    number: str
    until: date


@dataclass(frozen=True)
class Cash:
    cents: int
    coins: tuple[int, ...] = ()


@dataclass
class Order:
    payment: Card | Cash
    data: Any = None
    color: Color = Color.RED
    sum: Decimal = field(init=False, default=Decimal(0))


@attrs.frozen
class Box(Generic[T]):
    content: T
    size: Size = attrs.field(default=Size.S, alias="how_large")


@attrs.define(eq=False)
class Loose:
    at: datetime


class Point(NamedTuple):
    x: float
    payment: Card | Cash | None = None


class Row(TypedDict):
    id: UUID
    paid: NotRequired[Card | Cash]


class Cat(pydantic.BaseModel, frozen=True, extra="allow"):
    kind: Literal["cat"] = "cat"
    lives: int = pydantic.Field(alias="livesLeft", ge=0)
    born: date | None = pydantic.Field(None, validation_alias="birth")
    _seen: int = pydantic.PrivateAttr(0)

    @pydantic.computed_field
    def is_alive(self) -> bool:
        return self.lives > 0


class Dog(pydantic.BaseModel, strict=True, extra="forbid"):
    kind: Literal["dog"] = "dog"
    name: str = pydantic.Field(serialization_alias="NAME")
    toys: set[Decimal]

    @pydantic.computed_field
    def is_happy(self) -> bool:
        return bool(self.toys)

    @pydantic.field_validator("name")
    @classmethod
    def _shown(cls, name: str) -> str:
        return name.strip()


Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]


class Home(pydantic.BaseModel, Generic[T]):
    pets: dict[int, Pet]
    more: T


class Tags(pydantic.RootModel[list[str]]): ...


def unfolded(one: Any) -> Any:
    """Reset `fold`, which has no effect in these time zones: their clocks are never set back."""
    return one.replace(fold=0)


TEXT = st.text(st.characters(codec=None), max_size=3)
ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=-3))])
DATETIMES = st.datetimes(timezones=ZONES).map(unfolded)
DECIMALS = st.decimals(allow_nan=False, allow_infinity=False)
CARDS = st.builds(Card, TEXT, st.dates())
CASH = st.builds(Cash, st.integers(), st.lists(st.integers(), max_size=2).map(tuple))
PAID = CARDS | CASH
CATS = st.builds(Cat, livesLeft=st.integers(0, 9), birth=st.none() | st.dates(), age=st.integers())
DOGS = st.builds(Dog, name=TEXT, toys=st.sets(DECIMALS, max_size=1))
PETS = CATS | DOGS

# Types, each with its values
KEYS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (str, TEXT),
    (int, st.integers(-(2**200), 2**200)),
    (float, st.floats()),
    (date, st.dates()),
    (datetime, DATETIMES),
    (time, st.times().map(unfolded)),
    (timedelta, st.timedeltas()),
    (Decimal, DECIMALS),
    (UUID, st.uuids()),
    (bytes, st.binary(max_size=3)),
    (Size, st.sampled_from(Size)),
    (Level, st.sampled_from(Level)),
]
KINDS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    *KEYS,
    (NoneType, st.none()),
    (bool, st.booleans()),
    (Decimal, st.decimals()),
    (frozenset[int], st.frozensets(st.integers(), max_size=1)),
    (Color, st.sampled_from(Color)),
    (Right, st.sampled_from([*Right, Right.READ | Right.WRITE])),
    (Literal[1, "a", Size.L], st.sampled_from([1, "a", Size.L])),
    (Card, CARDS),
    (Order, st.builds(Order, PAID, st.integers() | DECIMALS | CARDS, st.sampled_from(Color))),
    (Box[Card | Cash], st.builds(Box, PAID, how_large=st.sampled_from(Size))),
    (Loose, st.builds(Loose, DATETIMES)),
    (Point, st.builds(Point, st.floats(), st.none() | PAID)),
    (Row, st.fixed_dictionaries({"id": st.uuids()}, optional={"paid": PAID})),
    (Pet, PETS),
    (Home[Cash], st.builds(Home[Cash], pets=st.dictionaries(st.integers(), PETS), more=CASH)),
    (Tags, st.lists(TEXT, max_size=2).map(Tags)),
]


@st.composite
def typed(draw: st.DrawFn) -> tuple[Any, Any]:
    """A type, and a value of this type."""
    kind, values = draw(st.sampled_from(KINDS))
    lists = st.lists(values, max_size=2)
    key, keys = draw(st.sampled_from(KEYS))
    kind, values = draw(
        st.sampled_from(
            [
                (kind, values),
                (kind | None, values | st.none()),
                (list[kind], lists),
                (tuple[kind, ...], lists.map(tuple)),
                (tuple[key, kind], st.tuples(keys, values)),
                (dict[key, kind], st.dictionaries(keys, values, max_size=2)),
            ]
        )
    )
    return kind, draw(values)


ANY = st.recursive(
    st.one_of([values for _, values in KINDS]),
    lambda inner: st.one_of(
        st.lists(inner, max_size=2),
        st.tuples(inner, inner),
        st.dictionaries(st.one_of([values for _, values in KEYS]), inner, max_size=2),
    ),
    max_leaves=4,
)


def plain(value: Any) -> Any:
    """Return what a value becomes if it is encoded, and decoded without an annotation."""
    match value:
        case StrEnum() | IntEnum():
            return value.value
        case list() | tuple():
            return [*map(plain, value)]
        case dict():
            return {plain(key): plain(one) for key, one in value.items()}
    return value


def returned(value: Any, kind: Any) -> Any:
    """Encode and decode a value. Returns the error if it is refused."""
    try:
        found = encode(value, kind, "the answer")
    except NotKept as error:
        return error
    return decode(found, kind, "the answer")


@given(typed())
def test_an_annotated_value_comes_back_unchanged_or_is_refused(typed: tuple[Any, Any]) -> None:
    kind, value = typed
    found = returned(value, kind)
    if isinstance(found, NotKept):  # JSON cannot hold the value, or a field has no exact type
        assert re.match(
            r"the answer.*(not valid Unicode|JSON has no|\.data: .* comes back)", str(found)
        )
    else:
        assert repr(found) == repr(value)


@pytest.mark.slow
@given(ANY)
def test_a_value_without_an_annotation_comes_back_or_is_refused(value: Any) -> None:
    found = returned(value, Any)
    if isinstance(found, NotKept):
        assert re.match("the answer.*(not valid Unicode|comes back as|a dict must)", str(found))
    else:
        assert repr(found) == repr(plain(value))


def test_a_union_is_read_after_a_field_was_added() -> None:
    kind = Point | Cash | Order  # `coins` was added to `Cash`
    assert decode(msgspec.Raw(b'{"cents":5}'), kind, "it") == Cash(5)
    with pytest.raises(TypeError, match="it: Expected one of Point, Cash, Order"):
        decode(msgspec.Raw(b"true"), kind, "it")
