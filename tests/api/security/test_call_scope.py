"""The scope `call` only starts, sends and reads. A ticket can be limited to one run."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import ClientSession

from ritornello_api.routes.table import ROUTES
from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.security import Scope
from tests.api.http.client import client
from tests.api.security.files import entry
from tests.api.servers import Running, server
from tests.api.websocket.clients import connect

pytestmark = pytest.mark.live


CALLER, WORKER, OTHER = ("rit_" + letter * 43 for letter in "cwo")
TOKENS = (
    entry(CALLER, "caller", '["call"]')
    + entry(WORKER, "worker", '["operate"]')
    + entry(OTHER, "other", '["call"]', "themes = [8]")
)
FORBIDDEN = (403, "forbidden")
STARTS_OR_SENDS = re.compile(r"POST /v1/functions/\{\w+\}/runs|POST .*/messages/\{\w+\}")


@pytest.fixture
async def guarded(tmp_path: Path) -> AsyncIterator[Running]:
    """A node with the sessions 1 and 2."""
    async with server(tmp_path, tokens=TOKENS) as found:
        async with client(found, token=WORKER) as worker:
            assert [await worker.stored(), await worker.stored()] == ["1", "2"]
        yield found


def filled(path: str) -> str:
    return re.sub(r"\{\w+\}", "1", path)


async def test_over_http_a_caller_changes_nothing_except_by_starting_and_sending(
    guarded: Running,
) -> None:
    async with client(guarded, token=CALLER) as caller:
        assert (await caller.get("/v1/me")).json["scope"] == "call"
        assert (await caller.get("/v1/sessions/1")).status == 200
        for route in ROUTES:
            if STARTS_OR_SENDS.fullmatch(route.request):
                assert route.scope is Scope.CALL
            elif route.method != "GET" and route.path != "/v1/ticket":
                answer = await caller.ask(route.method, filled(route.path))
                assert answer.problem == FORBIDDEN, route.request


async def test_over_a_websocket_a_caller_only_reads(guarded: Running) -> None:
    held = {"id": "1", "epoch": 1}
    changes = {
        "new": {"theme": "fresh"},
        "acquire": {"themes": ["fresh"]},
        "credit": {"themes": ["fresh"], "count": 1},
        "txn": {"operations": [{"op": "new", "theme": "fresh"}]},
        "send": {"id": "1", "name": "ritornello.cancel"},
        "link": {"id": "1", "to": ["2"]},
        "publish": {**held, "name": "a"},
        "emit": {**held, "number": 0, "output": []},
        "resume": {"sessions": [held]},
        "take": {"id": "1"},
        "unpark": {"id": "1"},
        "cancel": {"id": "1"},
        "bring_forward": {"id": "1"},
        "set_priority": {"id": "1", "priority": 0},
        "heartbeat": {},
        "set_values": {**held, "values": {}},
        "reset_failures": held,
        **dict.fromkeys(("append", "replace", "remove", "store", "finish", "park", "touch"), held),
    }
    async with connect(guarded, token=CALLER) as caller, connect(guarded, token=WORKER) as worker:
        for op, fields in changes.items():
            asked = caller.request(op, **fields)
            await caller.send(asked)
            assert (await caller.answer(asked["seq"]))["error"]["code"] == "forbidden", op
        await caller.ask("name", themes=["fresh"])
        await worker.ask("new", theme=7)  # a name would be in the log before this
        assert not guarded.front.gateway.state.theme_name(theme_number("fresh"))
        assert "error" not in await caller.ask("get", id="1")


async def test_the_values_of_a_session_need_its_theme(guarded: Running) -> None:
    async with client(guarded, token=CALLER) as caller, client(guarded, token=OTHER) as other:
        assert (await caller.get("/v1/sessions/1/values")).json == {"values": {}}
        assert (await caller.get("/v1/sessions/ff/values")).status == 404
        assert (await other.get("/v1/sessions/1/values")).problem == FORBIDDEN


async def ticket_for(running: Running, run: str) -> str:
    async with client(running, token=WORKER) as backend:
        return (await backend.post("/v1/ticket", json={"run": run})).json["ticket"]


async def test_a_ticket_for_a_run_opens_only_its_output_and_questions(guarded: Running) -> None:
    ticket = await ticket_for(guarded, "1")
    async with ClientSession(guarded.url) as page:

        async def status(path: str, given: str = ticket) -> int:
            async with page.get(f"{path}{'&' if '?' in path else '?'}ticket={given}") as answer:
                return answer.status

        assert await status("/v1/sessions/1/output") == 200
        assert await status("/v1/questions?session=1") == 200
        for path in (
            "/v1/sessions/2/output",
            "/v1/sessions/2/output?id=1",
            "/v1/questions?session=2",
            "/v1/questions?session=1&session=2",
            "/v1/me",
            *(filled(one.path) for one in ROUTES if one.scope and one.method == "GET"),
        ):
            assert re.fullmatch(r"/v1/\w+/1/output", path) or await status(path) == 403, path
        # The run is part of the seal. Earlier releases take only tickets without a dot.
        seal, run = ticket.split(".")
        assert run == "1"
        assert await status("/v1/sessions/2/output", f"{seal}.2") == 401
        assert await status("/v1/sessions/1/output", seal) == 401
    cookie = {"Cookie": f"ritornello={ticket}", "Sec-Fetch-Site": "same-origin"}
    async with client(guarded) as page:
        assert (await page.post("/v1/ticket", headers=cookie)).status == 401
        assert (await page.post(f"/v1/ticket?ticket={ticket}")).status == 401


async def test_a_ticket_that_cannot_be_limited_is_refused(guarded: Running) -> None:
    async with client(guarded, token=OTHER) as other:
        assert (await other.post("/v1/ticket", json={"run": "1"})).problem == FORBIDDEN
        for fields in ({"run": ""}, {"run": None}, {"run": "x"}, {"run": "1", "cookie": True}):
            assert (await other.post("/v1/ticket", json=fields)).status == 400
