"""Headers of requests and answers."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession

from ritornello_api.schemas.identifiers import session_text
from ritornello_api.security import new_token
from tests.api.http import raw
from tests.api.http.client import Client, client
from tests.api.security.files import entry
from tests.api.servers import HTTP, Running, server

pytestmark = pytest.mark.live


NEW = "/v1/themes/7/sessions?hold=true"


# Revisions


async def test_if_match_allows_a_change_of_the_named_revision(caller: Client) -> None:
    created = await caller.post(NEW, b"a")
    session = created.headers["Location"]
    tags = (created.headers["ETag"], "*", "3", ' "4" ', 'W/"5"', '"4", "6"', '"7","8"')
    for etag in tags:
        headers = {"If-Match": etag}
        changed = await caller.post(f"{session}/append", b"b", headers=headers, epoch=1)
        assert changed.status == 200, etag
    shown = (await caller.get(session)).headers["ETag"]
    changed = await caller.post(f"{session}/append", b"b", headers={"If-Match": shown}, epoch=1)
    assert changed.json == {"revision": 9}
    for verb in ("append", "replace", "store", "park"):
        refused = await caller.post(f"{session}/{verb}", headers={"If-Match": '"1"'}, epoch=1)
        assert refused.problem == (412, "revision_mismatch"), verb
        assert (refused.json["revision"], refused.json["current"]) == (1, 9)
    several = await caller.post(f"{session}/append", headers={"If-Match": '"1", "2"'}, epoch=1)
    assert several.problem == (412, "revision_mismatch")
    removed = await caller.delete(session, headers={"If-Match": '"1"'}, epoch=1)
    assert removed.problem == (412, "revision_mismatch")


@pytest.mark.parametrize("etag", ["x", "0", '"0"', '"1", "x"', "-1", '"', "9" * 30, "²"])
async def test_an_invalid_if_match_is_refused(caller: Client, etag: str) -> None:
    session = (await caller.post(NEW, b"a")).headers["Location"]
    headers = {"If-Match": etag}
    answer = await caller.post(f"{session}/append", b"b", headers=headers, epoch=1)
    assert answer.problem == (400, "bad_request")
    assert "If-Match" in answer.json["detail"]


async def test_if_match_is_never_ignored(caller: Client) -> None:
    session = (await caller.post(NEW, b"a")).headers["Location"]
    headers = {"If-Match": '"7"'}
    for path in (NEW, "/v1/acquire?themes=7", f"{session}/touch?epoch=1"):
        assert (await caller.post(path, headers=headers)).problem == (400, "bad_request"), path


async def test_a_client_that_knows_the_etag_gets_no_body(caller: Client) -> None:
    session = (await caller.post(NEW, b"a")).headers["Location"]
    etag = (await caller.get(session)).headers["ETag"]
    for known in (etag, f"W/{etag}", f'"5", {etag}', "*"):
        answer = await caller.get(session, headers={"If-None-Match": known})
        assert (answer.status, answer.body) == (304, b""), known
    for other in ('"1"', etag.replace('"1', '"2'), "", "nonsense"):
        assert (await caller.get(session, headers={"If-None-Match": other})).status == 200, other


async def test_each_format_and_phase_has_its_own_etag(ritornello_server, http: Client) -> None:
    """Otherwise, a browser might reuse a cached answer that has another format or phase."""
    formats = ("application/json", "application/msgpack", "application/octet-stream")
    session_id = (await http.new(data=b"a", query="?repeat_after=3600"))["id"]
    path = f"/v1/sessions/{session_id}"
    tags = set()
    for is_due in (False, True):
        if is_due:
            ritornello_server.clock.advance("1h")
        for media in formats:
            shown = await http.get(path, headers={"Accept": media})
            assert (shown.headers["Vary"], shown.headers["Cache-Control"]) == ("Accept", "no-store")
            tags.add(shown.headers["ETag"])
            known = {"Accept": media, "If-None-Match": shown.headers["ETag"]}
            same = await http.get(path, headers=known)
            assert same.status == 304
            about_it = {name for name in shown.headers if "Content-" not in name}
            assert about_it <= set(same.headers)
    assert len(tags) == 6
    current = (await http.get(path)).headers["ETag"]
    for known in tags:
        answer = await http.get(path, headers={"If-None-Match": known})
        assert (answer.status == 304) == (known == current)


async def test_a_list_in_a_header_may_have_several_lines(running: Running) -> None:
    await raw.ask(running, f"POST {NEW}&key=a HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    head = b"%s /v1/themes/7/keys/a%s HTTP/1.1\r\nHost: localhost\r\n"
    accept = b"Accept: text/html\r\naccept: application/msgpack\r\n"
    shown = await raw.ask(running, head % (b"GET", b"") + accept + b"\r\n")
    assert shown.headers["Content-Type"] == "application/msgpack"
    upgrade = b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    upgrade += b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    protocols = b"Sec-WebSocket-Protocol: chat\r\nSec-WebSocket-Protocol: ritornello.json.v1\r\n"
    path = b"GET /v1/operate HTTP/1.1\r\nHost: localhost\r\n"
    assert (await raw.ask(running, path + upgrade + protocols + b"\r\n")).status == 101
    match = b'If-Match: "9"\r\nIf-Match: "1"\r\nRitornello-Epoch: 1\r\n\r\n'
    assert (await raw.ask(running, head % (b"POST", b"/append") + match)).status == 200


# Epochs


@pytest.mark.parametrize("epoch", ["0", "-1", "x", "1.0", "9" * 30, "0" * 25 + "1", ""])
async def test_an_invalid_epoch_is_refused(caller: Client, epoch: str) -> None:
    session = (await caller.post(NEW, b"a")).headers["Location"]
    headers = {"Ritornello-Epoch": epoch}
    answer = await caller.post(f"{session}/append", b"b", headers=headers)
    assert answer.problem == (400, "bad_request")
    assert "Ritornello-Epoch" in answer.json["detail"]


async def test_an_epoch_can_be_in_the_header_the_query_or_the_body(caller: Client) -> None:
    session = (await caller.post(NEW, b"a")).headers["Location"]
    assert (await caller.post(f"{session}/append", b"b", epoch=1)).status == 200
    assert (await caller.post(f"{session}/append?epoch=1", b"c")).status == 200
    assert (await caller.post(f"{session}/append", json={"text": "d", "epoch": 1})).status == 200
    twice = await caller.post(f"{session}/append?epoch=1", b"e", epoch=1)
    assert twice.problem == (400, "bad_request")
    missing = await caller.post(f"{session}/touch")
    assert missing.problem == (400, "bad_request")
    assert "epoch" in missing.json["detail"]


# Idempotency keys


async def test_a_request_with_the_same_key_is_done_once(caller: Client) -> None:
    headers = {"Idempotency-Key": "4711"}
    first = await caller.post(NEW, b"a", headers=headers)
    again = await caller.post(NEW, b"a", headers=headers)
    assert (first.status, first.json) == (again.status, again.json)
    other = await caller.post(NEW, b"b", headers=headers)
    assert other.problem == (422, "idempotency_mismatch")
    session = first.headers["Location"]
    headers = {"Idempotency-Key": "4712"}
    for _ in range(2):
        appended = await caller.post(f"{session}/append", b"b", headers=headers, epoch=1)
        assert appended.json == {"revision": 2}
    headers = {"Idempotency-Key": "4713"}
    for _ in range(2):
        assert (await caller.delete(session, headers=headers, epoch=1)).json == {"revision": 2}
    operations = [{"op": "new", "hold": True, "theme": 7}]
    headers = {"Idempotency-Key": "4714"}
    answers = [
        await caller.post("/v1/txn", json={"operations": operations}, headers=headers)
        for _ in range(2)
    ]
    assert answers[0].json == answers[1].json


async def test_an_idempotency_key_may_have_quotes(caller: Client) -> None:
    answers = [
        await caller.post(NEW, b"a", headers={"Idempotency-Key": key}) for key in ("k-1", '"k-1"')
    ]
    assert answers[0].json["id"] == answers[1].json["id"]


async def test_an_invalid_idempotency_key_is_refused(caller: Client) -> None:
    for key in ("", '""', "k" * 257):
        answer = await caller.post(NEW, b"a", headers={"Idempotency-Key": key})
        assert answer.problem == (400, "bad_request")
        answer = await caller.post("/v1/runs/1/erase", headers={"Idempotency-Key": key})
        assert answer.problem == (400, "bad_request")
    await caller.stored()
    answer = await caller.post("/v1/acquire?themes=7", headers={"Idempotency-Key": "k"})
    assert answer.problem == (400, "bad_request")


# Timeouts


@pytest.mark.parametrize("timeout_s", ["0", "-1", "x", "0.0001", "inf", ""])
async def test_an_invalid_timeout_is_refused(caller: Client, timeout_s: str) -> None:
    answer = await caller.post(NEW, b"a", headers={"Ritornello-Timeout": timeout_s})
    assert answer.problem == (400, "bad_request")
    assert "Ritornello-Timeout" in answer.json["detail"]


async def test_a_timeout_may_be_long_or_have_a_unit(caller: Client) -> None:
    for timeout_s in ("2.5", "999999999", "1e100", "30s", "1 Min"):
        answer = await caller.post(NEW, b"a", headers={"Ritornello-Timeout": timeout_s})
        assert answer.status == 201


async def test_a_timeout_also_limits_the_read_that_checks_a_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = new_token()
    text = entry(token, "some", '["read", "operate"]', 'themes = ["7"]')
    async with server(tmp_path, tokens=text) as running, client(running, token=token) as caller:
        gateway, waits = running.front.gateway, list[Any]()
        read = gateway.read

        def noted(callback: Any, *, timeout_ms: int | None = None) -> None:
            waits.append(timeout_ms)
            read(callback, timeout_ms=timeout_ms)

        monkeypatch.setattr(gateway, "read", noted)
        headers = {"Ritornello-Timeout": "0.25", "Ritornello-Epoch": "1"}
        answer = await caller.post(f"/v1/sessions/{session_text(9)}/append", b"a", headers=headers)
        assert answer.problem == (404, "session_not_found")
        assert waits == [250]


# Request ids


async def test_every_answer_has_an_id(caller: Client) -> None:
    given = {"X-Request-Id": "mine-1"}
    for path in ("/v1/cluster", "/nowhere", "/livez"):
        assert (await caller.get(path, headers=given)).headers["Ritornello-Request-Id"] == "mine-1"
    for strange in ("a b", "x" * 65, "ü", ""):
        answer = await caller.get("/livez", headers={"X-Request-Id": strange})
        assert answer.headers["Ritornello-Request-Id"] not in {strange, ""}
    ids = {(await caller.get("/livez")).headers["Ritornello-Request-Id"] for _ in range(5)}
    assert len(ids) == 5


# Methods


async def test_head_is_get_without_the_body(caller: Client) -> None:
    session = (await caller.post(NEW, b"a")).headers["Location"]
    for path in (session, "/v1/cluster", "/livez", "/v1/themes"):
        got, head = await caller.get(path), await caller.ask("HEAD", path)
        assert (head.status, head.body) == (got.status, b""), path
        assert head.headers["Content-Type"] == got.headers["Content-Type"]
    assert (await caller.ask("HEAD", "/v1/sessions/ff")).status == 404


async def test_options_returns_the_methods(caller: Client) -> None:
    for path, allowed in (
        ("/v1/sessions/1", "DELETE, GET, HEAD, OPTIONS"),
        ("/v1/acquire", "OPTIONS, POST"),
        ("/v1/themes/7/policy", "OPTIONS, PATCH"),
    ):
        answer = await caller.ask("OPTIONS", path)
        assert (answer.status, answer.headers["Allow"]) == (204, allowed)
        refused = await caller.ask("PUT", path)
        assert refused.problem == (405, "method_not_allowed")
        assert refused.headers["Allow"] == allowed


async def test_an_unknown_path_is_not_found(caller: Client) -> None:
    for path in ("/v1", "/v1/", "/v1/nothing", "/v1/themes/7/keys", "//livez", "/livez/"):
        assert (await caller.get(path)).problem == (404, "not_found"), path


# Sending a body


async def test_a_client_may_wait_for_100_continue_before_it_sends_a_body(running: Running) -> None:
    head = b"POST /v1/themes/%s/sessions?hold=true HTTP/1.1\r\n"
    head += b"Host: localhost\r\nContent-Length: 4\r\n"
    async with raw.connection(running) as (reader, writer):
        writer.write(head % b"7" + b"Expect: 100-continue\r\n\r\n")
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"data")
        assert (await raw.answer(reader)).status == 201
        # The connection can be used again.
        writer.write(head % b"7" + b"\r\ndata")
        assert (await raw.answer(reader)).status == 201
    async with raw.connection(running) as (reader, writer):
        writer.write(head % b"1st" + b"Expect: 100-continue\r\n\r\n")
        refused = await raw.answer(reader)
        assert refused.problem == (404, "not_found")
        assert refused.headers["Connection"] == "close"
    strange = await raw.ask(running, head % b"7" + b"Expect: a miracle\r\n\r\n")
    assert strange.problem == (417, "expectation_failed")


@pytest.mark.parametrize("length", [b"0" * 5000 + b"4", b"4 \t "])
async def test_a_content_length_may_have_leading_zeros_or_trailing_spaces(
    running: Running, length: bytes
) -> None:
    head = b"POST /v1/themes/7/sessions?hold=true HTTP/1.1\r\n"
    head += b"Host: localhost\r\nExpect: 100-continue\r\n"
    async with raw.connection(running) as (reader, writer):
        writer.write(head + b"Content-Length: %s\r\n\r\n" % length)
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"data")
        assert (await raw.answer(reader)).status == 201


async def test_a_content_length_with_leading_zeros_is_limited_too(running: Running) -> None:
    head = b"POST /v1/themes/7/sessions?hold=true HTTP/1.1\r\nHost: localhost\r\n"
    large = await raw.ask(running, head + b"Content-Length: %05000d\r\n\r\n" % (1 << 40))
    assert large.problem == (413, "too_large")


async def test_a_body_that_does_not_arrive_times_out(tmp_path: Path) -> None:
    async with server(tmp_path, http=replace(HTTP, request_timeout_ms=200)) as running:
        request = b"POST /v1/themes/7/sessions?hold=true HTTP/1.1\r\n"
        request += b"Host: localhost\r\nContent-Length: 9\r\n\r\n"
        async with raw.connection(running) as (reader, writer):
            writer.write(request + b"part")
            assert (await raw.answer(reader)).problem == (408, "request_timeout")
            assert await raw.is_closed(reader)


async def test_a_connection_without_a_request_is_closed(tmp_path: Path) -> None:
    async with server(tmp_path, http=replace(HTTP, idle_timeout_ms=200)) as running:
        async with raw.connection(running) as (reader, writer):
            writer.write(b"GET /livez HTTP/1.1\r\nHost: local")
            assert await raw.is_closed(reader)
        async with raw.connection(running) as (reader, writer):
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await raw.answer(reader)).status == 200
            assert await raw.is_closed(reader)


async def test_a_client_that_does_not_read_a_large_answer_is_disconnected(tmp_path: Path) -> None:
    async with (
        server(tmp_path, http=replace(HTTP, request_timeout_ms=1000)) as running,
        client(running) as caller,
    ):
        session = (await caller.post(NEW)).headers["Location"]
        for _ in range(15):
            await caller.post(f"{session}/append", bytes(1024 * 1024), epoch=1)
        async with raw.connection(running) as (reader, writer):
            writer.write(f"GET {session} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            # The client's buffer is small, so the client soon stops reading from the socket.
            assert (await caller.get("/livez")).status == 200  # other clients are served meanwhile
            await asyncio.sleep(3)  # much longer than the timeout, since the answer may begin late
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            expected = int(head.partition("Content-Length: ")[2].partition("\r\n")[0])
            received = 0
            with suppress(ConnectionResetError):
                while data := await reader.read(2**20):
                    received += len(data)
            assert received < expected


async def test_a_client_that_closes_its_sending_side_is_answered(
    running: Running, caller: Client
) -> None:
    new = b"POST /v1/themes/7/sessions?repeat_after=0 HTTP/1.1\r\nHost: localhost\r\n"
    new += b"Content-Length: 1\r\n\r\na"
    for count in (1, 3):
        async with raw.connection(running) as (reader, writer):
            writer.write(new * count)
            writer.write_eof()
            for _ in range(count):
                assert (await raw.answer(reader)).status == 201
            assert await raw.is_closed(reader)
    # The server cannot tell such a client from a disconnected one, so the client gets no sessions.
    # The server also stops waiting for the rest of an incomplete request.
    for request in (
        b"POST /v1/acquire?themes=7 HTTP/1.1\r\nHost: localhost\r\n\r\n",
        new[:-1],
        b"",
        b"GET",
    ):
        async with raw.connection(running) as (reader, writer):
            writer.write(request)
            writer.write_eof()
            assert await raw.is_closed(reader)
    # The acquired session is returned.
    await caller.get_until("/v1/themes/7", lambda one: one.json["ready"] == 4)


async def test_a_request_is_done_if_its_client_disconnects_right_after_it(
    running: Running, caller: Client
) -> None:
    session = f"/v1/sessions/{(await caller.new())['id']}"
    async with raw.connection(running) as (reader, writer):
        head = f"DELETE {session} HTTP/1.1\r\nHost: localhost\r\nRitornello-Epoch: 1\r\n\r\n"
        writer.write(head.encode())
        writer.write_eof()
        assert await raw.is_closed(reader)
    await caller.get_until(session, lambda one: one.status == 404)


# Proxies


async def test_a_proxy_may_add_a_prefix_to_paths(caller: Client) -> None:
    headers = {"X-Forwarded-Prefix": "/team/work"}
    created = await caller.post(NEW, b"a", headers=headers)
    assert created.headers["Location"] == f"/team/work/v1/sessions/{created.json['id']}"
    shown = await caller.get("/openapi.json", headers=headers)
    assert shown.json["servers"] == [{"url": "/team/work"}]
    for strange in ("//evil.example", "/a/", "https://evil.example", '/"', "/a, /b"):
        created = await caller.post(NEW, b"a", headers={"X-Forwarded-Prefix": strange})
        assert created.headers["Location"].startswith("/v1/"), strange


async def test_a_proxy_may_decode_the_slashes_of_a_key(
    caller: Client, client: ClientSession
) -> None:
    session_id = (await caller.new(query="?key=a%2Fb%2F%2Fc"))["id"]
    assert (await caller.get("/v1/themes/7/keys/a%2Fb%2F%2Fc")).json["id"] == session_id
    async with client.get("/v1/themes/7/keys/a/b//c") as shown:
        assert (await shown.json())["id"] == session_id
    async with client.post("/v1/themes/7/keys/a/b//c/append?epoch=1", data=b"x") as changed:
        assert (await changed.json()) == {"revision": 2}


# Unusual clients


async def test_http_1_0_needs_no_host_and_ends_the_connection(running: Running) -> None:
    async with raw.connection(running) as (reader, writer):
        writer.write(b"GET /livez HTTP/1.0\r\n\r\n")
        assert (await raw.answer(reader)).status == 200
        assert await raw.is_closed(reader)


async def test_a_request_may_have_an_absolute_url(running: Running) -> None:
    request = b"GET http://localhost/v1/themes?limit=5 HTTP/1.1\r\nHost: localhost\r\n\r\n"
    assert (await raw.ask(running, request)).json == {"themes": [], "cursor": None}


async def test_requests_can_be_pipelined(running: Running) -> None:
    one = b"POST /v1/themes/7/sessions?hold=true HTTP/1.1\r\n"
    one += b"Host: localhost\r\nContent-Length: 1\r\n\r\na"
    async with raw.connection(running) as (reader, writer):
        writer.write(one * 20)
        ids = [(await raw.answer(reader)).json["id"] for _ in range(20)]
    assert ids == [f"{number:x}" for number in range(1, 21)]
