"""What a typed handler or function gets is what was sent. All else is refused, with the reason."""

from __future__ import annotations

import math
import re
from collections import Counter, OrderedDict, defaultdict
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from typing import (
    Annotated,
    Any,
    ClassVar,
    Generic,
    Literal,
    NotRequired,
    TypedDict,
    TypeVar,
)
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

import ritornello.sync
from ritornello import SessionMessage
from ritornello.values.data import InvalidPayload, PayloadType
from ritornello.values.encoding import decode
from ritornello.values.messages import write_message
from tests.sdk.values.generator import Color, Level, described

T = TypeVar("T")


def arrived(kind: Any, value: object) -> Any:
    payload = PayloadType(kind, "ship")
    return payload.read(payload.write(value))


def read(kind: Any, json: str) -> Any:
    return PayloadType(kind, "ship").read(json.encode())


# The producer's check


@dataclass
class Line:
    sku: str
    count: int = 1
    limit: float | None = None


@dataclass
class Order:
    lines: list[Line]
    day: date | None = None


@dataclass
class Uncompared:
    limit: float | None = field(compare=False)


@dataclass
class Entity:
    id: int
    data: Any

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.id == other.id

    __hash__ = None


class Inner(TypedDict):
    text: str


class Outer(TypedDict):
    inner: Inner


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


LOGIN = Login.model_validate({"password": "a"})


class Hidden(pydantic.BaseModel):
    note: str = pydantic.Field("", exclude=True)


class Renamed(pydantic.BaseModel, serialize_by_alias=True):
    count: int = pydantic.Field(0, serialization_alias="n")


class Account(pydantic.BaseModel):
    email: Annotated[str, pydantic.AfterValidator(str.lower)]
    retry_count: int = pydantic.Field(0, alias="retryCount")


class Shift(pydantic.BaseModel):
    begins: time = time(9)
    level: Level | int = 0
    hours: float = 8.0


@dataclass
class Scaled:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


@attrs.define
class Private:
    _id: int


@attrs.define
class PrivateWithDefault:
    _count: int = 0


@dataclass
class Page(Generic[T]):
    first: T


Wine = StrEnum("Wine", "RED")
IN_BERLIN = time(9, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (Line, {"sku": "a", "limit": math.inf}, "at $.limit: inf comes back as None"),
        (Line, {"sku": b"abc"}, "at $.sku: bytes comes back as text"),
        (Order, {"lines": [{"sku": "a", "cuont": 5}]}, "at $.lines[0]: Line has no field 'cuont'"),
        (Outer, {"inner": {"text": "", "txet": ""}}, "at $.inner: Inner has no field 'txet'"),
        (list[Account], [{"email": "", "retries": 1}], "at $[0]: Account has no field 'retries'"),
        (Entity, {"id": 1, "data": {1: 2}}, "at $.data, key 1: int comes back as text"),
        (Uncompared, Uncompared(math.inf), "at $.limit: inf comes back as None"),
        (list[Entity], [Entity(1, date.min)], "at $[0].data: date comes back as text"),
        (dict, LOGIN, "at $.password: SecretStr comes back as asterisks"),
        (dict, Line("a", limit=math.inf), "at $.limit: inf comes back as None"),
        (Login, LOGIN, "reveal it with a `field_serializer`"),
        (Hidden, Hidden(note="a"), "note has `exclude=True`: remove that"),
        (Renamed, Renamed(count=1), "replace `serialization_alias` with `alias`"),
        (UUID | str, UUID(int=1), "JSON cannot tell these members of the union apart"),
        (Color | str, Color.RED, "Color comes back as text: JSON cannot tell these members"),
        (Color | Wine, Wine.RED, "Wine comes back as Color"),
        (Literal["red"] | Color, Color.RED, "Color comes back as text"),
        (dict[Color | str, int], {Color.RED: 1}, "key <Color.RED: 'red'>: Color comes back as"),
        (set[Color | str], {Color.RED}, "at $[0]: Color comes back as text"),
        (Shift, Shift(level=Level.LOW), "at $.level: Level comes back as int"),
        (time, IN_BERLIN, "time comes back without its zone"),
        (Page[time], Page(IN_BERLIN), "at $.first: time comes back without its zone"),
        (dict[time, int], {IN_BERLIN: 1}, "time comes back without its zone"),
        (Shift, Shift(begins=IN_BERLIN), "at $.begins: time comes back without its zone"),
        (Shift, {"begins": IN_BERLIN}, "at $.begins: time comes back without its zone"),
        (Shift, Shift(hours=math.inf), "at $.hours: JSON has no inf"),
        (Order, Order([], datetime.now(UTC)), "`$.day`. A datetime is not a date"),
        (datetime, date.min, "A date is not a datetime"),
        (Scaled, Scaled(1), "If a validator or `__post_init__` changes it"),
        (Private, Private(1), "remove the underscore from _id"),
        (PrivateWithDefault, PrivateWithDefault(1), "remove the underscore from _count"),
        (pydantic.SecretStr, LOGIN.password, "SecretStr cannot be stored; use the secret's name"),
        (Path, Path("a"), "Path cannot be stored; use a str"),
        (Counter[str], Counter("a"), "Counter cannot be stored; use a dict"),
        (OrderedDict, OrderedDict(), "OrderedDict cannot be stored; use a dict"),
        (defaultdict[str, int], {}, "defaultdict cannot be stored; use a dict"),
    ],
)
def test_a_value_that_would_change_is_refused(kind: Any, value: object, why: str) -> None:
    with pytest.raises(TypeError, match=re.escape(why)):
        PayloadType(kind, "ship").write(value)


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        pytest.param(Color | str, "red", "red", id="enum or text"),
        pytest.param(Color | int | None, Color.RED, Color.RED, id="enum or number"),
        pytest.param(Color | Wine, Color.RED, Color.RED, id="two enums"),
        (str, Color.RED, "red"),
        (dict[str, Any], {Color.RED: Level.LOW}, {"red": 1}),
        (dict[str, int], Counter("aa"), {"a": 2}),
        (Shift, Shift(begins=time(9, tzinfo=UTC), level=1), Shift(begins="09:00Z", level=1)),
    ],
)
def test_a_value_that_resembles_a_refused_one_arrives(kind: Any, value: Any, expected: Any) -> None:
    assert described(arrived(kind, value)) == described(expected)


def test_the_refusal_of_a_generic_class_names_its_type_variable() -> None:
    class Saved(Page[date]): ...

    with pytest.raises(TypeError, match=r"type variable T .* `class Saved\(Page\[date\]\)`"):
        write_message(Page[date](date.min), "data")
    assert write_message(Saved(date.min), "data") == b'{"first":"0001-01-01"}'


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (Order, {"lines": [{"sku": "a"}], "day": "0001-01-01"}, Order([Line("a")], date.min)),
        (Order, {"lines": (Line("a"),), "day": date.min}, Order([Line("a")], date.min)),
        (Account, {"email": "A", "retryCount": "3"}, Account(email="a", retryCount=3)),
        (Account, {"email": "a", "retry_count": 3}, Account(email="a", retryCount=3)),
        (Login, {"password": "a"}, LOGIN),
        (dict, Line("a"), {"sku": "a", "count": 1, "limit": None}),
        (dict[str, Any], Account(email="a"), {"email": "a", "retry_count": 0}),
    ],
)
def test_a_dict_and_a_class_stand_for_each_other(kind: Any, value: object, expected: Any) -> None:
    assert arrived(kind, value) == expected


# Unset fields


class Patch(pydantic.BaseModel):
    name: str | None = None
    active: bool = True
    role: Literal["user", "admin"] = "user"
    labels: list[str] = []


class Event(pydantic.BaseModel):
    kind: Literal["event"] = "event"
    id: object = pydantic.Field(default_factory=iter(range(10**6)).__next__)
    patches: dict[int, list[Patch]] = {}


def test_only_tags_and_the_results_of_factories_are_added_to_the_set_fields() -> None:
    event = Event(patches={1: [Patch(name="Ada"), Patch(active=True)]})
    assert arrived(Event, event).model_dump(exclude_unset=True) == {
        "kind": "event",
        "id": event.id,
        "patches": {1: [{"name": "Ada"}, {"active": True}]},
    }


@pytest.mark.parametrize("kind", [list[Patch], dict[str, Patch]])
def test_a_root_model_keeps_unset_fields(kind: Any) -> None:
    root, patch = pydantic.RootModel[kind], {"name": "Ada"}
    sent = [patch] if kind == list[Patch] else {"a": patch}
    assert arrived(root, root(sent)).model_dump(exclude_unset=True) == sent


def test_an_unset_field_that_was_changed_in_place_arrives() -> None:
    patch = Patch()
    patch.labels.append("a")
    assert arrived(Patch, patch).model_dump(exclude_unset=True) == {"labels": ["a"]}


@pytest.mark.live
def test_a_function_has_the_rules_of_a_handler(ritornello_server: Any) -> None:
    app = ritornello.sync.App()

    @app.function
    def update(patch: Patch) -> list[str]:
        return sorted(patch.model_fields_set)

    with ritornello_server.run(app):
        assert update.start(Patch(name="Ada")).result() == ["name"]
        with pytest.raises(TypeError, match="argument patch: Patch has no field 'acitve'"):
            update.start({"acitve": False})


def unset_in(*patches: Patch) -> list[list[str]]:
    return [sorted(Patch.model_fields.keys() - patch.model_fields_set) for patch in patches]


PATCH = Patch(name="Ada", role="user")
PATCH_JSON = {"name": "Ada", "active": True, "role": "user", "labels": []}


@pytest.mark.live
def test_fields_stay_unset_in_a_session_although_plain_json_has_all(ritornello_server: Any) -> None:
    app = ritornello.sync.App()

    @app.handler("a")
    def update(_session, patch: Patch):
        return ritornello.Finish(Event(patches={1: [patch]}), keep="1h")

    with ritornello_server.run(app):
        client = app.client()
        done = client.get(client.new("a", PATCH, after=0).id, wait=50)
        waiting = client.new("b", after="1h").id
        client.send(waiting, "m", [PATCH])
        message = client.get(waiting).messages[0]

    arrivals = [*done.json(Event)[0].patches[1], *message.json(list[Patch])]
    assert unset_in(*arrivals) == [["active", "labels"]] * 2
    assert done.json()[0]["patches"]["1"] == message.json() == [PATCH_JSON]


@pytest.mark.live
def test_fields_stay_unset_in_a_run(ritornello_server: Any) -> None:
    app = ritornello.sync.App()

    def parse() -> Patch:
        return PATCH

    @app.function
    def child() -> Patch:
        return PATCH

    @app.function
    def parent() -> list[list[str]]:
        patches = [app.step(parse), child.start().result(), *app.results([child.start()])]
        return unset_in(*patches, app.receive("patch", type=Patch))

    with ritornello_server.run(app):
        run = parent.start()
        run.send("patch", PATCH)
        assert run.result() == [["active", "labels"]] * 4
        assert unset_in(child.start().result()) == [["active", "labels"]]


def test_an_unset_field_keeps_its_value_if_a_deployment_changes_the_default() -> None:
    changed = pydantic.create_model("Patch", __base__=Patch, active=(bool, False))
    assert PayloadType(changed, "ship").read(PayloadType(Patch, "ship").write(PATCH)).active


def test_validators_do_not_see_unset_fields() -> None:
    class Contact(pydantic.BaseModel):
        email: str | None = None
        phone: str | None = None
        code: str = pydantic.Field("", min_length=3)
        language: str = "en"
        pin: pydantic.SecretStr = pydantic.SecretStr("0000")

        @pydantic.field_validator("email", "phone", "language")
        @classmethod
        def upper(cls, text):
            return text.upper()

        @pydantic.model_validator(mode="after")
        def check(self):
            assert len(self.model_fields_set & {"email", "phone"}) == 1
            return self

    class Newer(Contact):
        code: str = "new"
        language: str = "EN"

    sent = Contact(email="a@example.org")
    assert arrived(list[Contact], [sent]) == [sent]

    chunk = PayloadType(Newer, "ship").write(Newer(phone="1"))
    older = PayloadType(Contact, "ship").read(chunk)
    assert (older.code, older.language, older.email) == ("new", "EN", None)


def test_fields_stay_unset_if_the_reader_requires_another_one() -> None:
    class Before(pydantic.BaseModel):
        role: str = "user"
        email: str | None = None

    class After(Before):
        role: str

    chunk = PayloadType(Before, "ship").write(Before())
    assert PayloadType(After, "ship").read(chunk).model_dump(exclude_unset=True) == {"role": "user"}


def test_a_default_of_none_that_its_type_forbids_stays_unset() -> None:
    class Update(pydantic.BaseModel):
        name: str = None
        age: int = None

    assert described(arrived(Update, Update(age=7))) == described(Update(age=7))


def test_the_stored_mark_of_an_unset_field_never_changes_its_value() -> None:
    patch = read(Patch, '{"name":\t"Ada","active":\t \ttrue,"role":\t \t"admin"}')
    assert patch.model_dump(exclude_unset=True) == {"name": "Ada", "role": "admin"}


# Decimals


class Price(pydantic.BaseModel, strict=True):
    kind: Literal["price"] = "price"
    amount: Decimal = pydantic.Field(alias="Amount")
    rate: float = 0.5


class Weight(pydantic.BaseModel, strict=True):
    kind: Literal["weight"] = "weight"
    amount: float


class Quote(pydantic.BaseModel):
    prices: dict[str, tuple[int, Later | None]]


class Later(pydantic.RootModel[Price | Weight]): ...


class Offer(msgspec.Struct, rename="upper"):
    price: Price


@pytest.mark.parametrize("digits", ["1.123456789012345678", "19.90", "1E+400"])
@pytest.mark.parametrize(
    ("kind", "json", "price_in"),
    [
        (Price, "%s", lambda price: price),
        (list[Weight | Price], "[%s]", lambda prices: prices[0]),
        (Offer, '{"PRICE": %s}', lambda offer: offer.price),
        (Quote, '{"prices": {"a": [1, %s]}}', lambda quote: quote.prices["a"][1].root),
    ],
)
def test_a_model_keeps_all_digits(kind: Any, json: str, price_in: Any, digits: str) -> None:
    price = price_in(read(kind, json % f'{{"kind": "price", "amount": {digits}, "rate": 0.50}}'))
    assert (str(price.amount), price.rate) == (digits, 0.5)


def test_a_number_is_not_rounded_or_taken_for_text() -> None:
    loose = pydantic.create_model("Loose", amount=(Decimal | str, ...))
    assert read(loose, '{"amount": 19.90}').amount == Decimal("19.9")
    with pytest.raises(InvalidPayload):
        read(loose, '{"amount": 1.123456789012345678}')


@pytest.mark.live
@pytest.mark.parametrize("kind", [Price, Decimal])
def test_a_message_keeps_its_amount(ritornello_server: Any, kind: Any) -> None:
    app = ritornello.sync.App()

    @app.function
    def pay() -> list[str]:
        received = [app.receive("price", type=kind) for _ in range(2)]
        return [str(getattr(one, "amount", one)) for one in received]

    with ritornello_server.run(app):
        run = pay.start()
        for digits in ("1.123456789012345678", "19.90"):
            json = f'{{"Amount": {digits}}}' if kind is Price else digits
            app.client().send(run.id, "price", json)
        assert run.result() == ["1.123456789012345678", "19.9"]  # as in the keys of recorded steps


# Unions


class All(pydantic.BaseModel):
    op: Literal["all"] = "all"
    terms: list[All | Some]


class Some(pydantic.BaseModel):
    op: Literal["some"] = "some"
    terms: list[All | Some]


class Both(pydantic.BaseModel):
    op: Literal["both"] = "both"
    terms: list[Annotated[Both | Either, pydantic.Field(discriminator="op")]]


class Either(pydantic.BaseModel):
    op: Literal["either"] = "either"
    terms: list[Annotated[Both | Either, pydantic.Field(discriminator="op")]]


def test_a_recursive_union_of_models_needs_a_discriminator() -> None:
    with pytest.raises(TypeError, match=r"All and Some contain their own union.*discriminator"):
        PayloadType(All, "filter")

    term: Any = Both(terms=[])
    for depth in range(40):
        term = (Both, Either)[depth % 2](terms=[term])
    assert arrived(Both | Either, term) == term


@dataclass
class Charge:
    order: int


@dataclass
class Cancel:
    order: int


class Refund(pydantic.BaseModel):
    order: int
    cents: int


class Envelope(pydantic.BaseModel):
    content: Charge | Refund


@pytest.mark.parametrize(
    "kind",
    [
        Charge | Cancel,
        Charge | Refund,
        dict[str, list[Refund | Charge | None]],
        Envelope,
        Charge | dict[str, int],
        list[Charge] | list[Cancel],
    ],
    ids=str,
)
def test_an_ambiguous_union_is_refused_where_it_is_declared(kind: Any) -> None:
    def takes(value): ...

    def returns(): ...

    takes.__annotations__, returns.__annotations__ = {"value": kind}, {"return": kind}
    app = ritornello.sync.App()
    for declare in (
        lambda: app.handler("a", payload=kind)(lambda _session, _payload: None),
        lambda: app.function(takes),
        lambda: app.function(returns),
        lambda: SessionMessage(number=0, name="a", data=b"{}").json(kind),
    ):
        with pytest.raises(TypeError, match=r"ambiguous union: .*Charge.* can be confused.*tag"):
            declare()


def test_a_journal_with_an_ambiguous_union_is_still_read() -> None:
    stored = msgspec.Raw(b'[{"order":7},{"order":7,"cents":5}]')
    expected = [Charge(7), Refund(order=7, cents=5)]
    assert decode(stored, list[Charge | Refund], "it") == expected
    assert decode(stored, list[Refund | Charge], "it") == expected


@dataclass
class Pay:
    order: int
    amount: Decimal
    kind: Literal["pay"] = "pay"


@dataclass
class Void:
    order: int
    kind: Literal["void"] = "void"


@dataclass
class Hold:
    order: int
    kind: Literal["hold"] = "hold"


@pytest.mark.parametrize("digits", ["1.123456789012345678", "19.90"])
def test_a_union_keeps_all_digits(digits: str) -> None:
    json = f'{{"order": 7, "amount": {digits}, "kind": "p\\u0061y"}}'
    assert str(read(Pay | Void, f" {json}").amount) == digits
    assert str(read(dict[str, list[Pay | Void]], f'{{"a": [{json}]}}')["a"][0].amount) == digits


def test_data_without_a_tag_is_read_if_its_keys_decide() -> None:
    assert read(Pay | Void, '{"order": 7}') == Void(7)
    assert read(Void | Pay, '{"order": 7, "amount": 1}') == Pay(7, Decimal(1))


@dataclass
class Card:
    number: str


@dataclass
class Bank:
    iban: str


type Via = Card | Bank


@dataclass
class Transfer:
    currency: ClassVar[str] = "EUR"
    via: Via
    _: KW_ONLY
    amount: Annotated[int, msgspec.Meta(gt=0)]


class Noted(TypedDict):
    via: Card | Bank
    note: NotRequired[str]


@dataclass
class Box(Generic[T]):
    content: list[T]


@dataclass
class Wallet(Box[Card | Bank]): ...


@pydantic.dataclasses.dataclass
class Invoice:
    amount: pydantic.PositiveInt
    tags: list[str] = pydantic.Field(default_factory=list)


@pydantic.dataclasses.dataclass
class Scan:
    image: bytes
    pages: pydantic.PositiveInt = 1


@dataclass
class Folder:
    invoices: list[Invoice]
    copies: pydantic.PositiveInt = 1


@pytest.mark.parametrize(
    ("kind", "json", "expected"),
    [
        (Transfer, '{"via": {"iban": "a"}, "amount": 5}', Transfer(Bank("a"), amount=5)),
        (Noted, '{"via": {"number": "a"}}', {"via": Card("a")}),
        (Wallet, '{"content": [{"iban": "a"}]}', Wallet([Bank("a")])),
        (Invoice, '{"amount": 5}', Invoice(5, [])),
        (Scan, '{"image": "YWJj"}', Scan(b"abc")),
    ],
)
def test_a_valid_payload_arrives(kind: Any, json: str, expected: object) -> None:
    assert read(kind, json) == expected


@pytest.mark.parametrize(
    ("kind", "json", "fault"),
    [
        (Pay | Void, '{"order": 7, "amount": []}', "amount must be decimal, not array"),
        (Pay | Void, '{"order": 7, "kind": "pay"}', "amount is missing"),
        (Pay | Void, '{"order": 7, "kind": "SECRET"}', "kind is invalid"),
        (Hold | Void, '{"order": 7}', "kind is missing"),
        (Card | Bank, '{"number": "a", "iban": "b"}', "it is invalid"),
        (Transfer, '{"via": {"iban": "a"}, "amount": -5}', "amount is invalid"),
        (Transfer, '{"via": {"iban": 1}, "amount": 5}', "via.iban must be str, not int"),
        (Transfer, '{"amount": 5}', "via is missing"),
        (Invoice, '{"amount": -5}', "amount is invalid"),
        (Scan, '{"image": "", "pages": 0}', "pages is invalid"),
        (Folder, '{"invoices": [{"amount": -5}]}', "invoices[].amount is invalid"),
        (Folder, '{"invoices": [], "copies": 0}', "copies is invalid"),
    ],
)
def test_an_invalid_payload_does_not_arrive(kind: Any, json: str, fault: str) -> None:
    with pytest.raises(InvalidPayload) as raised:
        read(kind, json)
    assert str(raised.value) == fault


def test_a_function_may_be_annotated_with_any_model() -> None:
    @ritornello.sync.App().function
    def describe(model: pydantic.BaseModel | None = None) -> None: ...

    with pytest.raises(TypeError, match="argument model"):
        describe.start(PATCH)


def test_a_pydantic_that_ignores_field_names_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pydantic, "VERSION", "2.10.6")
    with pytest.raises(TypeError, match=r"install 2\.11 or later"):
        PayloadType(list[pydantic.create_model("Job")], "ship")
