"""Handlers with a payload."""

import inspect
from dataclasses import dataclass, field
from datetime import date
from enum import Enum
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, TypedDict

import msgspec
import pydantic
import pytest

import ritornello.sync
from ritornello import Finish, Remove, SessionMessage, Store
from ritornello.errors import KeyConflict

if TYPE_CHECKING:
    from ritornello import Session


class Speed(Enum):
    FAST = "fast"


@dataclass
class Line:
    count: int

    def __post_init__(self):
        if self.count < 0:
            raise ValueError("SECRET - at `$.SECRET`")


@dataclass
class Order:
    address: str
    lines: list[Line] = field(default_factory=list)
    tags: dict[str, int] = field(default_factory=dict)
    speed: Speed = Speed.FAST
    day: date | None = None


@dataclass
class Label:
    number: int


class Customer(pydantic.BaseModel, extra="forbid"):
    name: str = pydantic.Field(alias="fullName")
    tags: dict[str, Line] = {}


class Note(TypedDict):
    text: str


class Renamed(msgspec.Struct, rename="camel"):
    zip_code: int


@dataclass
class Mixed:
    customer: Customer | None = None
    part: Line | Label | None = None


@pytest.fixture
def app(ritornello_server):
    return ritornello.sync.App(ritornello_server.url)


def ship(_session: Session, order: Order):
    return Finish(order, keep="1h")


def ended(app, created):
    return app.sync.client().get(created.id, wait=50)


# Definitions


@pytest.mark.live
def test_a_handler_that_one_argument_can_call_stays_a_function(app):
    def with_default(session, *, order: Order | None = None): ...

    @wraps(ship)
    def injecting(*args):
        return ship(*args, Order("a"))

    assert app.handler("a")(with_default) is with_default
    assert app.handler("b")(injecting) is injecting
    parsing = wraps(only_payload)(lambda session: only_payload(*session.json(Order)))
    assert app.handler("d")(parsing) is parsing
    assert isinstance(app.handler("c", payload=Order)(injecting), ritornello.sync.TypedHandler)


@pytest.mark.live
def test_a_typed_handler_can_be_called_directly(app):
    handler = app.handler("a")(ship)
    assert handler(None, Order("a")).result == Order("a")
    assert (handler.__name__, inspect.unwrap(handler)) == ("ship", ship)


@pytest.mark.live
def test_the_annotation_is_found_behind_wrappers(app):
    @wraps(ship)
    def renaming(first, second):
        return ship(first, second)

    class Shipper:
        def __call__(self, session, order: Order): ...

    for theme, call in enumerate((renaming, partial(ship), Shipper(), Shipper().__call__)):
        with pytest.raises(TypeError, match="missing required field `address`"):
            app.handler(theme)(call).new({})


def unknown(session, order: Session): ...


def only_payload(order: Order): ...


def only_number(order_id: int): ...


def unstorable(session, order: ritornello.Client): ...


@pytest.mark.live
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda app: app.handler("a")(lambda _a, _b, _c: None), "or two: the session and its"),
        (lambda app: app.handler("a", payload=Order)(lambda _: None), "with payload="),
        (lambda app: app.handler("a")(unknown), "'Session' is not defined.*payload="),
        (lambda app: app.handler("a")(only_payload), r"write \(session, payload: Order\)"),
        (lambda app: app.handler("a")(only_number), r"write \(session, payload: int\)"),
        (lambda app: app.handler("a")(unstorable), "Client cannot be stored"),
        (lambda app: app.handler("a")(ship).new(Label(7)), "the payload of ship"),
        (lambda app: app.handler("a")(ship).new(Order(7)), "Expected `str`"),
        (lambda app: app.handler("a")(lambda _, _b: None).new(Label(7)), "annotate it as Label"),
        (lambda app: app.handler("a", "b")(ship).new(Order("a")), "several themes"),
        (lambda app: app.handler("a")(app.handler("b")(ship)).new(Order("a")), "so name one"),
        (lambda app: app.handler("a")(ship).new({"address": "a", "dya": None}), "no field 'dya'"),
        (lambda app: app.handler("a")(ship).new({"address": "a", "count": 2}), "no field 'count'"),
        (lambda app: app.client().new(app.handler("a")(ship), Order("a")), "its own `new`"),
        (lambda app: app.client().new("a", {"day": date.min}), "put it into a dataclass"),
        (lambda app: app.client().new("a", Order), "bytes or text"),
        (
            lambda app: app.handler("a")(ship).new(Order("a"), on_conflict="bring_forward"),
            "second payload",
        ),
    ],
)
def test_mistakes_fail_before_anything_is_sent(app, mistake, message):
    with pytest.raises((TypeError, ValueError), match=message):
        mistake(app)


# Invalid data


@pytest.mark.parametrize(
    ("kind", "data", "fault"),
    [
        (Order, b"SECRET", "it is not JSON"),
        (Order, b'{"address": "\xff"}', "it is not UTF-8; save it as UTF-8"),
        (Order, b'{"address": "SECRET",}', "it is not JSON: it has a trailing comma"),
        (Order, b'{"address": "" // SECRET\n}', "it is not JSON: it has a comment"),
        (Order, b'{/* SECRET */ "address": ""}', "it is not JSON: it has a comment"),
        (Order, b"{'address': 'SECRET'}", "it is not JSON: it has single quotes"),
        (Order, b'{"address": "SECRET', "it is not JSON: it ends too early"),
        (Line, b'{"count": -Infinity}', "it is not JSON: it has NaN or Infinity"),
        (Customer, b'{"fullName": NaN}', "it is not JSON: it has NaN or Infinity"),
        (Order, b'"SECRET"', "it must be object, not str"),
        (Order, b'{"address": "", "lines": [{}]}', "lines[].count is missing"),
        (Order, b'{"address": "", "lines": [{"count": -1}]}', "lines[] is invalid"),
        (Order, b'{"address": "", "tags": {"SECRET": "SECRET"}}', "tags[] must be int, not str"),
        (Order, b'{"address": "", "speed": "SECRET"}', "speed is invalid"),
        (Order, b'{"address": "", "day": "SECRET"}', "day is invalid"),
        (Line, b'{"count": -1}', "it is invalid"),
        (Customer, b"{}", "fullName is missing"),
        (Customer, b'{"fullName": "", "tags": {"SECRET": {}}}', "tags[].count is missing"),
        (Customer, b'{"fullName": "", "SECRET": 1}', "it has an unknown field"),
        (Mixed, b'{"customer": {"fullName": 7}}', "customer.fullName is invalid"),
        (Mixed, b'{"part": "SECRET"}', "part is invalid"),
        (Note, b"{}", "text is missing"),
        (Renamed, b'{"zipCode": "SECRET"}', "zipCode must be int, not str"),
        pytest.param(Any, b"[" * 1_000_000, "it is nested too deeply", id="deep"),
    ],
)
def test_a_fault_names_the_field_and_no_value(kind, data, fault):
    with pytest.raises(ValueError, match="invalid message") as raised:
        SessionMessage(number=0, name="a", data=data).json(kind)
    assert str(raised.value) == f"invalid message 0 ('a'): {fault}"
    assert raised.value.__context__ is None


@pytest.mark.live
@pytest.mark.parametrize("is_async", [False, True])
def test_an_invalid_payload_is_parked_at_once(app, ritornello_server, is_async, caplog):
    async def ship_async(session, order: Order):
        return ship(session, order)

    (app.aio if is_async else app).handler("a")(ship_async if is_async else ship)
    reasons = {
        "": "invalid payload: the session has no data",
        '{"address": "SECRET", "lines": [{}]}': "invalid payload: lines[].count is missing",
    }
    with ritornello_server.run(app):
        for data, reason in reasons.items():
            view = ended(app, app.client().new("a", data, after=0))
            assert (view.phase, view.attempts, view.history[-1].reason) == ("parked", 1, reason)

        newer = app.client().new("a", '{"address": "a", "unknown": 1}', after=0)
        assert ended(app, newer).json(Order) == [Order("a")]
    assert all(reason in caplog.text for reason in reasons.values())
    assert "SECRET" not in caplog.text


# Producers


@pytest.mark.live
@pytest.mark.parametrize("is_async", [False, True])
async def test_each_kind_of_payload_arrives_from_each_producer(ritornello_server, is_async):
    app = ritornello.App(ritornello_server.url)
    payloads = {
        Order: Order("a", [Line(2)], day=date(2030, 1, 31)),
        Customer: Customer(fullName="a"),
        Note: Note(text="a"),
        dict[str, int]: {"a": 1},
        str: "a",
    }

    def echo(_, payload):
        return Finish([payload], keep="1h")

    async def echo_async(session, payload):
        return echo(session, payload)

    view, call = (app.aio, echo_async) if is_async else (app.sync, echo)
    handlers = [view.handler(n, payload=kind)(call) for n, kind in enumerate(payloads)]
    async with ritornello_server.run(app):
        for handler, (kind, payload) in zip(handlers, payloads.items(), strict=True):
            async with app.client().txn() as txn:
                txn.new(handler, payload)
            for created in (
                await handler.aio.new(payload),
                handler.sync.new(payload),
                *txn.results,
            ):
                done = await app.client().get(created.id, wait=50)
                assert done.json(list[kind]) == [[payload]]


@pytest.mark.live
def test_new_stores_plain_json_with_its_options(ritornello_server):
    app = ritornello.sync.App(ritornello_server.url)

    @app.handler("labels")
    def stick(session, label: Label): ...

    with ritornello_server.run(app):
        created = stick.new(Label(7), key="k", after="1h", priority=3, group="g")
        view = app.client().get(("labels", "k"))
        assert (view.data, view.phase) == (b'{"number":7}', "stored")
        assert (view.priority, view.group) == (3, "g")
        assert stick.new(Label(8), key="k", on_conflict="return_existing").id == created.id
        with pytest.raises(KeyConflict):
            stick.new(Label(8), key="k")


# Progress


@pytest.mark.live
def test_a_retry_finds_the_saved_values(app, ritornello_server):
    @app.handler("a", max_attempts=1)
    def pay(session, order: Order):
        if Label(7) not in session.saved(Label):
            session.append(Label(7))
            return Store(0)

        saved = session.saved(Label)
        session.append("paid")
        with pytest.raises(ValueError, match="chunk 2, counted from 0, does not match Label"):
            session.saved(Label)
        return Finish({"order": order, "saved": saved}, keep="1h")

    with ritornello_server.run(app):
        view = ended(app, pay.new(Order("a")))
    assert (view.attempts, view.json()[0]["saved"]) == (2, [{"number": 7}])


@pytest.mark.live
def test_chunks_match_dicts_in_any_order(ritornello_server):
    with ritornello.sync.Client(ritornello_server.url) as client, client.new("a", "x") as session:
        session.append({"a": 1, "b": [2]})
        assert session.chunks.index({"b": [2], "a": 1}) == 1
        assert session.chunks.count({"a": 1}) == 0
        session.remove()


class Contact(pydantic.BaseModel):
    email: str | None = None
    phone: str | None = None


class Patch(pydantic.BaseModel):
    name: str | None = None
    region: str = "eu"
    contacts: list[Contact] | None = None


@pytest.mark.live
def test_a_partial_update_keeps_its_unset_fields(app, ritornello_server):
    @app.handler("a")
    def update(_session, patch: Patch):
        return Finish(patch.model_dump(exclude_unset=True), keep="1h")

    with ritornello_server.run(app):
        view = ended(app, update.new(Patch(contacts=[Contact(phone=None)])))
    assert view.json() == [{"contacts": [{"phone": None}]}]


@pytest.mark.live
def test_swapped_parameters_are_refused(app):
    def swapped(order: Order, session): ...

    with pytest.raises(TypeError, match=r"write \(session, payload: Order\)"):
        app.handler("a")(swapped)


@pytest.mark.live
def test_replace_accepts_only_a_payload(app, ritornello_server):
    @app.handler("a", max_attempts=1)
    def move(session, order: Order):
        if order.address == "new":
            return Finish(order, keep="1h")
        for wrong in ("paid", Label(7)):
            with pytest.raises(TypeError, match="payload"):
                session.replace(wrong)
            with pytest.raises(TypeError, match="payload"), app.client().txn() as txn:
                txn.replace(session, wrong)
        session.replace(Order("new"))
        return Store(0)

    with ritornello_server.run(app):
        assert ended(app, move.new(Order("old"))).json(Order) == [Order("new")]


@pytest.mark.live
def test_a_conversation_has_a_payload_and_typed_messages(app, ritornello_server):
    received = []

    @app.handler("a")
    def talk(session, order: Order):
        received.extend((order, message.json(Line)) for message in session.receive())
        return Finish(keep="1h")

    with ritornello_server.run(app):
        app.client().send(("a", "k"), "line", Line(2), start=Order("a"))
        app.client().get(("a", "k"), wait=50)
    assert received == [(Order("a"), Line(2))]


@pytest.mark.live
def test_an_error_of_a_payloads_class_is_a_failure(app, ritornello_server):
    @dataclass
    class Checked:
        def __post_init__(self):
            raise ConnectionError

    app.handler("a", payload=Checked, max_attempts=2, repeat_ms=0)(lambda *_: Remove())
    with ritornello_server.run(app):
        view = ended(app, app.client().new("a", {}, after=0))
    assert view.attempts == 2
    assert view.history[0].reason.startswith("ConnectionError")


@dataclass
class Printed:
    number: int


@pytest.mark.live
def test_progress_with_the_fields_of_the_payload_is_not_found_in_it(ritornello_server):
    app = ritornello.sync.App()
    found = []

    @app.handler("labels")
    def print_label(session, label: Label):
        found.append({"number": label.number} in session.chunks)
        session.append(Printed(label.number))
        found.append(session.chunks.index({"number": label.number}))
        return Remove()

    with ritornello_server.run(app) as running:
        print_label.new(Label(7))
        running.advance(0)
    assert found == [False, 1]
