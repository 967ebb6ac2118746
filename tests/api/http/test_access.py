"""Pages sign in with tickets and a cookie, and can read their own permissions."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import trustme
from aiohttp import ClientSession, CookieJar, WSServerHandshakeError

from tests.api.http.client import Client, client
from tests.api.security.files import entry, swap
from tests.api.servers import Running, cluster_of_three, server

pytestmark = pytest.mark.live


READER, WORKER = "rit_" + "r" * 43, "rit_" + "w" * 43
TOKENS = entry(READER, "reader", '["read"]') + entry(
    WORKER, "worker", '["operate"]', 'themes = ["1-99", 200]', "expires = 2100-01-01T00:00:00Z"
)
LIST = "/v1/themes/7/sessions"
NEW = f"{LIST}?hold=true"
WEBSOCKET = {"protocols": ("ritornello.json.v1",)}


@pytest.fixture
async def guarded(tmp_path: Path) -> AsyncIterator[Running]:
    async with server(tmp_path, tokens=TOKENS) as found:
        yield found


async def ticket_of(running: Running, token: str) -> str:
    async with client(running, token=token) as caller:
        answer = await caller.post("/v1/ticket")
        assert answer.headers["Cache-Control"] == "no-store"
        found: str = answer.json["ticket"]
        return found


async def cookie_of(running: Running, token: str, headers: Mapping[str, str] = {}) -> str:
    """Sign in, and return the cookie as a browser would send it."""
    async with client(running, token=token, headers=headers) as caller:
        answer = await caller.post("/v1/ticket", json={"cookie": True})
    assert "ticket" not in answer.json
    cookie, *attributes = answer.headers["Set-Cookie"].split("; ")
    assert {"HttpOnly", "SameSite=Strict", "Max-Age=43200"} <= set(attributes)
    return cookie


async def test_only_the_scheme_bearer_has_a_token(guarded: Running) -> None:
    for header in (f"Bearer {READER}", f"bearer   {READER} ", f"BEARER {READER}"):
        async with client(guarded, headers={"Authorization": header}) as caller:
            assert (await caller.get("/v1/me")).json["name"] == "reader"
    for header in ("", "Basic dTpw", f"Basic {READER}", READER, f"Bearer\t{READER}"):
        async with client(guarded, headers={"Authorization": header}) as caller:
            answer = await caller.get("/v1/themes")
        assert answer.status == 401
        assert answer.headers["WWW-Authenticate"] == 'Bearer realm="ritornello"'


# Tickets


async def test_a_ticket_works_where_headers_cannot_be_sent(guarded: Running) -> None:
    ticket = await ticket_of(guarded, WORKER)
    async with ClientSession(guarded.url) as page:
        async with page.ws_connect(f"/v1/operate?ticket={ticket}", **WEBSOCKET) as socket:
            assert (await socket.receive_json())["push"] == "hello"
            await socket.send_json({"op": "new", "seq": 1, "theme": 7})
            assert (await socket.receive_json())["created"]
            await socket.send_json({"op": "new", "seq": 2, "theme": 100})
            assert (await socket.receive_json())["error"]["code"] == "forbidden"
        async with page.get(f"/v1/events?kind=created&ticket={ticket}&from=0") as events:
            assert events.status == 200
            assert events.headers["Referrer-Policy"] == "no-referrer"
            async with asyncio.timeout(60):
                while b"event: created" not in await events.content.readline():
                    pass
    async with client(guarded) as caller:
        listed = await caller.get(f"{LIST}?ticket={ticket}&limit=1")
        assert len(listed.json["sessions"]) == 1
        assert (await caller.get(f"{LIST}?ticket={ticket[:-1]}")).problem == (
            401,
            "unauthenticated",
        )
        # A ticket allows no changes, and cannot be used to get another ticket.
        assert (await caller.post(f"{NEW}&ticket={ticket}")).problem == (401, "unauthenticated")
        cookie = {"Cookie": f"ritornello={ticket}", "Sec-Fetch-Site": "same-origin"}
        assert (await caller.post("/v1/ticket", headers=cookie)).status == 401


async def test_a_ticket_is_valid_at_every_node_and_expires_with_its_token(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path, tokens=TOKENS) as nodes:
        ticket = await ticket_of(nodes[0], READER)
        for node in nodes:
            async with client(node) as caller:
                assert (await caller.get(f"/v1/cluster?ticket={ticket}")).status == 200
        swap(tmp_path / "tokens.toml", entry(WORKER))
        async with client(nodes[1]) as caller:
            await caller.get_until(f"/v1/cluster?ticket={ticket}", lambda one: one.status == 401)


async def test_tickets_also_work_without_tokens(caller: Client) -> None:
    ticket = (await caller.post("/v1/ticket")).json["ticket"]
    assert (await caller.get(f"/v1/themes?ticket={ticket}")).status == 200


# The cookie


async def test_a_page_works_with_its_cookie(guarded: Running) -> None:
    cookie = await cookie_of(guarded, WORKER)
    own = {"Cookie": cookie, "Origin": guarded.url}
    async with client(guarded, headers=own) as page:
        assert (await page.post(NEW, b"x")).status == 201
        assert (await page.get("/v1/themes/7")).json["active"] == 1
        renewed = await page.post("/v1/ticket", json={"cookie": True})
        assert renewed.status == 200
        gone = await page.delete("/v1/ticket")
        assert (gone.status, "Max-Age=0" in gone.headers["Set-Cookie"]) == (204, True)
    async with (
        ClientSession(guarded.url, headers=own) as browser,
        browser.ws_connect("/v1/operate", **WEBSOCKET) as socket,
    ):
        assert (await socket.receive_json())["push"] == "hello"


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
        {"Sec-Fetch-Site": "same-site"},
    ],
    ids=["none", "another port", "null", "same site"],
)
async def test_other_pages_can_change_nothing_with_the_cookie(
    guarded: Running, headers: dict[str, Any]
) -> None:
    headers = {"Cookie": await cookie_of(guarded, WORKER), **headers}
    async with client(guarded, headers=headers) as page:
        assert (await page.post(NEW, b"x")).problem == (403, "forbidden")
        assert (await page.get("/v1/themes/7")).json["active"] == 0
    async with ClientSession(guarded.url, headers=headers) as browser:
        with pytest.raises(WSServerHandshakeError) as caught:
            await browser.ws_connect("/v1/operate", **WEBSOCKET)
        assert caught.value.status == 403


async def test_a_browser_sends_the_cookie_for_any_path(tmp_path: Path) -> None:
    """If the page uses TLS, the cookie is only sent over TLS."""
    async with server(tmp_path, tokens=TOKENS, authority=trustme.CA()) as running:
        jar = CookieJar(unsafe=True)
        async with ClientSession(running.url, cookie_jar=jar) as browser:
            signed_in = await browser.post(
                "/v1/ticket",
                json={"cookie": True},
                headers={"Authorization": f"Bearer {READER}"},
                ssl=running.client_ssl or False,
            )
            (cookie,) = signed_in.cookies.values()
            assert cookie["secure"]
            async with browser.get("/v1/cluster", ssl=running.client_ssl or False) as answer:
                assert answer.status == 200


async def test_a_page_behind_a_proxy_with_tls_gets_a_secure_cookie(guarded: Running) -> None:
    headers = {"Origin": "https://ritornello.example.org"}
    async with client(guarded, token=READER, headers=headers) as page:
        answer = await page.post("/v1/ticket", json={"cookie": True})
    assert answer.headers["Set-Cookie"].endswith("; Secure")


# Own permissions


async def test_any_client_can_read_its_permissions(guarded: Running) -> None:
    async with client(guarded) as caller:
        nobody = {"wants_token": True, "name": None, "scope": None, "themes": []}
        stale = {"Cookie": "ritornello=" + "A" * 76}
        for headers in ({}, stale):
            answer = await caller.get("/v1/me", headers=headers)
            assert answer.json == {**nobody, "expires_ms": None}
        wrong = {"Authorization": "Bearer nonsense"}
        assert (await caller.get("/v1/me", headers=wrong)).problem == (401, "unauthenticated")
        worker = {"wants_token": True, "name": "worker", "scope": "operate"}
        for headers in (
            {"Authorization": f"Bearer {WORKER}"},
            {"Cookie": await cookie_of(guarded, WORKER)},
        ):
            assert (await caller.get("/v1/me", headers=headers)).json == {
                **worker,
                "themes": [[1, 99], [200, 200], [2447546433] * 2],  # the last is `schedule.200`
                "expires_ms": 4_102_444_800_000,
            }


async def test_without_tokens_every_client_may_do_everything(caller: Client) -> None:
    assert (await caller.get("/v1/me")).json == {
        "wants_token": False,
        "name": "anybody",
        "scope": "admin",
        "themes": None,
        "expires_ms": None,
    }
