"""A repeated key conflicts if and only if its payload differs, in each phase of the job."""

from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, HttpUrl, SecretStr, field_serializer

import ritornello.sync
from ritornello import Park
from ritornello.errors import KeyConflict

pytestmark = pytest.mark.live

NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)
PARIS = timezone(timedelta(hours=1))


@dataclass
class Account:
    number: int


@dataclass
class Transfer:
    payer: Account
    payee: Account


class Charge(msgspec.Struct, tag=True):
    cents: int


class Refund(msgspec.Struct, tag=True):
    cents: int


class Hook(BaseModel):
    url: HttpUrl
    prices: dict[int, Decimal] = {}
    note: str | None = None


class Login(BaseModel, extra="allow"):
    pin: SecretStr

    @field_serializer("pin")
    def reveal(self, pin):
        return pin.get_secret_value()


@dataclass
class Event:
    name: str
    request: int = field(compare=False)


@dataclass
class Mail:
    to: str
    id: UUID = field(default_factory=uuid4)


def handler_of(kind):
    app = ritornello.sync.App()
    return app, app.handler("orders", payload=kind)(lambda _session, _payload: None)


def conflicts(handler, payload, key="k"):
    try:
        assert not handler.new(payload, key=key).created
    except KeyConflict:
        return True
    return False


@pytest.mark.parametrize(
    ("kind", "first", "equal", "other"),
    [
        (dict, {"a": 1, "b": 2}, {"b": 2.0, "a": 1}, {"a": 2, "b": 1}),
        (list[int], [1, 2], (1, 2), [2, 1]),
        (set[int], {0, 8}, {*reversed([0, 8])}, {0}),  # they collide, so insertion orders them
        (float, 100, 100.0, 100.01),
        (Decimal, "1" * 30 + ".10", "1" * 30 + ".1", "1" * 30 + ".2"),
        (datetime, NOON, NOON.astimezone(PARIS), NOON.replace(tzinfo=PARIS)),
        (list[str], ["é"] * 20_000, ["é"] * 20_000, ["é"] * 19_999 + ["e"]),
        (
            Transfer,
            Transfer(Account(1), Account(2)),
            {"payee": {"number": 2}, "payer": {"number": 1}},
            Transfer(Account(2), Account(1)),
        ),
        (Charge | Refund, Charge(7), Charge(7), Refund(7)),
        (
            Hook,
            Hook(url="http://a.test", prices={1: "2.50", 2: "3"}),
            Hook(url="http://a.test/", prices={2: "3.0", 1: "2.5"}),
            Hook(url="http://b.test", prices={1: "2.50", 2: "3"}),
        ),
        (
            Hook,
            Hook(url="http://a.test"),
            {"url": "http://a.test", "note": None},
            Hook(url="http://a.test", note=""),
        ),
        (Login, Login(pin="a"), Login(pin="a"), Login(pin="b")),
        (Login, *(Login(pin="a", schema=number) for number in (1, 1, 2))),
        (Event, Event("a", 1), Event("a", 2), Event("b", 1)),
        (time, NOON.timetz(), time(13, tzinfo=PARIS), time(12, tzinfo=PARIS)),
        (Decimal, "0.00", "-0", "0.01"),
        (Mail, {"to": "a"}, {"to": "a"}, {"to": "b"}),
    ],
    ids=[
        *("dict", "list", "set", "float", "decimal", "zone", "large"),
        *("swap", "tag", "model", "unset", "secret", "extra", "exempt", "time", "zero", "random"),
    ],
)
def test_a_job_is_compared_by_value(ritornello_server, kind, first, equal, other):
    app, ship = handler_of(kind)
    with ritornello_server.run(app):
        job = ship.new(first, key="k", after="1h")
        assert (conflicts(ship, equal), conflicts(ship, other)) == (False, True)
        job.result()
        assert (conflicts(ship, equal), conflicts(ship, other)) == (False, True)


def test_generated_payloads_conflict_exactly_if_they_differ(ritornello_server):
    leaves = st.sampled_from([None, 2, 2.0, 2.5, "2", "a,b", "null"])
    values = st.recursive(
        leaves,
        lambda parts: st.lists(parts, max_size=2) | st.dictionaries(st.sampled_from("ab"), parts),
        max_leaves=3,
    )
    app, ship = handler_of(Any)

    @given(st.lists(values, min_size=6, max_size=6))
    def check(payloads):
        for first in payloads:
            job = ship.new(first, key="k", after="1h")
            app.client().replace(job.id, "0")
            assert [conflicts(ship, repeat) for repeat in payloads] == [
                repeat != first for repeat in payloads
            ]
            app.client().remove(job.id)

    with ritornello_server.run(app):
        check()


@pytest.mark.parametrize("producer", ["new", "new_many", "txn"])
def test_messages_and_an_unpark_do_not_hide_another_payload(ritornello_server, producer):
    app = ritornello.sync.App()
    ship = app.handler("orders", payload=Account)(lambda _session, _account: Park("wait"))
    with ritornello_server.run(app) as running:
        if producer == "new":
            ship.new(Account(1), key="k")
        elif producer == "new_many":
            ship.new_many({"k": Account(1)})
        else:
            with app.client().txn() as txn:
                txn.new(ship, Account(1), key="k")
        running.advance(0)
        app.client().send(("orders", "k"), "hello")
        app.client().unpark(("orders", "k"))
        running.advance(0)
        assert app.client().get(("orders", "k")).phase == "parked"

        assert not conflicts(ship, Account(1))
        assert conflicts(ship, Account(2))


@pytest.mark.parametrize(
    ("fields", "repeat"),
    [([("id", int)], (7,)), ([("number", str)], ("7",)), ([("number", int), ("new", int)], (7, 0))],
    ids=["renamed", "retyped", "added"],
)
def test_after_a_change_of_the_class_the_key_alone_decides(
    ritornello_server, caplog, fields, repeat
):
    app, ship = handler_of(Account)
    with ritornello_server.run(app):
        ship.new(Account(7), key="k").result()

    changed = make_dataclass("Account", fields)
    app, ship = handler_of(changed)
    with ritornello_server.run(app):
        assert not conflicts(ship, changed(*repeat))
        assert not conflicts(ship, changed(*repeat))
    assert [record.code for record in caplog.records] == ["repeat_not_compared"]
