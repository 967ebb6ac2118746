"""Messages, results and names of themes, as clients without the Python library see them."""

import asyncio
import base64
import logging
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import ANY

import pytest

from ritornello_state import encode
from ritornello_state.operations import NameTheme
from tests.api.http.client import Client, client
from tests.api.in_memory import in_memory
from tests.api.servers import Running
from tests.api.websocket.clients import connect
from tests.support.waiting import until

pytestmark = pytest.mark.live


SHIP = 3855989105


@pytest.fixture
async def node() -> AsyncIterator[Any]:
    async with in_memory(is_frozen=False) as found:
        yield found


@pytest.fixture
async def caller(node: Running) -> AsyncIterator[Client]:
    async with client(node) as found:
        yield found


async def test_a_run_over_http(caller: Client) -> None:
    """Send, acquire, wait for a message, finish and read, as a client without a library does."""
    run = "/v1/themes/ship/keys/order-1"
    start = base64.b64encode(b"ship it").decode()
    sent = await caller.post(f"{run}/send", json={"name": "paid", "text": "1", "start": start})
    assert sent.json == {"id": sent.json["id"], "number": 0, "created": True}
    (session,) = (await caller.post("/v1/acquire?themes=ship&wait=5")).json["sessions"]
    paid = {"number": 0, "name": "paid", "data": "MQ==", "json": 1, "at_ms": ANY}
    assert session["messages"] == [paid]
    assert [base64.b64decode(one) for one in session["chunks"]] == [b"ship it"]

    waits = await caller.post(f"{run}/store?seen=1", epoch=1)
    assert waits.status == 200
    assert (await caller.get("/v1/themes/ship/sessions?phase=stored")).json["sessions"]
    taken = await caller.post("/v1/themes/ship/sessions?key=order-1&hold=true")
    assert (taken.json["code"], taken.json["phase"]) == ("key_conflict", "stored")
    assert (await caller.post(f"{run}/send?name=paid", b"2")).json["number"] == 1
    (session,) = (await caller.post("/v1/acquire?themes=ship&wait=5")).json["sessions"]
    assert (session["epoch"], session["attempts"], len(session["messages"])) == (2, 2, 2)

    known = {"If-None-Match": (await caller.get(run)).headers["ETag"]}
    assert (await caller.post(f"{run}/send?name=paid", b"3")).json["number"] == 2
    assert len((await caller.get(run, headers=known)).json["messages"]) == 3

    early = await caller.post(f"{run}/finish?keep=60&seen=1", b"label", epoch=2)
    assert early.problem == (409, "unseen_messages")
    waiting = asyncio.ensure_future(caller.get(f"{run}?wait=10"))
    await asyncio.sleep(0.05)
    assert (await caller.post(f"{run}/finish?keep=60&seen=3", b"label", epoch=2)).status == 200
    found = (await waiting).json
    assert (found["phase"], found["chunks"]) == ("done", [base64.b64encode(b"label").decode()])
    assert "messages" not in found
    assert (await caller.post(f"{run}/send?name=paid")).problem == (409, "wrong_phase")
    assert (await caller.get("/v1/themes/ship")).json["done"] == 1
    (listed,) = (await caller.get("/v1/themes/ship/sessions?phase=done")).json["sessions"]
    assert listed["id"] == found["id"]
    assert (await caller.delete(run)).status == 200


async def test_a_holder_gets_messages_if_it_asked_for_them(node: Running) -> None:
    async with connect(node) as old, connect(node) as new:
        await new.ask("credit", themes=[], messages=True)
        for ws in (old, new):
            created = await ws.ask("new", theme=7)
            target = {"id": created["id"], "epoch": created["epoch"]}
            sends = [old.request("send", id=created["id"], name="a", text=one) for one in "xy"]
            answers = await old.ask_all(*sends)
            assert [one["number"] for one in answers] == [0, 1]
            if ws is new:
                for number, data in enumerate(("eA==", "eQ==")):
                    push = {"push": "message", **target, "number": number, "name": "a"}
                    assert await ws.push("message") == {**push, "data": data, "at_ms": ANY}
            done = await ws.ask("txn", operations=[{"op": "finish", **target, "seen": 2}])
            assert "results" in done
        await old.idle()
        assert old.pushes == []


async def test_a_holder_is_told_if_another_client_finishes_its_session(
    node: Running, caller: Client
) -> None:
    async with connect(node) as ws:
        created = await ws.ask("new", theme=7)
        await caller.post(f"/v1/sessions/{created['id']}/finish?keep=9", epoch=created["epoch"])
        assert (await ws.push("lease_lost"))["cause"] == "requested"


async def test_the_name_of_a_theme_is_shown_after_its_first_use(
    node: Running, caller: Client, caplog: pytest.LogCaptureFixture
) -> None:
    await caller.get("/v1/themes/look")  # a read does not count as a use
    await caller.new("ship")  # type: ignore[arg-type]
    await until(lambda: node.front.gateway.state.theme_name(SHIP) == "ship")
    (theme,) = (await caller.get("/v1/themes")).json["themes"]
    assert (theme["theme"], theme["theme_name"]) == (SHIP, "ship")
    (session,) = (await caller.get("/v1/themes/ship/sessions")).json["sessions"]
    assert session["theme_name"] == "ship"
    metrics = await node.front.metrics.scrape()
    assert b'ritornello_theme_active_sessions{theme="ship"} 1.0' in metrics
    with caplog.at_level(logging.INFO, "ritornello_api.audit"):
        assert (await caller.post("/v1/themes/ship/pause")).status == 200
    assert caplog.records[-1].details["theme"] == "ship"  # type: ignore[attr-defined]


async def test_a_second_name_for_a_number_is_refused(
    node: Running, caller: Client, caplog: pytest.LogCaptureFixture
) -> None:
    done: asyncio.Future[object] = asyncio.Future()
    node.front.gateway.submit(encode(NameTheme(SHIP, "boat")), done.set_result)
    assert await done is None
    with caplog.at_level(logging.WARNING):
        for _ in range(2):
            refused = await caller.post("/v1/themes/ship/sessions?hold=true")
            assert refused.problem == (409, "name_conflict")
            assert "has the name boat" in refused.json["detail"]
    assert len([one for one in caplog.messages if "ship" in one]) == 1
