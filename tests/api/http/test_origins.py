"""Which web sites may use the server, and which host names it accepts."""

from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import ClientSession, WSServerHandshakeError

from ritornello_api.http.origins import Origins, is_own_name
from ritornello_api.schemas.problems import Refusal
from ritornello_api.settings.build import HttpSettings
from ritornello_cluster import Address
from tests.api.http import raw
from tests.api.http.client import Client, client
from tests.api.security.files import entry
from tests.api.servers import HTTP, Running, server

pytestmark = pytest.mark.live


SITE = "https://console.example.org"
TOKEN = "rit_" + "t" * 43
NEW = "/v1/themes/7/sessions?hold=true"


# Without tokens


@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://localhost:1", ""])
async def test_a_foreign_site_may_not_use_a_server_without_tokens(
    caller: Client, origin: str
) -> None:
    for answer in (
        await caller.post(NEW, b"x", headers={"Origin": origin}),
        await caller.get("/v1/themes", headers={"Origin": origin}),
        await caller.ask("OPTIONS", NEW, headers={"Origin": origin}),
    ):
        assert answer.problem == (403, "forbidden")
        assert "Access-Control-Allow-Origin" not in answer.headers
    assert (await caller.get("/v1/themes")).json["themes"] == []


async def test_the_servers_own_pages_may_use_it(running: Running, caller: Client) -> None:
    proxied = {"Origin": "https://work.example"}
    for headers in (
        {"Origin": running.url},
        {**proxied, "X-Forwarded-Host": "work.example"},
        {**proxied, "X-Forwarded-Host": "work.example:443, inner.example"},  # of two proxies
        {**proxied, "Sec-Fetch-Site": "same-origin"},
    ):
        assert (await caller.post(NEW, b"x", headers=headers)).status == 201
    for host in ("work.example:80", "work.example:8443", "other.example, work.example"):
        headers = {**proxied, "X-Forwarded-Host": host}
        assert (await caller.post(NEW, b"x", headers=headers)).status == 403


async def test_a_foreign_site_gets_no_websocket(running: Running) -> None:
    async with ClientSession(running.url) as session:
        with pytest.raises(WSServerHandshakeError) as error:
            await session.ws_connect(
                "/v1/operate",
                protocols=["ritornello.json.v1"],
                headers={"Origin": "http://evil.example"},
            )
        assert error.value.status == 403


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:7601", "10.0.0.1", "localhost.evil"]
)
async def test_on_loopback_only_names_of_this_machine_are_accepted(
    caller: Client, host: str
) -> None:
    answer = await caller.post(NEW, b"x", headers={"Host": host})
    assert answer.problem == (403, "forbidden")
    assert "http.tokens_file" in answer.json["detail"]
    # A web site whose host name resolves to this machine is refused, too.
    headers = {"Host": host, "Origin": f"http://{host}"}
    assert (await caller.post(NEW, b"x", headers=headers)).status == 403


@pytest.mark.parametrize(
    "host",
    [
        "localhost",
        "LOCALHOST:9",
        "a.localhost:80",
        "127.0.0.1",
        "127.9.9.9:1",
        "[::1]:7601",
        "[::1]",
    ],
)
async def test_all_names_of_this_machine_are_accepted(caller: Client, host: str) -> None:
    assert (await caller.post(NEW, b"x", headers={"Host": host})).status == 201


@pytest.mark.parametrize("host", ["", "[", "[]", "[::2]", "1.2.3.4", "xn--local", "127.0.0.1.x"])
def test_other_names_are_foreign(host: str) -> None:
    assert not is_own_name(host)


def test_beyond_loopback_any_name_is_accepted() -> None:
    origins = Origins(HttpSettings(bind=Address("0.0.0.0", 7601), insecure=True))  # noqa: S104 - not bound
    origins.check({"Host": "ritornello.example"})
    with pytest.raises(Refusal):
        origins.check({"Host": "ritornello.example", "Origin": "http://evil.example"})


# With tokens


async def test_with_tokens_a_site_needs_one(tmp_path: Path) -> None:
    async with server(tmp_path, tokens=entry(TOKEN)) as running:
        headers = {"Origin": SITE, "Host": "anything.example"}
        async with client(running, headers=headers) as stranger:
            assert (await stranger.get("/v1/themes")).problem == (401, "unauthenticated")
        async with client(running, token=TOKEN, headers=headers) as known:
            answer = await known.get("/v1/themes")
            assert answer.status == 200
            # Without this header, browsers hide the answer from the site.
            assert "Access-Control-Allow-Origin" not in answer.headers


# CORS


@pytest.mark.parametrize("origins", [(SITE,), ("*",)], ids=["named", "all"])
async def test_an_allowed_site_may_read_the_answers(
    tmp_path: Path, origins: tuple[str, ...]
) -> None:
    http = replace(HTTP, cors_origins=origins)
    async with (
        server(tmp_path, http=http, tokens=entry(TOKEN)) as running,
        client(running, headers={"Origin": SITE}) as site,
    ):
        asked = {
            "Access-Control-Request-Method": "POST",
            "Access-Control-Request-Headers": "authorization, ritornello-epoch",
        }
        preflight = await site.ask("OPTIONS", NEW, headers=asked)
        assert preflight.status == 204
        assert preflight.headers["Access-Control-Allow-Origin"] == origins[0]
        assert "POST" in preflight.headers["Access-Control-Allow-Methods"]
        for name in ("Authorization", "Ritornello-Epoch", "Content-Encoding", "Content-Type"):
            assert name in preflight.headers["Access-Control-Allow-Headers"]
        headers = {"Authorization": f"Bearer {TOKEN}"}
        for answer in (
            await site.post(NEW, b"x", headers=headers),
            await site.get("/v1/sessions/1", headers=headers),
            await site.get("/v1/sessions/ff", headers=headers),
            await site.get("/nowhere"),
            await site.get("/v1/themes"),  # the site may read refusals, too
        ):
            assert answer.headers["Access-Control-Allow-Origin"] == origins[0]
            assert "Ritornello-Epoch" in answer.headers["Access-Control-Expose-Headers"]
            assert "Ritornello-Phase" in answer.headers["Access-Control-Expose-Headers"]
            assert "Origin" in answer.headers["Vary"]


async def test_an_origin_that_is_no_text_is_accepted_if_all_are_allowed(tmp_path: Path) -> None:
    http = replace(HTTP, cors_origins=("*",))
    async with (
        server(tmp_path, http=http, tokens=entry(TOKEN)) as running,
        raw.connection(running) as (reader, writer),
    ):
        host = running.host.encode()
        writer.write(b"GET /livez HTTP/1.1\r\nHost: %s\r\nOrigin: http://\xff\xfe\r\n\r\n" % host)
        assert (await raw.answer(reader)).status == 200


async def test_other_sites_are_refused(tmp_path: Path) -> None:
    http = replace(HTTP, cors_origins=(SITE,))
    async with server(tmp_path, http=http) as running:
        async with client(running, headers={"Origin": "https://other.example"}) as other:
            answer = await other.get("/v1/themes")
            assert answer.problem == (403, "forbidden")
            assert "Access-Control-Allow-Origin" not in answer.headers
            assert answer.headers["Vary"] == "Origin"
        async with client(running, headers={"Origin": SITE.upper()}) as site:
            assert (await site.get("/v1/themes")).status == 200
