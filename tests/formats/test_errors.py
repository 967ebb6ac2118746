"""Final errors keep their types from format 13 on. Earlier records stay as they were."""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from pathlib import Path

import pytest

import ritornello

pytestmark = pytest.mark.live

SAVED = Path(__file__).with_name("runs-13.json")


class Why(Enum):
    STOLEN = "stolen"


@dataclass
class Card:
    until: date


@dataclass
class Bank:
    name: str


class Declined(Exception):
    def __init__(self, why, fees, card: Card | None):
        self.why = why
        self.fees = fees
        self.card = card
        self.bank = Bank("Nord")


VALUES = Why.STOLEN, {1: (Decimal("9.99"), {b"a"})}, Card(date(2030, 1, 31))
PLAIN = "stolen", {"1": ["9.99", ["YQ=="]]}, {"until": "2030-01-31"}


def charge() -> None:
    raise Declined(*VALUES)


def shop(caught):
    app = ritornello.App()

    @app.function(final=Declined)
    async def pay() -> None:
        try:
            await app.step(charge)
        except Declined as error:
            caught.append(error)
        await app.sleep("1h")

    @app.sync.function(final=Declined)
    def blocking() -> None:
        try:
            app.sync.step(charge)
        except Declined as error:
            caught.append(error)
        app.sync.sleep("1h")

    return app, pay, blocking.aio


@pytest.mark.parametrize("is_async", [True, False])
async def test_attributes_keep_their_types_or_get_a_warning(ritornello_server, shown, is_async):
    caught = []
    app, pay, blocking = shop(caught)
    async with ritornello_server.run(app):
        run = await (pay if is_async else blocking).start()
        await run.result()
    assert [(one.why, one.fees, one.card) for one in caught] == [VALUES, VALUES]
    assert [one.args for one in caught] == [VALUES, VALUES]
    (warning,) = (one for one in shown if "the attribute" in str(one.message))
    assert "Declined.bank" in str(warning.message)
    assert warning.filename == __file__


@pytest.mark.parametrize("case", ["saved", "earlier", "other class"])
async def test_a_saved_error_is_replayed(ritornello_server, shown, case):
    call, step = json.loads(SAVED.read_text())["error"]
    if case == "earlier":
        del step["error"]["shapes"]
    elif case == "other class":
        step["error"]["shapes"]["bank"] = f"{__name__}.Bank"
    caught = []
    app, pay, _ = shop(caught)
    async with ritornello_server.run(app):
        client = await app._opened()  # noqa: SLF001
        run = await client.new("pay", json.dumps(call), key="a", after="1m")
        await client.append(run.id, json.dumps(step))
        await (await pay.get("a")).result()
    error = caught[0]
    assert (error.why, error.fees, error.card) == (PLAIN if case == "earlier" else VALUES)
    assert error.bank == {"name": "Nord"}
    assert any("Declined.bank" in str(one.message) for one in shown) == (case == "other class")
