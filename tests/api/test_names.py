"""Requests and tokens can refer to a theme by its name, wherever they can use its number."""

import pytest

from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.security.tokens_file import parse_file
from tests.api.http.client import Client
from tests.api.websocket.clients import Client as WebSocket

SHIP = 3855989105  # must never change, as other programs also compute this number from the name


def test_a_theme_number_is_derived_from_the_name() -> None:
    assert theme_number("ship") == SHIP
    assert theme_number("4294967295") == 2**32 - 1
    assert min(map(theme_number, ("a" * 100, "_", "a.b-c_1")), default=0) >= 2**31  # type: ignore[type-var]
    for bad in ("", "a" * 101, "1a", ".a", "é", "a b", "a\n", "4294967296", "-1"):
        assert theme_number(bad) is None, bad


@pytest.mark.live
async def test_over_http(caller: Client) -> None:
    assert (await caller.post("/v1/themes/ship/sessions?key=a&hold=true", b"x")).status == 201
    assert (await caller.get("/v1/themes/ship/keys/a")).json["theme"] == SHIP
    operations = [
        {"op": "store", "theme": "ship", "key": "a", "epoch": 1, "repeat_after": 0},
        {"op": "new", "theme": "ship", "repeat_after": 0},
    ]
    assert (await caller.post("/v1/txn", json={"operations": operations})).status == 200
    for given in ({}, {"json": {"themes": [7, "ship"], "wait": 5}}):
        query = "" if given else "?themes=7,ship&wait=5"
        (found,) = (await caller.post(f"/v1/acquire{query}", **given)).json["sessions"]
        assert found["theme"] == SHIP
    assert (await caller.get("/v1/themes/1st")).problem == (404, "not_found")
    refused = await caller.post("/v1/acquire?themes=1st")
    assert refused.problem == (400, "bad_request")
    assert "'1st'" in refused.json["detail"]


@pytest.mark.live
async def test_over_a_websocket(ws: WebSocket) -> None:
    created = await ws.ask("new", theme="ship", key="a")
    assert (await ws.ask("append", theme="ship", key="a", epoch=1, text="x"))["revision"] == 2
    operations = [{"op": "store", "theme": "ship", "key": "a", "epoch": 1, "repeat_after": 0}]
    await ws.ask("txn", operations=operations)
    await ws.ask("credit", themes=["ship"])
    pushed = await ws.push("session")
    assert (pushed["session"]["id"], pushed["session"]["theme"]) == (created["id"], SHIP)
    for fields in ({"op": "new", "theme": "a b"}, {"op": "acquire", "themes": [7, "a b"]}):
        error = await ws.error(**fields)
        assert error["code"] == "bad_request"
        assert "or a name" in error["detail"]


def test_in_tokens() -> None:
    entry = f'[[tokens]]\nname = "a"\nhash = "sha256:{"0" * 64}"\nscopes = ["read"]\n'
    (principal,) = parse_file("t", f'{entry}themes = ["ship", "1-9"]'.encode()).tokens.values()
    assert [principal.may_theme(one) for one in (SHIP, 9, 10)] == [True, True, False]
