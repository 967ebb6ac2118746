"""The server checks the types of arguments, and refuses nothing that a worker takes."""

import enum
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st
from msgspec import Meta, Raw

import ritornello
from ritornello.app.registration.cluster_declaration import declaration_of
from ritornello.errors import RunParked
from ritornello.runs.records import Call
from ritornello.testing import LocalServer
from ritornello.values.unions import ambiguity_in
from ritornello_api.functions.declarations import Declaration, encoded
from ritornello_api.runs.arguments import problem_with
from tests.api.http.client import Client
from tests.api.runs.calls import declaration, declare

pytestmark = pytest.mark.live


class Color(enum.Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, value: object) -> Any:
        return cls.RED if value == "RED" else None


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Ratio(enum.Enum):
    HALF = 0.5
    WHOLE = 1


@dataclass
class Line:
    cents: int
    title: str = ""
    parts: list[Line] = field(default_factory=list)


@attrs.define
class Price:
    cents: Decimal
    color: Color | None = None


class Card(msgspec.Struct, tag=True, rename={"cents": "a"}):
    cents: int


class Cash(msgspec.Struct, tag=True, forbid_unknown_fields=True):
    pass


class Row(msgspec.Struct, array_like=True):
    cents: int


class Point(NamedTuple):
    x: int
    y: float = 0


class Options(TypedDict):
    cents: int | None
    a: NotRequired[str]


class Model(pydantic.BaseModel):
    cents: int = pydantic.Field(alias="a")
    color: Color = Color.RED


class Tree(pydantic.BaseModel):
    a: Tree | None = None

    @pydantic.model_validator(mode="before")
    @classmethod
    def of_anything(cls, value: Any) -> Any:
        return value if isinstance(value, dict) else {}


NOON = datetime.fromisoformat("2030-01-31T12:00Z")
# Each type, with values for Python's `start`, and with JSON that only other callers send.
LEAVES: list[tuple[Any, list[Any], list[Any]]] = [
    (int, [0, 2**70], []),
    (float, [0.5, 1], []),
    (bool, [True], []),
    (str, ["", "900"], []),
    (bytes, [b"\xff"], []),
    (None, [None], []),
    (Any, [[1], {"a": None}], []),
    (object, ["a"], []),
    (Raw, [Raw(b"1e999")], []),
    (datetime, [NOON, NOON.replace(tzinfo=None)], ["2030-01-31 12:00:00z"]),
    (Annotated[datetime, Meta(tz=True)], [NOON], ["2030-01-31T12:00:00+0100"]),
    (date, [NOON.date()], []),
    (time, [NOON.time()], []),
    (timedelta, [timedelta(1)], []),
    (UUID, [UUID(int=1)], ["0" * 32]),
    (Decimal, [Decimal("1.10")], [1, 1.5, Raw(b"1e999")]),
    (Literal["red", 1] | None, ["red", 1, None], []),
    (Annotated[str, Meta(extra_json_schema={"enum": ["red"]})], ["blue"], []),
    (Color, [Color.RED], ["RED"]),
    (Rights, [Rights(3)], [8]),
    (Ratio, [*Ratio], []),
    (Line, [Line(1, "a", [Line(2)])], [{"cents": 1, "other": 2}]),
    (Price, [Price(Decimal(1), Color.RED)], [{"cents": 1}]),
    (Card, [Card(1)], [{"a": 1}]),
    (Card | Cash, [Card(1), Cash()], []),
    (Row, [Row(1)], [[1, "more"]]),
    (Point, [Point(1)], [[1]]),
    (Options, [{"cents": None}], []),
    (set[int], [{1}], [[1, 1]]),
    (dict[int, str], [{1: "a"}], []),
    (Model, [Model(a=1)], [{"a": "900"}, {"cents": 1.0}]),
    (Tree, [Tree(a=Tree())], ["a", {"a": 1}]),
    (pydantic.RootModel[int], [pydantic.RootModel[int](1)], ["1"]),
]
JSON = st.recursive(
    st.sampled_from([None, True, 1, 1.0, 0.5, "", "1", "red", "2030-01-31"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.just("cents"), inner),
    max_leaves=3,
)


def combined(inner: Any) -> Any:
    """Make types from other types, each with a strategy for its values."""

    def forms(a: Any, b: Any) -> Any:
        (first, values), (second, others) = a, b
        return st.sampled_from(
            [
                (list[first], st.lists(values, max_size=2)),
                (dict[str, first], st.dictionaries(st.just("a"), values)),
                (tuple[first, second], st.tuples(values, others)),
                (Annotated[first, ""] | second, values | others),
                (Annotated[first, ""] | None, values | st.none()),
            ]
        )

    return st.tuples(inner, inner).flatmap(lambda pair: forms(*pair))


TYPES = st.recursive(
    st.sampled_from([(kind, st.sampled_from(own + sent) | JSON) for kind, own, sent in LEAVES]),
    combined,
    max_leaves=3,
)


def check(kinds: list[Any], values: list[Any], by_place: int) -> bool:
    """Compare the server with a worker and with `start`. Returns whether the worker decodes."""

    def bill(a, b=None): ...

    bill.__annotations__ = dict(zip("ab", kinds, strict=False))
    app = ritornello.sync.App()
    app.function(bill)
    (definition,) = app._definitions  # noqa: SLF001
    body = encoded("bill", msgspec.convert(declaration_of(definition), Declaration))

    def split(given: list[Any]) -> tuple[Any, dict[str, Any]]:
        return given[:by_place], dict(zip("ab"[by_place:], given[by_place:], strict=False))

    try:
        call = definition.call_with(*split(values))
    except TypeError:
        write = msgspec.json.Encoder(enc_hook=lambda model: model.model_dump(mode="json")).encode
        call = Call("bill", *split([Raw(write(one)) for one in values]))
        try:
            definition.arguments(call)
        except TypeError:
            return False
    assert problem_with(body, call.args, call.kwargs) == "", (kinds, values)
    return True


def test_the_server_accepts_each_example() -> None:
    for kind, own, sent in LEAVES:
        for value in own + sent:
            assert check([kind], [value], 1), (kind, value)


@settings(max_examples=150, suppress_health_check=[*HealthCheck])
@given(st.lists(TYPES, min_size=1, max_size=2), st.integers(0, 2), st.data())
def test_the_server_accepts_what_start_or_a_worker_accepts(
    typed: list[Any], by_place: int, data: st.DataObject
) -> None:
    assume(not any(ambiguity_in(kind) for kind, _ in typed))  # no function can have such a type
    check([kind for kind, _ in typed], [data.draw(values) for _, values in typed], by_place)


ZONE = "; write it with seconds and a time zone, as in 2030-01-31T09:00:00+01:00"
WRONG = [
    ({"args": ["900"]}, "cents: Expected `int`, got `str`"),
    ({"args": [9.5]}, "cents: Expected `int`, got `float`"),
    ({"kwargs": {"cents": None}}, "cents: Expected `int`, got `null`"),
    ({"args": [1, "2026-12-28T10:00"]}, f"at: Invalid RFC3339 encoded datetime{ZONE}"),
    ({"args": [1, None, [{}]]}, "lines: Object missing required field `cents` - at `$[0]`"),
    ({"args": [1, None, [{"cents": "1"}]]}, "lines: Expected `int`, got `str` - at `$[0].cents`"),
    ({"args": [1], "kwargs": {"way": "mail"}}, "way: Invalid enum value 'mail'"),
]


async def test_a_refusal_names_field_and_type_as_python_does(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def bill(
        cents: int,
        at: datetime | None = None,
        lines: tuple[Line, ...] = (),
        *,
        way: Literal["card", "cash"] = "card",
    ) -> Any:
        return [cents, at, lines, way]

    async with ritornello_server.run(app) as running:
        for fields, detail in WRONG:
            answer = await http.post("/v1/functions/bill/runs", json=fields | {"key": "k"})
            assert answer.problem == (422, "arguments_mismatch")
            assert answer.json["detail"] == f"bill: argument {detail}"
        with pytest.raises(TypeError, match=f"bill: argument {WRONG[0][1]}"):
            await bill.start("900")
        await http.post("/v1/functions/bill/runs", json={"args": [900], "key": "k"})
        await running.advance(0)
    assert (await http.get("/v1/functions/bill/keys/k")).json["result"] == [900, None, [], "card"]


async def state_of(http: Client, key: str) -> tuple[str, int]:
    found = (await http.get(f"/v1/functions/ship/keys/{key}")).json
    return found["phase"], found["failures"]


async def start(http: Client, key: str, *args: Any) -> None:
    await http.post("/v1/functions/ship/runs", json={"key": key, "args": args, "check": False})


@pytest.mark.parametrize("is_sync", [False, True])
async def test_arguments_that_no_worker_takes_park_their_run_at_once(
    ritornello_server: LocalServer, http: Client, is_sync: bool, app: ritornello.App
) -> None:
    def blocking(order: Model) -> None: ...

    async def ship(order: Model) -> None: ...

    function = (app.sync if is_sync else app).function(name="ship")(blocking if is_sync else ship)
    await start(http, "early", {"cents": "many"})
    async with ritornello_server.run(app) as running:
        await start(http, "ahead", {"cents": 1}, "an argument of the next deployment")
        await running.advance(0)
        assert await state_of(http, "early") == ("parked", 1)
        assert await state_of(http, "ahead") == ("failing", 1)

        await declare(http, "new", declaration("order"))
        await start(http, "newer", {"cents": "many"})
        await running.advance(0)
        assert await state_of(http, "newer") == ("ready", 0)
        await http.delete("/v1/workers/new")
        await running.advance("1m")
        assert await state_of(http, "newer") == ("parked", 1)
        assert (await (await function.aio.get("newer")).status()).phase == "parked"
        with pytest.raises(RunParked, match="ship: argument order"):
            await (await function.aio.get("early")).result()


@dataclass
class Customer:
    def __post_init__(self) -> None:
        raise ConnectionError


async def test_changed_code_and_passing_errors_are_retried(
    ritornello_server: LocalServer, http: Client
) -> None:
    old, new = ritornello.App(), ritornello.App()

    @old.function(name="ship")
    async def before(customer: int) -> None:
        await old.sleep(3600 * customer)

    @new.function(name="ship")
    async def after(customer: Customer) -> None: ...

    async with ritornello_server.run(old) as running:
        await start(http, "begun", 1)
        await running.advance(0)
    async with ritornello_server.run(new) as running:
        await start(http, "passing", {})
        await running.advance("1h")
    for key in ("begun", "passing"):
        assert (await state_of(http, key))[0] == "failing"
