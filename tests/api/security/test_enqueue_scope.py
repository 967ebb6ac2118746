"""The scope `enqueue` only adds work: each route and each frame is tried with it."""

import re
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

import pytest
from aiohttp import ClientSession

import ritornello
from ritornello.errors import Forbidden
from ritornello_api.routes.table import ROUTES
from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.schemas.requests import TxnRequest, WebSocketRequest, op_name
from tests.api.http.client import Client, client
from tests.api.security.files import entry, swap
from tests.api.servers import HTTP, Running, server
from tests.api.websocket.clients import connect

pytestmark = pytest.mark.live

PRODUCER, LIMITED, READER, WORKER = ("rit_" + letter * 43 for letter in "plrw")
TOKENS = (
    entry(PRODUCER, "producer", '["enqueue"]')
    + entry(LIMITED, "limited", '["enqueue"]', 'themes = ["mail"]')
    + entry(READER, "reader", '["enqueue", "read"]')
    + entry(WORKER, "worker", '["operate"]')
)
FORBIDDEN = (403, "forbidden")
OPEN_ROUTES = {
    "cluster_show_limits",
    "runs_send",
    "runs_send_by_key",
    "runs_start",
    "sessions_create",
    "sessions_operate",
    "sessions_send",
    "sessions_send_by_key",
    "sessions_transact",
}
# The required fields of each request that the scope does not allow. Others need only an `id`.
HELD = {"id": "1", "epoch": 1}
REQUIRED: dict[str, dict[str, Any]] = {
    "acquire": {"themes": [7]},
    "credit": {"themes": [7]},
    "decline": {"id": "1", "worker": "a"},
    "emit": {**HELD, "number": 0, "output": []},
    "heartbeat": {},
    "link": {"id": "1", "to": ["1"]},
    "publish": {**HELD, "name": "a"},
    "resume": {"sessions": [HELD]},
    "set_priority": {"id": "1", "priority": 0},
    "set_values": {"id": "1", "values": {}},
    "stay": {**HELD, "seen": 0},
    **dict.fromkeys(("finish", "park", "reset_failures", "touch"), HELD),
}
NEW = {"op": "new", "theme": "mail", "repeat_after": 0}
SEND = {"op": "send", "theme": "mail", "key": "ada", "name": "said", "start": ""}
REFUSED: list[dict[str, Any]] = [
    {"op": "new", "theme": "mail", "hold": True},
    {**NEW, "key": "ada", "on_conflict": "bring_forward"},
    {**NEW, "theme": "pay", "text": "raw"},
    {**NEW, "theme": theme_number("steps.pay")},
    {**NEW, "theme": "steps.pay"},
    {**NEW, "theme": "undeclared", "text": '{"function":"undeclared","args":[],"kwargs":{}}'},
    {**SEND, "name": "ritornello.cancel"},
    {**SEND, "theme": "pay"},
]


@pytest.fixture
async def guarded(tmp_path: Path) -> AsyncIterator[Running]:
    """A node with the session 1, and the function `pay`."""
    async with server(tmp_path, tokens=TOKENS, http=replace(HTTP, ping_ms=200)) as node:
        async with client(node, token=WORKER) as worker:
            assert await worker.stored() == "1"
            pay = {"parameters": [], "attempts": None, "keep_ms": 60_000}
            declared = await worker.put("/v1/workers/a", json={"functions": {"pay": pay}})
            assert declared.status == 200
        yield node


@pytest.fixture
async def producer(guarded: Running) -> AsyncIterator[Client]:
    async with client(guarded, token=PRODUCER) as connected:
        yield connected


def others_of(kinds: Any) -> list[dict[str, Any]]:
    """A valid request of each kind that adds no work."""
    names = {op_name(kind) for kind in get_args(kinds)} - {"new", "send", "txn", "name"}
    return [{"op": name, **REQUIRED.get(name, {"id": "1"})} for name in sorted(names)]


async def post(caller: Client, request: dict[str, Any]) -> Any:
    """Send `new` or `send` to its own route."""
    fields = dict(request)
    is_new = fields.pop("op") == "new"
    path = f"/v1/themes/{fields.pop('theme')}"
    path += "/sessions" if is_new else f"/keys/{fields.pop('key')}/send"
    return await caller.post(path, json=fields)


async def test_all_other_routes_are_forbidden(producer: Client) -> None:
    assert {route.name for route in ROUTES if route.allows_enqueue} == OPEN_ROUTES
    for route in ROUTES:
        if route.scope is not None and route.name not in OPEN_ROUTES:
            answer = await producer.ask(route.method, re.sub(r"\{\w+\}", "1", route.path))
            assert answer.problem == FORBIDDEN, route.request
    assert (await producer.get("/v1/me")).json["scope"] == "enqueue"


async def test_over_http_it_adds_work_and_nothing_else(guarded: Running, producer: Client) -> None:
    for request in REFUSED:
        assert (await post(producer, request)).problem == FORBIDDEN, request
    for request in REFUSED + others_of(TxnRequest):
        answer = await producer.post("/v1/txn", json={"operations": [NEW, request]})
        assert answer.problem == FORBIDDEN, request

    assert (await post(producer, {**NEW, "json": {"function": "resize"}})).status == 201
    assert (await post(producer, SEND)).json["created"]
    assert (await producer.post("/v1/sessions/1/send?name=said")).status == 200
    assert (await producer.post("/v1/txn", json={"operations": [NEW, SEND]})).status == 200
    async with client(guarded, token=READER) as reader:
        assert (await post(reader, NEW)).status == 201
        assert (await reader.delete("/v1/sessions/1")).problem == FORBIDDEN
        sessions = (await reader.get("/v1/sessions")).json["sessions"]
    assert [one.get("theme_name") for one in sessions] == [None, *["mail"] * 4]


async def test_over_a_websocket_it_adds_work_and_nothing_else(guarded: Running) -> None:
    transactions = [{"op": "txn", "operations": [one]} for one in REFUSED + others_of(TxnRequest)]
    async with connect(guarded, token=PRODUCER) as producer:
        for request in REFUSED + others_of(WebSocketRequest) + transactions:
            frame = producer.request(**request)
            await producer.send(frame)
            assert (await producer.answer(frame["seq"]))["error"]["code"] == "forbidden", request
        for request in (NEW, SEND, {"op": "txn", "operations": [NEW, SEND]}):
            assert "error" not in await producer.ask(**request)
    async with connect(guarded, token=READER) as reader:
        assert "session" in await reader.ask("get", theme="mail", key="ada")


async def test_the_python_client_enqueues_with_it(guarded: Running) -> None:
    async with ritornello.Client(guarded.url, token=LIMITED) as limited:
        assert (await limited.new("mail", "hello", after=0)).created
        with pytest.raises(Forbidden):
            await limited.new("other", "hello", after=0)
        with pytest.raises(Forbidden):
            await limited.send("1", "said", "hello")


async def test_a_handler_needs_read_only_to_compare_payloads(guarded: Running) -> None:
    app = ritornello.App(guarded.url, token=LIMITED)

    @app.handler("mail")
    async def mail(session: ritornello.Session, address: str) -> None: ...

    job = await mail.new("ada", key="welcome")
    assert (await mail.new("ada", key="welcome", on_conflict="return_existing")).id == job.id
    with pytest.raises(Forbidden, match="scope 'read'"):
        await mail.new("bob", key="welcome")


async def test_starting_and_sending_reveal_nothing_of_a_run(
    guarded: Running, producer: Client
) -> None:
    start = {"key": "a", "args": ["secret"], "check": False}
    run = (await producer.post("/v1/functions/pay/runs", json=start)).json
    assert run["created"]
    assert (await producer.post(f"/v1/runs/{run['id']}/messages/paid")).status == 200

    again = {"key": "a", "on_conflict": "return_existing"}
    while_open = await producer.post("/v1/functions/pay/runs", json=again)
    async with client(guarded, token=WORKER) as worker:
        held = (await worker.post(f"/v1/sessions/{run['id']}/acquire")).json
        await worker.post(f"/v1/sessions/{run['id']}/finish", b'"secret"', epoch=held["epoch"])
        assert b"secret" in (await worker.post("/v1/functions/pay/runs", json=again)).body
    after_end = await producer.post("/v1/functions/pay/runs", json=again)
    for answer in (while_open, after_end):
        assert (answer.json["id"], answer.json["phase"]) == (run["id"], "unknown")
        assert b"secret" not in answer.body

    late = await producer.post("/v1/functions/pay/keys/a/messages/paid")
    assert late.json["detail"] == "the run has ended: your token cannot read its status"
    waiting = await producer.post("/v1/functions/pay/runs", json={"wait": 1})
    assert waiting.problem == FORBIDDEN


@pytest.mark.parametrize("path", ["/v1/events", "/v1/sessions/1/output"])
async def test_a_stream_ends_when_its_token_can_only_enqueue(
    guarded: Running, tmp_path: Path, path: str
) -> None:
    headers = {"Authorization": f"Bearer {READER}"}
    async with ClientSession(guarded.url, headers=headers) as reader, reader.get(path) as stream:
        assert stream.status == 200
        swap(tmp_path / "tokens.toml", entry(READER, "reader", '["enqueue"]'))
        guarded.server.reload()
        assert b'"code":"forbidden"' in await stream.read()
