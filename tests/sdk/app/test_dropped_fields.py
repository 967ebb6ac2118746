"""A worker warns when it replaces a payload that has fields of a newer release."""

from dataclasses import dataclass

import pydantic
import pytest

import ritornello.sync
from ritornello import Store

pytestmark = pytest.mark.live


@dataclass
class Line:
    sku: str


@dataclass
class Cart:
    lines: dict[str, list[Line]]
    note: str = ""


class CartModel(pydantic.BaseModel):
    lines: dict[str, list[Line]]
    note: str = ""


def save_as_state(_session, cart):
    return Store(state=cart)


def replace(session, cart):
    session.replace(cart)


@pytest.mark.parametrize("kind", [Cart, CartModel])
@pytest.mark.parametrize("save", [save_as_state, replace])
def test_dropped_fields_are_named_once(ritornello_server, caplog, kind, save):
    app = ritornello.sync.App()
    app.handler("carts", payload=kind)(save)
    newer = {"lines": {"private": [{"sku": "a", "gift": "private"}]}, "credit": 500}

    with ritornello_server.run(app) as running:
        app.client().new("carts", {"lines": {"a": [{"sku": "a"}]}}, after=0)
        running.advance(0)
        assert not caplog.records

        app.client().new("carts", newer, after=0)
        running.advance(0)
        app.client().new("carts", {"lines": {}, "other": 1}, after=0)
        running.advance(0)

    (record,) = caplog.records
    assert record.code == "payload_fields_dropped"
    assert "lacks: credit, gift." in record.getMessage()
    assert "private" not in record.getMessage()
