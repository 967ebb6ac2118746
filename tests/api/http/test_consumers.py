"""Clients that choose the name of their consumer, and requests of clients that disconnect."""

import asyncio
import time
from typing import Any

import pytest

from ritornello_state import Created
from tests.api.held_back import HeldBack
from tests.api.http import raw
from tests.api.http.client import Client
from tests.api.servers import REPLICA, Running
from tests.support.waiting import until

pytestmark = pytest.mark.live


NEW = "/v1/themes/7/sessions?hold=true"
MINE = {"Ritornello-Consumer": "worker-1"}
HEARTBEAT = "/v1/consumers/worker-1/heartbeat"


async def test_a_heartbeat_counts_all_sessions_of_a_consumer(caller: Client) -> None:
    found = (await caller.post(HEARTBEAT)).json
    assert found["held"] == 0
    assert abs(found["now_ms"] / 1000 - time.time()) < 60
    begun = await caller.post(NEW, b"a", headers=MINE)
    await caller.stored()
    assert (await caller.post("/v1/acquire?themes=7&wait=5", headers=MINE)).status == 200
    taken = await caller.stored()
    assert (await caller.post(f"/v1/sessions/{taken}/acquire", headers=MINE)).status == 200
    operations = [{"op": "new", "hold": True, "theme": 7}]
    assert (await caller.post("/v1/txn", json={"operations": operations}, headers=MINE)).json
    await caller.new()  # without the name of a consumer
    assert (await caller.post(HEARTBEAT)).json["held"] == 4
    await caller.delete(begun.headers["Location"], epoch=1)
    assert (await caller.post(HEARTBEAT)).json["held"] == 3


async def test_a_heartbeat_renews_sessions_at_any_node(callers: list[Client]) -> None:
    first, second, _ = callers
    mine = (await first.post(NEW, b"", headers=MINE)).headers["Location"]
    other = (await first.post(NEW, b"")).headers["Location"]
    before = {one: (await first.get(one)).json["deadline_ms"] for one in (mine, other)}
    await asyncio.sleep(2 * REPLICA.pulse_ms / 1000)  # the cluster's time advances only in ticks
    assert (await second.post(HEARTBEAT)).json["held"] == 1
    assert (await first.get(mine)).json["deadline_ms"] > before[mine]
    assert (await first.get(other)).json["deadline_ms"] == before[other]


async def test_a_consumer_holds_the_session_that_it_touches(caller: Client) -> None:
    session = (await caller.post(NEW, b"a")).headers["Location"]
    assert (await caller.post(HEARTBEAT)).json["held"] == 0
    assert (await caller.post(f"{session}/touch", headers=MINE, epoch=1)).status == 200
    assert (await caller.post(HEARTBEAT)).json["held"] == 1


async def test_names_of_connections_and_invalid_names_are_refused(
    running: Running, caller: Client
) -> None:
    theirs = running.front.gateway.consumer(b"1").decode()
    for name in (theirs, "~/worker-1", "", "a b", "ü", "x" * 65, "a%0a"):
        answer = await caller.post(NEW, b"a", headers={"Ritornello-Consumer": name})
        assert answer.problem == (400, "bad_request"), name
    for name in ("a%2Fb", "%20", "x" * 65, "~"):
        answer = await caller.post(f"/v1/consumers/{name}/heartbeat")
        assert answer.problem == (400, "bad_request"), name


# Clients that disconnect


async def _leave_while_waiting(running: Running, request: bytes) -> None:
    """Send a request, and disconnect as soon as the request waits."""
    async with raw.connection(running) as (_, writer):
        writer.write(request)
        await until(lambda: len(running.front.waiters) == 1)
    await until(lambda: len(running.front.waiters) == 0)


async def test_a_request_stops_waiting_when_its_client_disconnects(
    running: Running, caller: Client
) -> None:
    request = b"POST /v1/acquire?themes=7&wait=50 HTTP/1.1\r\nHost: localhost\r\n\r\n"
    await _leave_while_waiting(running, request)
    session_id = await caller.stored()
    answer = await caller.post("/v1/acquire?themes=7&wait=5")
    (found,) = answer.json["sessions"]
    assert (found["id"], found["epoch"], found["attempts"]) == (session_id, 1, 1)


REQUESTS = {
    "acquire": "POST /v1/acquire?themes=7 HTTP/1.1",
    "wait": "POST /v1/acquire?themes=7&wait=50 HTTP/1.1",
    "take": "POST /v1/sessions/1/acquire HTTP/1.1",
    "new": "POST /v1/themes/7/sessions?hold=true HTTP/1.1",
    "txn": "POST /v1/txn HTTP/1.1",
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_a_session_for_a_disconnected_client_is_returned(
    running: Running, caller: Client, name: str
) -> None:
    if name in {"acquire", "take", "wait"}:
        await caller.stored()
    held = HeldBack(running.front.gateway, "submit")  # until the client has disconnected
    body = b'{"operations":[{"op":"new","theme":7,"hold":true}]}' if name == "txn" else b""
    head = f"{REQUESTS[name]}\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    async with raw.connection(running) as (_, writer):
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        await held.caught()
        # The result may arrive before or after the disconnection is noticed. Both must work.
    await asyncio.sleep(0.05)
    held.release()
    found = (
        await caller.get_until("/v1/sessions/1", lambda one: one.json.get("phase") == "ready")
    ).json
    assert (found["epoch"], found["attempts"]) == (1, 0)  # this does not count as an attempt
    assert found["history"][0]["cause"] == "shutdown"
    assert found["history"][0]["reason"].startswith("handed back unstarted")


@pytest.mark.parametrize("name", ["acquire", "take", "new", "txn"])
async def test_a_session_that_is_given_after_the_timeout_is_returned(
    running: Running, caller: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client does not know that it holds the session, but its heartbeats renew the lease."""
    if name in {"acquire", "take"}:
        await caller.stored()
    replica = running.front.gateway._node.replica  # noqa: SLF001 - like a slow disk
    path = REQUESTS[name].split()[1]
    given: Any = (
        {"json": {"operations": [{"op": "new", "hold": True, "theme": 7}]}} if name == "txn" else {}
    )
    with monkeypatch.context() as patch:
        patch.setattr(replica, "_is_installing", True)  # it applies nothing
        headers = {**MINE, "Ritornello-Timeout": "0.2"}
        answer = await caller.post(path, headers=headers, **given)
        assert (answer.problem[0], answer.json["outcome"]) == (504, "unknown")
    await caller.get_until("/v1/sessions/1", lambda one: one.json.get("phase") == "ready")
    assert (await caller.post(HEARTBEAT)).json["held"] == 0


async def test_a_session_that_is_given_late_stays_with_a_consumer_that_touched_it(
    running: Running, caller: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = running.front.gateway
    submit = gateway.submit
    late: list[Any] = []

    def slow(encoded: bytes, callback: Any, **given: Any) -> None:
        submit(encoded, callback, **{**given, "late": None})
        late.append(given["late"])

    replica = gateway._node.replica  # noqa: SLF001 - like a slow disk
    with monkeypatch.context() as patch:
        patch.setattr(replica, "_is_installing", True)  # it applies nothing
        patch.setattr(gateway, "submit", slow)
        headers = {**MINE, "Ritornello-Timeout": "0.2"}
        assert (await caller.post(NEW, b"a", headers=headers)).problem[0] == 504
    other = {"Ritornello-Consumer": "worker-2"}
    assert (await caller.post("/v1/sessions/1/touch", headers=other, epoch=1)).status == 200
    late[0](Created(1, 1, 1, created=True))  # the first request gets its result now
    await asyncio.sleep(0.1)
    assert (await caller.get("/v1/sessions/1")).json["phase"] == "active"


async def test_a_session_is_returned_if_its_verdict_is_refused_after_the_timeout(
    running: Running, caller: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await caller.post(NEW, b"a", headers=MINE)
    replica = running.front.gateway._node.replica  # noqa: SLF001 - like a slow disk
    headers = {"If-Match": '"9"', "Ritornello-Timeout": "0.2"}
    with monkeypatch.context() as patch:
        patch.setattr(replica, "_is_installing", True)  # it applies nothing
        answer = await caller.delete("/v1/sessions/1", headers=headers, epoch=1)
        assert (answer.problem[0], answer.json["outcome"]) == (504, "unknown")
    async with asyncio.timeout(60):
        while (await caller.post(HEARTBEAT)).json["held"]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    found = (await caller.get("/v1/sessions/1")).json
    assert found["history"][0]["reason"] == "its verdict was refused: revision_mismatch"


async def test_a_repeated_new_says_whether_its_consumer_still_holds_the_session(
    caller: Client,
) -> None:
    keyed = {**MINE, "Idempotency-Key": "k"}
    begun = (await caller.post(NEW, b"a", headers=keyed)).json
    assert (await caller.post(NEW, b"a", headers=keyed)).json == begun
    assert begun["lease_ms"] > 0
    other = {"Ritornello-Consumer": "worker-2"}
    path = f"/v1/sessions/{begun['id']}"
    assert (await caller.post(f"{path}/touch", headers=other, epoch=1)).status == 200
    assert (await caller.post(NEW, b"a", headers=keyed)).json["lease_ms"] == 0
    assert (await caller.post(f"{path}/touch", headers=MINE, epoch=1)).status == 200
    assert (await caller.post(NEW, b"a", headers=keyed)).json["lease_ms"] > 0
    await caller.post(f"{path}/store?repeat_after=0", epoch=1)
    assert (await caller.post(f"{path}/acquire", headers=MINE)).status == 200
    assert (await caller.post(NEW, b"a", headers=keyed)).json["lease_ms"] == 0


async def test_a_client_with_an_idempotency_key_can_ask_again_for_the_answer(
    running: Running, caller: Client
) -> None:
    held = HeldBack(running.front.gateway, "submit")
    head = b"POST /v1/themes/7/sessions?hold=true HTTP/1.1\r\n"
    head += b"Host: localhost\r\nIdempotency-Key: k\r\n\r\n"
    async with raw.connection(running) as (_, writer):
        writer.write(head)
        await held.caught()
    await asyncio.sleep(0.05)
    (request,) = held.calls
    request()
    again = await caller.post(NEW, headers={"Idempotency-Key": "k"})
    assert (again.json["id"], again.json["epoch"], again.json["created"]) == ("1", 1, True)
    assert (await caller.post("/v1/sessions/1/append", b"x", epoch=1)).status == 200
