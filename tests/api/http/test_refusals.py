"""Every refusal and error is a problem document."""

import asyncio
import contextlib
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import trustme

from ritornello_api.http import listening
from ritornello_api.process.descriptors import EXTRA_CONNECTIONS
from ritornello_api.server import Server
from ritornello_api.settings.build import HttpSettings
from tests.api.http import contract, raw
from tests.api.http.client import Client, client, token_holders
from tests.api.security.files import entry
from tests.api.servers import HTTP, READY_S, Running, server, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.live


HOST = b"Host: localhost\r\n"
POST = b"POST /v1/themes/7/sessions?hold=true HTTP/1.1\r\n" + HOST

TOO_MUCH = [
    b"GET /livez HTTP/1.1\r\n" + HOST + b"A: " + b"x" * 9000 + b"\r\n\r\n",
    b"GET /livez?" + b"x" * 9000 + b" HTTP/1.1\r\n" + HOST + b"\r\n",
    b"GET /livez HTTP/1.1\r\n" + HOST + b"".join(b"A%d: 1\r\n" % n for n in range(99)) + b"\r\n",
]
NONSENSE = [
    b"nonsense\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00",
    b"FOO / HTTP/1.1\r\n" + HOST + b"\r\n",
    b"GET /livez HTTP/1.1\r\n\r\n",
    b"GET /livez HTTP/1.1\r\n" + HOST + HOST + b"\r\n",
    b"GET /livez HTTP/1.1\r\n" + HOST + b"A: \x00\r\n\r\n",
    b"GET /v1/themes/7/keys/\xc3\xa9 HTTP/1.1\r\n" + HOST + b"\r\n",
    b"GET http://[::1 HTTP/1.1\r\n" + HOST + b"\r\n",
    POST + b"Content-Length: -1\r\n\r\n",
    POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\naa",
    POST + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    POST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
]


@pytest.mark.parametrize("request_", NONSENSE, ids=range(len(NONSENSE)))
async def test_invalid_http_is_refused(
    running: Running, request_: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async with raw.connection(running) as (reader, writer):
        writer.write(request_)
        answer = await raw.answer(reader)
        assert answer.problem == (400, "bad_request")
        contract.check_problem("nonsense", 400, answer.headers, answer.body)
        assert await raw.is_closed(reader)
    # Clients cannot fill the server's log with invalid requests.
    assert not [one for one in caplog.records if one.levelname in {"WARNING", "ERROR"}]


@pytest.mark.parametrize("request_", TOO_MUCH, ids=["line", "target", "lines"])
async def test_a_header_beyond_the_limit_is_refused(running: Running, request_: bytes) -> None:
    async with raw.connection(running) as (reader, writer):
        writer.write(request_)
        answer = await raw.answer(reader)
        assert answer.problem == (431, "header_too_large")
        assert "8190" in answer.json["detail"]
        assert await raw.is_closed(reader)


async def test_no_refusal_repeats_a_secret(running: Running) -> None:
    for secret in (b"rit_" + b"x" * 9000, b"rit_secret\x00"):
        head = b"GET /livez HTTP/1.1\r\n" + HOST + b"Authorization: Bearer " + secret + b"\r\n\r\n"
        answer = await raw.ask(running, head)
        assert b"rit_" not in answer.body


async def test_a_defect_is_reported_without_details(
    running: Running, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def defect() -> None:
        raise KeyError("a secret")

    monkeypatch.setattr(running.front.gateway, "status", defect)
    async with client(running) as caller:
        answer = await caller.get("/v1/cluster")
    assert answer.problem == (500, "internal")
    assert answer.json["outcome"] == "unknown"
    assert b"secret" not in answer.body
    assert "defect" in caplog.text


async def test_a_plain_request_for_a_websocket_is_told_to_upgrade(
    running: Running, caller: Client
) -> None:
    plain = await caller.get("/v1/operate")
    head = b"GET /v1/operate HTTP/1.1\r\n" + HOST + b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
    later = await raw.ask(running, head + b"Sec-WebSocket-Version: 99\r\n\r\n")
    for answer in (plain, later):
        assert answer.problem == (426, "upgrade_required")
        assert (answer.headers["Upgrade"], answer.headers["Connection"]) == ("websocket", "Upgrade")
        assert answer.headers["Sec-WebSocket-Version"] == "13"


# Tokens


READER = "rit_" + "r" * 43
TOKENS = entry(READER, "reader", '["read"]')


async def test_a_request_without_a_token_is_refused(tmp_path: Path) -> None:
    async with server(tmp_path, tokens=TOKENS) as running, client(running) as caller:
        for path in ("/v1/cluster", "/v1/themes", "/v1/sessions/1", "/v1/operate"):
            answer = await caller.get(path)
            assert answer.problem == (401, "unauthenticated"), path
            assert answer.headers["WWW-Authenticate"] == 'Bearer realm="ritornello"'
        wrong = await caller.get("/v1/themes", headers={"Authorization": f"Bearer {READER[:-1]}x"})
        assert wrong.headers["WWW-Authenticate"].endswith('error="invalid_token"')
        for path in ("/livez", "/readyz", "/openapi.json"):
            assert (await caller.get(path)).status == 200, path
        assert (await caller.get("/nowhere")).problem == (404, "not_found")


async def test_a_scope_limits_what_a_client_may_do(tmp_path: Path) -> None:
    async with token_holders(tmp_path, reader="read", admin="admin") as (_, reader, admin):
        assert (await reader.get("/v1/themes")).status == 200
        for path in (
            "/v1/themes/7/sessions?hold=true",
            "/v1/acquire?themes=7",
            "/v1/sessions/1/append",
        ):
            assert (await reader.post(path, b"")).problem == (403, "forbidden"), path
        assert (await reader.delete("/v1/sessions/1")).problem == (403, "forbidden")
        assert (await reader.post("/v1/consumers/a/heartbeat")).problem == (403, "forbidden")
        assert (await admin.post("/v1/themes/8/sessions?hold=true", b"")).status == 201
        assert (await admin.post("/v1/themes/8/pause")).status == 200


async def test_a_token_for_some_themes_sees_no_others(tmp_path: Path) -> None:
    async with token_holders(tmp_path, worker='operate ["7"]', admin="admin") as (_, worker, admin):
        mine, other = (await worker.new(7))["id"], (await admin.new(8))["id"]
        operations = [{"op": "remove", "id": other, "epoch": 1}]
        for answer in (
            await worker.post("/v1/themes/8/sessions?hold=true"),
            await worker.post("/v1/acquire?themes=7,8"),
            await worker.get(f"/v1/sessions/{other}"),
            await worker.post(f"/v1/sessions/{other}/append", b"", epoch=1),
            await worker.post(f"/v1/sessions/{other}/acquire"),
            await worker.delete(f"/v1/sessions/{other}", epoch=1),
            await worker.post("/v1/txn", json={"operations": operations}),
            await worker.get("/v1/themes/8"),
            await worker.post("/v1/themes/7/pause"),
            await worker.post("/v1/cluster/transfer"),
            await worker.patch("/v1/cluster/limits", json={"themes": 1}),
        ):
            assert answer.problem == (403, "forbidden")
        page = (await worker.get("/v1/themes?limit=1")).json
        assert ([one["theme"] for one in page["themes"]], page["cursor"]) == ([7], None)
        assert (await worker.post(f"/v1/sessions/{mine}/append", b"", epoch=1)).status == 200
        assert (await worker.get(f"/v1/sessions/{mine}")).status == 200


async def test_a_guessed_id_of_a_future_session_reveals_nothing(tmp_path: Path) -> None:
    async with token_holders(tmp_path, worker='operate ["7"]', admin="admin") as (_, worker, admin):
        last = int(await admin.stored(theme=8), 16)
        statuses: Counter[int] = Counter()

        async def guess(method: str, path: str) -> None:
            while last < begun + 40:
                answer = await worker.ask(method, f"/v1/sessions/{last + 1:x}{path}")
                statuses[answer.status] += 1

        begun = last
        ways = (("GET", ""), ("DELETE", ""), ("POST", "/acquire"))
        guessing = [asyncio.ensure_future(guess(*way)) for way in ways for _ in range(2)]
        while last < begun + 40:
            last = int(await admin.stored(theme=8, data=b"secret"), 16)
        await asyncio.gather(*guessing)
        assert set(statuses) <= {403, 404}
        assert (await admin.get("/v1/themes/8")).json["ready"] == 41


# Limits


async def test_a_client_with_too_many_requests_is_told_when_to_retry(tmp_path: Path) -> None:
    async with (
        server(tmp_path, http=replace(HTTP, requests_per_second=5)) as running,
        client(running) as caller,
    ):
        answers = [await caller.get("/v1/cluster") for _ in range(10)]
        refused = [one for one in answers if one.status == 429]
        assert 1 <= len(refused) <= 5
        assert refused[0].problem == (429, "rate_limited")
        assert refused[0].json["retryable"]
        assert int(refused[0].headers["Retry-After"]) == 1
        assert (await caller.get("/livez")).status == 200  # never refused


@pytest.mark.parametrize(
    "http",
    [replace(HTTP, connections=2), replace(HTTP, connections_per_host=2)],
    ids=["total", "per host"],
)
async def test_a_connection_beyond_the_limit_is_refused(tmp_path: Path, http: HttpSettings) -> None:
    async with server(tmp_path, http=http) as running:
        async with raw.connection(running) as first, raw.connection(running) as second:
            for reader, writer in (first, second):
                writer.write(b"GET /livez HTTP/1.1\r\n" + HOST + b"\r\n")
                assert (await raw.answer(reader)).status == 200
            async with raw.connection(running) as (reader, writer):
                writer.write(b"GET /v1/themes HTTP/1.1\r\n" + HOST + b"\r\n")
                answer = await raw.answer(reader)
                assert answer.problem == (503, "too_many_connections")
                contract.check_problem("one too many", 503, answer.headers, answer.body)
                assert await raw.is_closed(reader)

        async def is_served() -> bool:
            async with raw.connection(running) as (reader, writer):
                writer.write(b"GET /v1/themes HTTP/1.1\r\n" + HOST + b"\r\n")
                return (await raw.answer(reader)).status == 200

        async with asyncio.timeout(READY_S):
            while not await is_served():
                pass


@pytest.mark.parametrize("authority", [None, trustme.CA()], ids=["plain", "TLS"])
async def test_a_full_node_still_answers_health_checks(
    tmp_path: Path, authority: trustme.CA | None
) -> None:
    """More clients connect than the node accepts, and all of them stay silent."""
    http = replace(HTTP, connections=2)
    async with (
        server(tmp_path, http=http, authority=authority) as running,
        AsyncExitStack() as crowd,
    ):
        for _ in range(2 + 2 * EXTRA_CONNECTIONS):
            await crowd.enter_async_context(raw.connection(running))
        async with client(running) as caller:
            for path in ("/livez", "/readyz", "/metrics"):
                assert (await caller.get(path)).status == 200
            assert (await caller.get("/v1/themes")).problem == (503, "too_many_connections")
        assert running.connections == 2


async def test_a_connection_without_a_handshake_counts_and_is_closed_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listening, "HANDSHAKE_S", 1.0)
    http = replace(HTTP, connections=2)
    async with server(tmp_path, http=http, authority=trustme.CA()) as running:
        async with raw.connection(running) as (first, _), raw.connection(running) as (second, _):
            await until(lambda: running.connections == 2)
            for reader in (first, second):
                with contextlib.suppress(ConnectionResetError):
                    assert await raw.is_closed(reader)
        await until(lambda: running.connections == 0)
        async with client(running) as caller:
            assert (await caller.get("/livez")).status == 200
            assert running.connections == 1


# A cluster that cannot answer


async def test_a_message_to_a_cluster_that_has_not_begun_can_be_retried(tmp_path: Path) -> None:
    """Until the cluster begins, the node does not know whether all members support messages."""
    begun = Server(three_nodes(tmp_path)[0])
    await begun.start()
    alone = Running(begun, asyncio.ensure_future(begun.run()), "http", None)
    async with client(alone) as caller:
        hurried = {"Ritornello-Timeout": "0.1"}
        answer = await caller.post("/v1/themes/ship/keys/a/send?name=paid", headers=hurried)
        assert answer.json["retryable"], answer.json
    await alone.leave()


async def test_without_a_majority_requests_wait_no_longer_than_an_election(
    nodes: list[Running],
) -> None:
    await asyncio.gather(*(one.leave() for one in nodes[1:]))
    alone = nodes[0]
    await until(lambda: alone.front.gateway.leader is None)
    async with client(alone) as caller:
        assert (await caller.get("/readyz")).status == 200, "not ready during an election"
        hurried = await caller.get("/v1/themes", headers={"Ritornello-Timeout": "0.1"})
        assert hurried.problem == (504, "timed_out")
        assert (await caller.get("/v1/themes")).problem == (503, "no_leader")
        operations = [{"op": "new", "hold": True, "theme": 7}]
        for answer in (
            await caller.post("/v1/themes/7/sessions?hold=true"),
            await caller.get("/v1/sessions/1"),
            await caller.post("/v1/sessions/1/acquire"),
            await caller.post("/v1/acquire?themes=7"),
            await caller.post("/v1/txn", json={"operations": operations}),
        ):
            assert answer.problem == (503, "no_leader")
            assert (answer.json["outcome"], answer.json["retryable"]) == ("not_applied", True)
        # A long poll does not fail, because there may be a leader before the poll ends.
        assert (await caller.post("/v1/acquire?themes=7&wait=0.2")).status == 204
        assert (await caller.get("/v1/themes?consistency=stale")).status == 200
        assert (await caller.get("/v1/sessions/1?consistency=stale")).status == 404
        assert (await caller.get("/livez")).status == 200
        ready = await caller.get("/readyz")
        assert (ready.status, ready.json["status"]) == (503, "failing")
        assert "leader" in ready.json["checks"]


async def test_a_draining_node_hands_out_no_sessions(running: Running, caller: Client) -> None:
    session_id = await caller.stored()
    running.front.health.is_draining = True
    for path in ("/v1/acquire?themes=7&wait=9", f"/v1/sessions/{session_id}/acquire"):
        answer = await caller.post(path)
        assert answer.problem == (503, "draining")
        assert answer.headers["Connection"] == "close"
    assert "draining" in (await caller.get("/readyz")).json["checks"]
    assert (await caller.post(f"/v1/sessions/{session_id}/append", b"x")).status == 200


async def test_a_server_with_tls_does_not_answer_plain_requests(
    tmp_path: Path,
) -> None:
    async with (
        server(tmp_path, authority=trustme.CA()) as running,
        raw.connection(running) as (reader, writer),
    ):
        writer.write(b"GET /livez HTTP/1.1\r\n" + HOST + b"\r\n")
        with contextlib.suppress(ConnectionResetError):
            assert await raw.is_closed(reader)
