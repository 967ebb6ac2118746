"""Each form of annotation works as Python defines it, or is refused before any effect."""

import sys
import xml
from collections.abc import Awaitable
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Annotated, Any, Self, TypedDict

import msgspec
import pydantic
import pytest
lazy from not_installed import Missing

import ritornello.sync
from ritornello import Later, SessionMessage
from ritornello.errors import RunParked
from ritornello.values.data import PayloadType
from ritornello.values.encoding import decode
from tests.sdk.values.generator import Color, described

if TYPE_CHECKING:
    import xml.not_imported
    from sqlite3 import Connection


@dataclass
class Receipt:
    n: int

    @classmethod
    def load(cls) -> Self:
        return cls(1)

    def copies(self) -> list[Self] | None:
        return [self]


class Refund(Receipt):
    pass


type Soon[T] = Awaitable[T]
type Receipts = list[Receipt]
type Outcome = Receipt | Later
type MaybeReceipt = Receipt | None


# Names that cannot be evaluated


def undefined(_: Connection | None = None) -> tuple[Receipt, Color]:
    return Receipt(1), Color.RED


def not_installed(_: Missing | None = None) -> tuple[Receipt, Color]:
    return undefined()


def not_imported(_: xml.not_imported.Document | None = None) -> tuple[Receipt, Color]:
    return undefined()


def quoted[T](_: "Connection | None" = None) -> "tuple[Receipt, Color | list[T]]":  # noqa: UP037
    return undefined()


def soon() -> Soon[Receipt]:
    async def load():
        return Receipt(1)

    return load()


@pytest.mark.live
async def test_a_step_returns_its_annotated_type(ritornello_server):
    app = ritornello.App()
    steps = [undefined, not_installed, not_imported, quoted, soon, Refund.load, Refund(2).copies]
    results = []

    @app.function
    async def ship():
        results[:] = [await app.step(step) for step in steps]

    async with ritornello_server.run(app):
        await (await ship.start()).result()
    assert described(results) == described([*[undefined()] * 4, Receipt(1), Refund(1), [Refund(2)]])


@pytest.mark.live
@pytest.mark.filterwarnings("ignore::ritornello.DeterminismWarning")
def test_a_run_replays_a_result_that_it_got_as_plain_data(ritornello_server):
    app = ritornello.sync.App()

    def pair():
        return 1, Color.RED

    def use(_pair): ...

    @app.function
    def ship() -> str:
        app.step(use, value := app.step(pair))
        app.sleep("1h")
        return repr(value)

    with ritornello_server.run(app) as running:
        run = ship.start()
        running.advance(0)
        pair.__annotations__ = {"return": tuple[int, Color]}
        pair = wraps(pair)(lambda: None)
        running.advance("1h")
        assert run.result() == repr((1, Color.RED))


@pytest.mark.live
def test_a_function_can_name_a_class_from_further_down(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def ship(order: Order) -> int:
        return order.id

    @dataclass
    class Order:
        id: int

    with ritornello_server.run(app):
        assert ship.start(Order(7)).result() == 7


@pytest.mark.live
@pytest.mark.parametrize("call", [undefined, not_installed, not_imported])
def test_a_function_with_an_unknown_name_says_so_at_its_start(ritornello_server, call):
    function = ritornello.sync.App(ritornello_server.url).function(call)
    with pytest.raises(TypeError, match="imported only for type checkers"):
        function.start()


def test_a_function_can_have_a_class_whose_lazy_import_is_not_ready():
    @dataclass
    class Order:
        part: Missing

    @ritornello.sync.App().function
    def ship(order: Order): ...

    assert "not_installed" not in sys.modules


class Declined(Exception):
    def __init__(self, receipt: MaybeReceipt, _connection: Connection | None = None):
        self.receipt = receipt


@pytest.mark.live
def test_an_attribute_of_an_error_keeps_its_annotated_type(ritornello_server):
    app = ritornello.sync.App()

    def charge():
        raise Declined(Receipt(1))

    @app.function(final=Declined)
    def pay() -> str:
        try:
            return app.step(charge)
        except Declined as error:
            return repr(error.receipt)

    with ritornello_server.run(app):
        assert pay.start().result() == "Receipt(n=1)"


# The second parameter


@pytest.mark.live
def test_a_second_parameter_with_a_default_is_the_payload(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("a")
    def purge(_session, days: int = 30) -> int:
        return days

    with ritornello_server.run(app):
        assert purge.new(365).result() == 365


def test_a_decorator_cannot_hide_a_payload_with_a_default():
    def purge(_session, days: int = 30): ...

    with pytest.raises(TypeError, match=r"payload=, or write \(session, \*, days="):
        ritornello.sync.App().handler("a")(wraps(purge)(lambda *_args: None))


# Aliases


@pytest.mark.live
def test_an_alias_in_a_handler_acts_as_its_value(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("a", batch=2)
    def many(_sessions, receipts: Receipts) -> Annotated[Receipts, "a note"]:
        return receipts

    @app.handler("b")
    def one(_session, receipt: MaybeReceipt) -> Outcome:
        return receipt

    with ritornello_server.run(app):
        assert many.new(Receipt(1)).result() == one.new(Receipt(1)).result() == Receipt(1)


@dataclass
class Node:
    meta: pydantic.JsonValue
    next: Self | None = None


def test_a_field_can_be_any_json_or_its_own_class():
    payload = PayloadType(Node, "ship")
    node = Node({"a": [1.5, None]}, Node("b"))
    assert payload.read(payload.write(node)) == node


@dataclass
class Branch[T]:
    children: list[T]


type Tree = Branch[Tree] | int


def test_an_alias_can_contain_itself_through_a_class():
    assert PayloadType(Tree, "ship").read(b'{"children": [1]}') == Branch([1])


# Forms that only Pydantic reads


type Json = int | str | list[Json] | dict[str, Json] | None
type Lines[T = Receipt] = list[T]


class Extra(TypedDict, extra_items=str):
    n: int


class MoreExtra(Extra):
    pass


class Closed(TypedDict, closed=True):
    n: int


@dataclass
class Envelope[T = Receipt]:
    content: T


class Letter(Envelope):
    pass


class Row(msgspec.Struct):
    cells: list[Closed]


UNSUPPORTED = [
    (Json, r"recursive alias in .*list\[.*Json\].* use Any"),
    (Extra, "`extra_items` of Extra need a Pydantic model"),
    (list[MoreExtra], "`extra_items` of MoreExtra"),
    (Row, "`closed` and `extra_items` of Closed"),
    (Envelope | None, r"Envelope relies on the default of T: write the argument \[Receipt\]"),
    (Letter, "Letter relies on the default of T"),
    (Lines, "relies on the default of T"),
    (Self, "`Self` is unknown here: name the class"),
]


@pytest.mark.parametrize(("kind", "advice"), UNSUPPORTED)
def test_an_unsupported_form_is_refused_where_it_is_declared(kind, advice):
    def takes(_value: kind): ...

    def returns(_value) -> kind: ...

    app = ritornello.sync.App()
    for declare in (
        lambda: app.handler("a", payload=kind)(lambda _session, _payload: None),
        lambda: app.handler("a")(returns),
        lambda: app.function(takes),
        lambda: app.function(returns),
        lambda: SessionMessage(number=0, name="a", data=b"{}").json(kind),
    ):
        with pytest.raises(TypeError, match=advice):
            declare()


@pytest.mark.live
def test_a_step_with_an_unsupported_form_does_not_run(ritornello_server):
    app = ritornello.sync.App()
    done = []

    def load() -> Extra:
        done.append(True)

    @app.function
    def ship():
        app.step(load)

    with ritornello_server.run(app), pytest.raises(RunParked, match=r"not done.*`extra_items`"):
        ship.start().result()
    assert not done


def test_a_journal_with_an_unsupported_form_is_still_read():
    assert decode(msgspec.Raw(b'{"n":1,"x":"2"}'), Extra, "it") == {"n": 1}


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Json, {"a": [1]}), (Extra, {"n": 1, "x": "2"}), (Envelope, Envelope(Receipt(1)))],
)
def test_a_model_around_an_unsupported_form_reads_it(kind, value):
    model = pydantic.create_model("Model", value=kind)
    payload = PayloadType(list[model], "ship")
    assert payload.read(payload.write([model(value=value)]))[0].value == value


def test_a_default_that_changes_nothing_is_accepted():
    @dataclass
    class Box[T = Any]:
        content: T

    assert PayloadType(Box, "ship").read(b'{"content": 1}') == Box(1)
