"""Makes random types, each with a source of its values."""

import dataclasses
import math
from collections.abc import Callable
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from itertools import count
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, NewType, Self, TypeAliasType, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic


class Speed(Enum):
    SLOW = "slow"
    FAST = "fast"


class Color(StrEnum):
    RED = "red"


class Level(IntEnum):
    LOW = 1


class Typed(NamedTuple):
    kind: Any
    make: Callable[[], Any]


LEAVES: list[tuple[Any, list[Any]]] = [
    (int, [0, -1, 2**70]),
    (float, [0.1, -2.0, 1e300]),
    (bool, [True, False]),
    (str, ["", "Zoë", "2030-01-31", "null"]),
    (bytes, [b"", b"abcd"]),
    (Decimal, [Decimal("19.90"), Decimal("1.123456789012345678")]),
    (date, [date(2030, 1, 31)]),
    (datetime, [datetime(2030, 1, 31, 9, tzinfo=UTC)]),
    (UUID, [UUID(int=7)]),
    (time, [time(9), time(9, tzinfo=UTC)]),
    (Speed, [*Speed]),
    (Color, [*Color]),
    (Any, [None, "a", [1, {"b": True}]]),
    (pydantic.JsonValue, [None, 1.5, {"a": [1, "b"]}]),
    (pydantic.PositiveInt, [1]),
]
# Values that their types allow, but JSON does not keep.
LOSSY: list[tuple[Any, list[Any]]] = [
    (float, [math.inf, math.nan]),
    (Any, [Decimal(1), date.min, b"abc", {1: 2}, {3}, math.inf]),
    (str | date, [date.min]),
    (time, [time(9, tzinfo=ZoneInfo("Europe/Berlin"))]),
    (Color | str, [Color.RED]),
    (Level | int, [Level.LOW]),
]
STYLES = ["dataclass", "model", "pydantic dataclass", "attrs", "typed dict", "named tuple"]


class Generator:
    def __init__(self, seed: int, lossy_share: float = 0.04) -> None:
        self._lossy_share = lossy_share
        self._random = Random(seed)
        self._numbers = count()
        self.is_doubtful = False  # whether a type or its values may be refused

    def typed(self, depth: int, *, in_pydantic: bool = False) -> Typed:
        if depth == 0:
            return self._leaf()
        forms = [self._container, self._alias, self._class, self._class, self._union, self._generic]
        return self._random.choice(forms)(depth - 1, in_pydantic=in_pydantic)

    def _leaf(self) -> Typed:
        is_lossy = self._random.random() < self._lossy_share
        self.is_doubtful |= is_lossy
        kind, values = self._random.choice(LOSSY if is_lossy else LEAVES)
        return Typed(kind, lambda: self._random.choice(values))

    def _container(self, depth: int, *, in_pydantic: bool) -> Typed:
        kind, make = self.typed(depth, in_pydantic=in_pydantic)
        return self._random.choice(
            [
                Typed(list[kind], lambda: [make(), make()]),
                Typed(tuple[kind, ...], lambda: (make(),)),
                Typed(tuple[int, kind], lambda: (1, make())),
                Typed(dict[str, kind], lambda: {"a b": make()}),
                Typed(frozendict[str, kind], lambda: frozendict(a=make())),
                Typed(dict[int, kind], lambda: {7: make()}),
                Typed(kind | None, lambda: self._random.choice([None, make()])),
            ]
        )

    def _alias(self, depth: int, *, in_pydantic: bool) -> Typed:
        kind, make = self.typed(depth, in_pydantic=in_pydantic)
        name = f"Alias{next(self._numbers)}"
        aliases = [TypeAliasType(name, kind), NewType(name, kind), Annotated[kind, "a note"]]
        return Typed(self._random.choice(aliases), make)

    def _generic(self, depth: int, *, in_pydantic: bool) -> Typed:
        """Generate a type with a type variable or `Self`, or a type that msgspec cannot read."""
        kind, make = self.typed(depth, in_pydantic=in_pydantic)

        @dataclasses.dataclass
        class Box[T = kind]:
            content: T

        @dataclasses.dataclass
        class Chain:
            content: kind
            rest: Self | None = None

        class Extra(TypedDict, extra_items=kind):
            n: int

        class Closed(TypedDict, closed=True):
            content: kind

        type Many[T = kind] = list[T]
        type Tree = dict[str, Tree] | tuple[kind]

        if self._random.random() < 0.7:
            return self._random.choice(
                [
                    Typed(Box[kind], lambda: Box(make())),
                    Typed(Many[kind], lambda: [make()]),
                    Typed(Chain, lambda: Chain(make(), Chain(make()))),
                ]
            )
        self.is_doubtful = True
        return self._random.choice(
            [
                Typed(Box, lambda: Box(make())),
                Typed(Many, lambda: [make()]),
                Typed(Extra, lambda: {"n": 1, "other": make()}),
                Typed(Closed, lambda: {"content": make()}),
                Typed(Tree, lambda: {"a": {"b": (make(),)}}),
            ]
        )

    def _union(self, depth: int, *, in_pydantic: bool) -> Typed:
        difference = self._random.choice(["tag", "tag", "tag", "keys", "keys", "none"])
        self.is_doubtful |= difference == "none"
        first, second = (
            self._class(depth, in_pydantic=in_pydantic, difference=difference) for _ in range(2)
        )
        return Typed(first.kind | second.kind, lambda: self._random.choice([first, second]).make())

    def _class(self, depth: int, *, in_pydantic: bool, difference: str | None = None) -> Typed:
        """`difference` says what tells the class from the other member of its union."""
        styles = STYLES[:3] if in_pydantic else STYLES[:5] if difference else STYLES
        style = self._random.choice(styles)
        name = f"Class{next(self._numbers)}"
        in_pydantic |= style in {"model", "pydantic dataclass"}
        fields = {
            "first": self.typed(depth, in_pydantic=in_pydantic),
            name.lower() if difference == "keys" else "second": self._leaf(),
        }
        if difference == "tag":
            fields["kind"] = Typed(Literal[name], lambda: name)
        kind = self._define(style, name, {key: field.kind for key, field in fields.items()})

        def make() -> Any:
            values = {key: field.make() for key, field in fields.items()}
            return kind.model_validate(values, by_name=True) if style == "model" else kind(**values)

        return Typed(kind, make)

    def _define(self, style: str, name: str, hints: dict[str, Any]) -> Any:
        match style:
            case "model":
                alias = self._random.choice([None, "firstField"])
                fields: Any = {key: (hint, ...) for key, hint in hints.items()}
                fields["first"] = (hints["first"], pydantic.Field(alias=alias))
                return pydantic.create_model(name, **fields, active=(bool, True))
            case "attrs":
                plain = type(name, (), {"__annotations__": hints})
                return attrs.define(plain)
            case "typed dict":
                return TypedDict(name, hints)
            case "named tuple":
                return NamedTuple(name, hints.items())
            case "pydantic dataclass":
                return pydantic.dataclasses.dataclass(type(name, (), {"__annotations__": hints}))
        # Neither kind of equality may hide a change.
        compares = self._random.random() < 0.7
        fields = [(key, hint, dataclasses.field(compare=compares)) for key, hint in hints.items()]
        return dataclasses.make_dataclass(name, fields)


def described(value: Any) -> Any:
    """All that a handler can see of a value, without use of its `==`."""
    if isinstance(value, pydantic.BaseModel):
        return type(value), value.model_fields_set, described(dict(value))
    if dataclasses.is_dataclass(value):
        return type(value), described(vars(value))
    if attrs.has(type(value)):
        return type(value), described(attrs.asdict(value, recurse=False))
    if isinstance(value, frozendict):
        return frozendict, described(dict(value))
    if isinstance(value, dict):
        return {repr(key): described(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [*map(described, value)]
    if isinstance(value, datetime):  # each library has its own class for UTC
        return datetime, value.isoformat()
    if isinstance(value, time):
        return time, value.isoformat(), value.tzinfo is None
    return type(value), repr(value)
