"""A worker that saves a state keeps the stored fields of a newer release."""

import json
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import TypedDict

import msgspec
import pydantic
import pytest

import ritornello.sync
from ritornello import Store

pytestmark = pytest.mark.live


@dataclass
class Line:
    sku: str
    count: int = 1


class Address(TypedDict):
    street: str


class Card(msgspec.Struct, tag=True): ...


class Cash(msgspec.Struct, tag=True): ...


@dataclass
class Cart:
    lines: list[Line]
    addresses: dict[str, Address] = field(default_factory=dict)
    note: str = ""


class CartModel(pydantic.BaseModel):
    lines: list[Line]
    addresses: dict[str, Address] = {}
    note: str = ""


class Lines(pydantic.RootModel[list[Line]]): ...


A = {"sku": "a", "count": 1, "gift": "private"}
B = {"sku": "b", "count": 1, "gift": "other"}
C = {"sku": "c", "count": 1}
NEWER = {"lines": [A, B], "addresses": {"home": {"street": "x", "floor": 3}}, "note": "", "tip": 5}


@pytest.fixture
def after_saving(ritornello_server):
    """Returns a job after its handler has saved the state that `change` returns."""

    def after_saving(kind, stored, change, how="state"):
        app = ritornello.sync.App()

        @app.handler("carts", payload=kind)
        def save(session, cart):
            if how == "state":
                return Store("1h", state=change(cart))
            session.replace(cart)
            session.replace(change(cart))
            return Store("1h")

        with ritornello_server.run(app) as running:
            job = app.client().new("carts", stored, after=0)
            running.advance(0)
            return app.client().get(job.id)

    return after_saving


@pytest.mark.parametrize("kind", [Cart, CartModel])
@pytest.mark.parametrize("how", ["state", "replace"])
def test_unknown_fields_are_kept_at_any_depth(after_saving, caplog, kind, how):
    def change(cart):
        cart.lines = [Line("c"), *reversed(cart.lines)]
        cart.note = "ring"
        return cart

    assert json.loads(after_saving(kind, NEWER, change, how).data) == {
        "lines": [C, B, A],
        "addresses": NEWER["addresses"],
        "note": "ring",
        "tip": 5,
    }
    assert not caplog.records


def test_a_changed_object_does_not_get_the_fields_of_the_old_one(after_saving):
    job = after_saving(Cart, NEWER, lambda cart: replace(cart, addresses={"home": {"street": "y"}}))
    assert (job.phase, json.loads(job.data)) == ("parked", NEWER)
    assert "lacks: floor." in job.history[-1].reason


def test_one_of_two_elements_that_look_equal_cannot_be_removed(after_saving):
    stored = {"lines": [A | {"to": "Ada"}, A | {"to": "Bob"}]}
    job = after_saving(Cart, stored, lambda cart: Cart(cart.lines[1:]))
    assert (job.phase, json.loads(job.data)) == ("parked", stored)


def test_a_removed_part_takes_its_unknown_fields_along(after_saving):
    job = after_saving(Cart, NEWER, lambda cart: Cart(cart.lines[1:]))
    assert json.loads(job.data) == {"lines": [B], "addresses": {}, "note": "", "tip": 5}


def test_another_class_gets_no_unknown_fields(after_saving):
    job = after_saving(Card | Cash, {"type": "Card", "number": 1}, lambda _: Cash())
    assert json.loads(job.data) == {"type": "Cash"}


def test_a_root_model_keeps_unknown_fields(after_saving):
    assert json.loads(after_saving(Lines, [A, B], lambda lines: lines).data) == [A, B]


def test_an_old_name_does_not_overwrite_its_field(after_saving):
    class Renamed(pydantic.BaseModel):
        title: str

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, fields):
            return {"title": fields.get("name") or fields["title"]}

    job = after_saving(Renamed, {"name": "old"}, lambda _: Renamed(title="new"))
    assert json.loads(job.data) == {"title": "new"}


def test_digits_and_unset_fields_stay_as_they_are(after_saving):
    job = after_saving(CartModel, '{"lines":[],"rate":0.12345678901234567890}', lambda cart: cart)
    assert json.loads(job.data, parse_float=Decimal)["rate"] == Decimal("0.12345678901234567890")
    assert "note" not in job.json(CartModel)[0].model_fields_set


def test_a_changed_element_with_unknown_fields_parks_its_job(after_saving):
    job = after_saving(Cart, NEWER, lambda cart: Cart([replace(cart.lines[0], count=2)]))
    assert (job.phase, job.attempts, json.loads(job.data)) == ("parked", 1, NEWER)
    assert "lacks: gift." in job.history[-1].reason
