"""Every request and push, over a real connection to a single node."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args
from unittest.mock import ANY

import pytest
from aiohttp import ClientSession

from ritornello_api.schemas import requests as ask
from ritornello_api.security.tokens import new_token
from ritornello_api.websocket.frames import FRAME_REQUESTS_MAX, JSON
from ritornello_cluster.failures import TimedOut
from ritornello_state import Phase
from ritornello_state.levels import LEVEL
from ritornello_state.operations import SetLimits, SetPolicy, Touch
from tests.api.held_back import HeldBack
from tests.api.http.client import token_holders
from tests.api.security.files import entry
from tests.api.servers import HTTP, Running, server, with_tokens
from tests.api.websocket.clients import PROTOCOLS, Client, connect, do
from tests.support.waiting import until

pytestmark = pytest.mark.live


THEME, OTHER = 7, 8


def phase(node: Running, session_id: str) -> Phase | None:
    session = node.front.gateway.state.session(int(session_id, 16))
    return None if session is None else session.phase


# Beginning


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_hello_names_the_node_and_its_limits(node: Running, protocol: str) -> None:
    async with connect(node, protocol) as ws:
        assert ws.socket.protocol == protocol
        settings = node.front.settings
        assert ws.hello == {
            "push": "hello",
            "node": "node-1",
            "consumer": ws.hello["consumer"],
            "frame_bytes": settings.websocket_frame_bytes,
            "frame_requests": FRAME_REQUESTS_MAX,
            "requests_in_flight": settings.websocket_requests_in_flight,
            "unread_bytes": settings.websocket_send_buffer_bytes,
            "level": LEVEL,
        }


# Requests


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_the_whole_life_of_a_session(node: Running, protocol: str) -> None:
    data: Any = "c2hpcCBpdA==" if protocol == JSON else b"ship it"
    async with connect(node, protocol) as ws:
        created = await ws.ask("new", theme=THEME, key="order-1", data=data)
        session_id = created["id"]
        assert created == {
            "seq": 1,
            "id": session_id,
            "epoch": 1,
            "revision": 1,
            "created": True,
            "lease_ms": 30_000,
        }
        held = {"id": session_id, "epoch": 1}
        assert await ws.ask("append", **held, text="; packed") == {"seq": 2, "revision": 2}
        assert await ws.ask("replace", **held, text="shipped") == {"seq": 3, "revision": 3}
        assert await ws.ask("touch", **held) == {"seq": 4, "revision": 3}
        heartbeat = await ws.ask("heartbeat")
        assert (heartbeat["held"], abs(heartbeat["now_ms"] / 1000 - time.time()) < 60) == (1, True)
        stored = await ws.ask("store", **held, repeat_after=60, cause="failed", reason="shut")
        assert (stored["revision"], stored["parked"]) == (4, False)
        answer = await ws.ask("take", theme=THEME, key="order-1")
        session = answer["session"]
        assert (session["epoch"], session["attempts"], session["phase"]) == (2, 2, "active")
        assert session["history"][0]["cause"] == "failed"
        assert session["chunks"] == (["c2hpcHBlZA=="] if protocol == JSON else [b"shipped"])
        held["epoch"] = 2
        assert await ws.ask("park", **held, reason="why") == {"seq": 8, "revision": 6}
        unparked = await ws.ask("unpark", id=session_id)
        assert unparked["revision"] == 7
        (again,) = (await ws.ask("acquire", themes=[THEME]))["sessions"]
        assert (again["id"], again["epoch"], again["attempts"]) == (session_id, 3, 1)
        assert await ws.ask("remove", id=session_id, epoch=3) == {"seq": 11, "revision": 8}
        assert (await ws.error("get", id=session_id))["code"] == "session_not_found"
    assert not node.front.consumers.holders


@pytest.mark.parametrize("op", ["store", "park"])
async def test_credentials_in_reasons_are_masked(ws: Client, op: str) -> None:
    end = {"theme": THEME, "epoch": 1, "reason": "postgresql://app:hunter2@db/shop"}
    for key in ("alone", "in-txn"):
        await ws.ask("new", theme=THEME, key=key)
    await ws.ask(op, key="alone", **end)
    await ws.ask("txn", operations=[{"op": op, "key": "in-txn", **end}])
    for key in ("alone", "in-txn"):
        session = (await ws.ask("get", theme=THEME, key=key))["session"]
        assert session["history"][0]["reason"] == "postgresql://app:***@db/shop"


async def test_errors_explain_what_happened(ws: Client) -> None:
    created = await ws.ask("new", theme=THEME, key="k")
    error = await ws.error("new", theme=THEME, key="k")
    assert error == {
        "code": "key_conflict",
        "outcome": "not_applied",
        "retryable": False,
        "detail": ANY,
        "holder": created["id"],
        "phase": "active",
    }
    error = await ws.error("append", id=created["id"], epoch=7, text="x")
    assert (error["code"], error["current_epoch"]) == ("lease_lost", 1)
    error = await ws.error("append", id=created["id"], epoch=1, text="x", if_revision=9)
    assert (error["code"], error["current"]) == ("revision_mismatch", 1)
    error = await ws.error("txn", operations=[{"op": "remove", "id": created["id"], "epoch": 9}])
    assert (error["code"], error["position"]) == ("txn_aborted", 0)
    assert error["cause"]["code"] == "lease_lost"
    for op in ("remove", "touch"):
        assert "send the `epoch`" in (await ws.error(op, id=created["id"]))["detail"]
    assert "send text as `text`" in (await ws.error("new", theme=THEME, data="a b"))["detail"]


NONSENSE: list[tuple[str, dict[str, Any]]] = [
    ("fly", {}),
    ("new", {}),
    ("new", {"theme": 1, "colour": "red"}),
    ("new", {"theme": 1, "text": "a", "data": "YQ=="}),
    ("append", {"text": "x"}),
    ("append", {"id": "1", "theme": 1, "key": "k"}),
    ("append", {"id": "0x"}),
    ("store", {"id": "1", "repeat_after": -1}),
    ("touch", {"id": "1"}),
    ("acquire", {"themes": []}),
    ("acquire", {"themes": [1], "idempotency_key": "k"}),
    ("get", {"id": "1", "consistency": "maybe"}),
    ("get", {"id": "1", "idempotency_key": "k"}),
    ("heartbeat", {"idempotency_key": "k"}),
    ("credit", {"themes": [1], "idempotency_key": "k"}),
    ("resume", {"sessions": [{"id": "1", "epoch": 1}], "idempotency_key": "k"}),
    ("resume", {"sessions": [{"id": "1"}]}),
    ("txn", {"operations": [{"op": "get", "id": "1"}]}),
    ("txn", {"operations": [{"op": "new", "theme": 1, "seq": 1}]}),
]


async def test_an_invalid_request_is_refused_and_the_connection_stays_open(ws: Client) -> None:
    for op, fields in NONSENSE:
        error = await ws.error(op, **fields)
        assert error.pop("detail")
        assert error == {"code": "bad_request", "outcome": "not_applied", "retryable": False}, op
        assert (await ws.ask("heartbeat"))["held"] == 0


async def test_requests_of_one_session_keep_their_order_and_stop_at_a_failure(ws: Client) -> None:
    created = await ws.ask("new", theme=THEME, key="k")
    held = {"id": created["id"], "epoch": 1}
    by_key = {"theme": THEME, "key": "k", "epoch": 1}
    answers = await ws.ask_all(
        ws.request("append", **held, text="1"),
        ws.request("append", **by_key, text="2"),
        ws.request("txn", operations=[{"op": "append", **held, "text": "3"}]),
        ws.request("append", **held, text="4"),
        ws.request("append", **held, text="5", if_revision=1),
        ws.request("remove", **held),
    )
    assert [one.get("revision") for one in answers] == [2, 3, None, 5, None, None]
    assert answers[4]["error"]["code"] == "revision_mismatch"
    assert answers[5]["error"]["code"] == "skipped"
    session = (await ws.ask("get", id=created["id"]))["session"]
    assert session["chunks"] == ["MQ==", "Mg==", "Mw==", "NA=="]


@pytest.mark.parametrize("in_txn", [False, True])
@pytest.mark.parametrize("invalid", [{"text": 5}, {"txet": "a"}, {"text": "a", "data": "MQ=="}])
async def test_a_verdict_with_heard_is_skipped_after_an_invalid_request(ws, invalid, in_txn):
    held = {"id": (await ws.ask("new", theme=THEME))["id"], "epoch": 1}
    append = {"op": "append", **held, **invalid}
    responses = await ws.ask_all(
        ws.request("txn", operations=[append]) if in_txn else ws.request(**append),
        ws.request("remove", **held, heard=0),
    )
    assert [one["error"]["code"] for one in responses] == ["bad_request", "skipped"]
    assert "error" not in await ws.ask("remove", **held, heard=2)


async def test_many_requests_in_one_frame_are_all_answered(node: Running, ws: Client) -> None:
    count = FRAME_REQUESTS_MAX
    requests = [ws.request("new", theme=THEME, repeat_after=0) for _ in range(count)]
    answers = await ws.ask_all(*requests)
    assert len({one["id"] for one in answers}) == count
    assert node.front.websockets.requests[ask.New] == count


async def test_invalid_requests_among_valid_ones_are_answered_one_by_one(ws: Client) -> None:
    requests = [ws.request("fly" if n % 2 else "heartbeat") for n in range(FRAME_REQUESTS_MAX)]
    answers = await ws.ask_all(*requests)
    assert ["error" in one for one in answers] == [False, True] * (FRAME_REQUESTS_MAX // 2)


async def test_a_consumers_own_verdicts_are_not_reported_as_losses(ws: Client) -> None:
    ids = [(await ws.ask("new", theme=THEME, key=f"k{n}"))["id"] for n in range(4)]
    await ws.ask("remove", id=ids[0], epoch=1)
    await ws.ask("remove", theme=THEME, key="k1", epoch=1)
    await ws.ask(
        "txn",
        operations=[
            {"op": "remove", "id": ids[2], "epoch": 1},
            {"op": "store", "theme": THEME, "key": "k3", "epoch": 1},
        ],
    )
    assert (await ws.ask("heartbeat"))["held"] == 0
    await ws.idle()
    assert ws.pushes == []


async def test_a_consumer_holds_the_sessions_of_its_transaction(node: Running, ws: Client) -> None:
    stored = await ws.ask("new", theme=THEME, repeat_after=60)
    done = await ws.ask(
        "txn", operations=[{"op": "new", "theme": OTHER}, {"op": "take", "id": stored["id"]}]
    )
    created, taken = done["results"]
    assert (created["epoch"], taken["epoch"]) == (1, 1)
    assert node.front.consumers.holders.keys() == {int(created["id"], 16), int(taken["id"], 16)}
    assert (await ws.ask("heartbeat"))["held"] == 2


# Touching


async def new_over_http(node: Running, key: str) -> dict[str, Any]:
    """Create a session over HTTP. Its worker sends nothing after that."""
    async with (
        ClientSession(node.url) as client,
        client.post(f"/v1/themes/{THEME}/sessions?key={key}&hold=true", data=b"x") as response,
    ):
        created: dict[str, Any] = await response.json()
    assert created["epoch"] == 1
    return created


@pytest.fixture
async def short_leases(node: Running) -> None:
    await do(node, SetPolicy(THEME, (("lease_ms", 500),)))


@pytest.fixture
async def worker(node: Running, short_leases: None) -> dict[str, Any]:  # noqa: ARG001
    """A session that another worker holds, with a short lease."""
    return await new_over_http(node, "work")


NEXT = {"op": "new", "theme": OTHER}
WAYS_TO_TOUCH = list(
    itertools.product(
        (None, [], [NEXT], [{"op": "append", "text": "y"}]),  # alone, or in a transaction
        ("id", "key"),
        (False, True),  # with an idempotency key
    )
)


async def test_a_consumer_holds_the_session_that_it_touches(
    node: Running,
    short_leases: None,  # noqa: ARG001
) -> None:
    """Each way to touch has its own session and connection, and all run concurrently."""

    async def touched(
        ws: Client,
        worker: dict[str, Any],
        others: list[dict[str, Any]] | None,
        named: str,
        idempotency: dict[str, str],
    ) -> None:
        names = {"id": worker["id"]} if named == "id" else {"theme": THEME, "key": worker["key"]}
        touch = {"op": "touch", "epoch": 1, **names}
        if others is None:
            answer = await ws.ask(**touch, **idempotency)
        else:
            more = [one if one["op"] == "new" else {**touch, **one} for one in others]
            answer = await ws.ask("txn", operations=[touch, *more], **idempotency)
        assert "error" not in answer

    async def stays(
        ws: Client, worker: dict[str, Any], others: list[dict[str, Any]] | None
    ) -> None:
        await ws.idle(2)  # several lease durations, with a heartbeat in each
        assert phase(node, worker["id"]) is Phase.ACTIVE
        assert (await ws.ask("heartbeat"))["held"] == 1 + (others == [NEXT])
        appended = await ws.ask("append", id=worker["id"], epoch=1, text="z")
        assert "error" not in appended
        assert ws.pushes == []

    async def noted(way: object, done: Awaitable[None]) -> None:
        try:
            await done
        except BaseException as error:
            error.add_note(f"way to touch: {way}")
            raise

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        for number, (others, named, is_idempotent) in enumerate(WAYS_TO_TOUCH):
            way = (others, named, is_idempotent)
            ws = await stack.enter_async_context(connect(node))
            worker = await new_over_http(node, f"work-{number}")
            worker["key"] = f"work-{number}"
            idempotency = {"idempotency_key": f"a-{number}"} if is_idempotent else {}
            await noted(way, touched(ws, worker, others, named, idempotency))
            group.create_task(noted(way, stays(ws, worker, others)))


async def test_a_session_that_is_touched_while_the_node_drains_stays_with_its_holder(
    node: Running, ws: Client, worker: dict[str, Any]
) -> None:
    own = await ws.ask("new", theme=OTHER)
    for one in node.front.connections:
        one.drain(1000)
    touches = [{"op": "touch", "id": one["id"], "epoch": 1} for one in (own, worker)]
    await ws.ask("txn", operations=touches)
    await ws.ask("txn", operations=touches, idempotency_key="a")
    for touch in touches:
        assert "error" not in await ws.ask(**touch)
    assert (await ws.ask("heartbeat"))["held"] == 1


async def test_a_failed_touch_gives_no_session(ws: Client, worker: dict[str, Any]) -> None:
    error = await ws.error("touch", id=worker["id"], epoch=9)
    assert error["code"] == "lease_lost"
    gone = {"op": "remove", "id": "999", "epoch": 1}
    touch = {"op": "touch", "id": worker["id"], "epoch": 1}
    error = await ws.error("txn", operations=[touch, gone])
    assert error["code"] == "txn_aborted"
    assert (await ws.ask("heartbeat"))["held"] == 0


async def test_reading(ws: Client) -> None:
    created = await ws.ask("new", theme=THEME, key="k", text="x")
    by_key = await ws.ask("get", theme=THEME, key="k")
    stale = await ws.ask("get", id=created["id"], consistency="stale")
    assert by_key["session"] == stale["session"]
    assert by_key["session"]["chunks"] == ["eA=="]


# Idempotency keys


async def test_an_idempotency_key_works_over_another_connection(node: Running) -> None:
    async with connect(node) as first, connect(node) as second:
        request = {"theme": THEME, "text": "x", "idempotency_key": "a"}
        created = await first.ask("new", **request)
        again = await second.ask("new", **request)
        assert {**again, "seq": 0} == {**created, "seq": 0}
        # The second connection now holds the session, and the first connection is notified.
        lost = await first.push("lease_lost")
        assert lost == {"push": "lease_lost", "id": created["id"], "epoch": 1, "cause": "resumed"}
        assert (await first.ask("heartbeat"))["held"] == 0
        assert (await second.ask("heartbeat"))["held"] == 1
        verdict = {"id": created["id"], "epoch": 1, "idempotency_key": "b"}
        removed = await second.ask("remove", **verdict)
        assert (await first.ask("remove", **verdict))["revision"] == removed["revision"]
        assert (await first.ask("new", **request))["id"] == created["id"]
        error = await first.error("new", theme=OTHER, text="x", idempotency_key="a")
        assert error["code"] == "idempotency_mismatch"


async def test_a_new_session_with_an_idempotency_key_is_held_at_once(
    node: Running, ws: Client
) -> None:
    submitted = count_of(node)
    created = await ws.ask("new", theme=THEME, idempotency_key="a")
    assert submitted() == 1
    assert list(node.front.consumers.holders) == [int(created["id"], 16)]
    again = await ws.ask("new", theme=THEME, idempotency_key="a")
    assert again["id"] == created["id"]
    assert (submitted(), ws.pushes) == (2, [])


def count_of(node: Running) -> Callable[[], int]:
    """Count operations from now on."""
    gateway, count = node.front.gateway, 0
    submit = gateway.submit

    def counted(*arguments: Any, **named: Any) -> None:
        nonlocal count
        count += 1
        submit(*arguments, **named)

    gateway.submit = counted
    return lambda: count


@pytest.mark.parametrize("is_same", [False, True])
async def test_a_repeated_removal_does_not_affect_the_next_session_of_the_key(
    node: Running, ws: Client, *, is_same: bool
) -> None:
    """The recorded answer belongs to the earlier session, which had the same key and epoch."""
    keyed = {"theme": THEME, "key": "k"}
    async with connect(node) as other:
        await ws.ask("new", **keyed)
        remove = {**keyed, "epoch": 1, "idempotency_key": "once"}
        removed = await ws.ask("remove", **remove)
        holder = ws if is_same else other
        created = await holder.ask("new", **keyed)
        assert await ws.ask("remove", **remove) == {**removed, "seq": ANY}
        assert (await holder.ask("heartbeat"))["held"] == 1
        assert list(node.front.consumers.holders) == [int(created["id"], 16)]
        assert holder.pushes == []


@pytest.fixture
async def limited(tmp_path: Path) -> AsyncIterator[tuple[Running, str]]:
    """A node, and a token for one theme.

    To check the token, the node must first find out the themes of unknown sessions.
    """
    text = new_token()
    tokens = entry(text, "worker", '["operate"]', f"themes = [{THEME}]")
    async with server(tmp_path, tokens=tokens) as node:
        yield node, text


async def test_a_session_lost_while_it_is_resumed_is_reported_in_the_answer(
    limited: tuple[Running, str],
) -> None:
    node, text = limited
    async with (
        connect(node, token=text) as before,
        connect(node, token=text) as first,
        connect(node, token=text) as second,
    ):
        created = await before.ask("new", theme=THEME)
        gone = await before.ask("new", theme=THEME)
        await before.ask("remove", id=gone["id"], epoch=1)
        reading = HeldBack(node.front.gateway, "read")
        held, unknown = ({"id": one["id"], "epoch": 1} for one in (created, gone))
        asked = first.request("resume", sessions=[held, unknown])
        await first.send(asked)
        await reading.caught()
        await before.push("lease_lost")
        (resumed,) = (await second.ask("resume", sessions=[held]))["sessions"]
        assert "error" not in resumed
        reading.release()
        answer = await first.answer(asked["seq"])
        codes = [one["error"]["code"] for one in answer["sessions"]]
        assert codes == ["lease_lost", "session_not_found"]
        assert (await second.ask("heartbeat"))["held"] == 1
        assert (first.pushes, second.pushes) == ([], [])


async def test_a_held_session_lost_while_its_resume_fails_is_reported_as_lost(
    limited: tuple[Running, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    node, text = limited
    async with (
        connect(node, token=text) as first,
        connect(node, token=text) as second,
    ):
        created = await first.ask("new", theme=THEME)
        gateway = node.front.gateway
        submit = gateway.submit

        def unreliable(encoded: bytes, callback: Callable[[Any], object], **given: Any) -> None:
            if encoded[1] == Touch.code:
                callback(TimedOut(was_sent=False, waited_ms=1))
            else:
                submit(encoded, callback, **given)

        reading = HeldBack(node.front.gateway, "read")
        monkeypatch.setattr(gateway, "submit", unreliable)
        held, unknown = ({"id": one, "epoch": 1} for one in (created["id"], "ff"))
        asked = first.request("resume", sessions=[held, unknown])
        await first.send(asked)
        await reading.caught()
        monkeypatch.setattr(gateway, "submit", submit)
        await second.ask("remove", **held)
        reading.release()
        answer = await first.answer(asked["seq"])
        assert answer["sessions"][0]["error"]["code"] == "timed_out"
        assert (await first.push("lease_lost"))["id"] == created["id"]


async def test_a_touch_of_a_session_that_ends_in_the_same_batch_reports_the_loss(
    node: Running,
) -> None:
    async with connect(node) as first, connect(node) as second, connect(node) as third:
        created = await first.ask("new", theme=THEME, repeat_after=100)
        connections: Any = node.front.connections
        services = {one.name: one._service for one in connections}  # noqa: SLF001
        one, two, three = (services[ws.hello["consumer"]] for ws in (first, second, third))
        # The requests arrive in one turn of the loop, before the node knows the new epoch.
        # So the node does not put them in order, and they are committed in one batch.
        one.handle(ask.Take(seq=91, id=created["id"]))
        two.handle(ask.Touch(seq=92, id=created["id"], epoch=1))
        three.handle(ask.Remove(seq=93, id=created["id"], epoch=1))
        assert "error" not in await second.answer(92)
        assert "error" not in await third.answer(93)
        assert (await second.push("lease_lost"))["cause"] == "removed"


async def test_a_late_first_request_does_not_take_the_session_back(node: Running) -> None:
    async with connect(node) as first, connect(node) as second:
        request = {"theme": THEME, "idempotency_key": "a"}
        created = await second.ask("new", **request)
        late = await first.ask("new", **request, until_used=True)
        assert (late["id"], late["lease_ms"]) == (created["id"], 0)
        assert (await second.ask("heartbeat"))["held"] == 1
        assert (await first.ask("heartbeat"))["held"] == 0
        assert second.pushes == []


async def test_a_key_may_be_forgotten_when_the_session_is_used(node: Running) -> None:
    async with connect(node) as first, connect(node) as second:
        request = {"theme": THEME, "idempotency_key": "a"}
        created = await first.ask("new", **request, until_used=True)
        again = await second.ask("new", **request)
        assert again["id"] == created["id"]
        await second.ask("append", id=created["id"], epoch=1, text="x")
        assert (await first.ask("new", **request))["id"] == created["id"]
        request["idempotency_key"] = "b"
        created = await first.ask("new", **request, until_used=True)
        await first.ask("append", id=created["id"], epoch=1, text="x")
        assert (await first.ask("new", **request))["id"] != created["id"]
        error = await first.error("new", theme=THEME, until_used=True)
        assert error["code"] == "bad_request"
        new = {"op": "new", "theme": THEME, "until_used": True}
        error = await first.error("txn", operations=[new], idempotency_key="c")
        assert error["code"] == "bad_request"


async def test_a_repeated_take_with_a_key_takes_once(node: Running) -> None:
    async with connect(node) as first, connect(node) as second:
        stored = await first.ask("new", theme=THEME, repeat_after=60)
        request = {"id": stored["id"], "idempotency_key": "a"}
        taken = await first.ask("take", **request)
        again = await second.ask("take", **request)
        assert again["session"]["epoch"] == taken["session"]["epoch"] == 1
        assert (await second.ask("heartbeat"))["held"] == 1
        await second.ask("store", id=stored["id"], epoch=1, repeat_after=0)
        await second.ask("acquire", themes=[THEME])
        error = await first.error("take", **request)
        assert (error["code"], error["epoch"], error["current_epoch"]) == ("lease_lost", 1, 2)


# Waiting, pushing


async def test_acquire_waits_and_may_return_no_sessions(ws: Client) -> None:
    assert (await ws.ask("acquire", themes=[THEME]))["sessions"] == []
    assert (await ws.ask("acquire", themes=[THEME], wait=0.05))["sessions"] == []
    waiting = ws.request("acquire", themes=[THEME, OTHER], count=2, wait=10)
    await ws.send(waiting)
    stored = await ws.ask("new", theme=OTHER, repeat_after=0)
    (session,) = (await ws.answer(waiting["seq"]))["sessions"]
    assert (session["id"], session["epoch"]) == (stored["id"], 1)


async def test_credit_limits_the_number_of_pushed_sessions(ws: Client) -> None:
    for _ in range(5):
        await ws.ask("new", theme=THEME, repeat_after=0)
    await ws.ask("credit", themes=[THEME], count=2)
    first = [await ws.push("session") for _ in range(2)]
    await ws.idle()
    assert ws.pushes == []
    await ws.ask("credit", themes=[THEME], count=1)
    await ws.push("session")
    await ws.ask("credit", themes=[THEME], count=10)
    for _ in range(2):
        await ws.push("session")
    stored = await ws.ask("new", theme=THEME, repeat_after=0)
    assert (await ws.push("session"))["session"]["id"] == stored["id"]
    assert (await ws.ask("heartbeat"))["held"] == 6
    assert first[0]["session"]["epoch"] == 1


async def test_credit_for_many_themes_and_sessions_is_served_in_parts(
    node: Running, ws: Client
) -> None:
    await do(node, SetLimits((("acquire_count", 2),)))
    await ws.ask("credit", themes=[*range(1000, 5095), THEME], count=5)
    for _ in range(5):
        await ws.ask("new", theme=THEME, repeat_after=0)
    for _ in range(5):
        await ws.push("session")


async def test_new_credit_replaces_the_old_credit(ws: Client) -> None:
    await ws.ask("credit", themes=[THEME], count=5)
    await ws.ask("credit", themes=[OTHER], count=1)
    await ws.ask("new", theme=THEME, repeat_after=0)
    other = await ws.ask("new", theme=OTHER, repeat_after=0)
    assert (await ws.push("session"))["session"]["id"] == other["id"]
    await ws.ask("credit", themes=[OTHER], count=5)
    await ws.ask("credit", themes=[], count=5)
    await ws.ask("new", theme=OTHER, repeat_after=0)
    await ws.idle()
    assert ws.pushes == []


# Lost sessions


async def test_a_session_that_another_client_resumes_is_reported_at_once(node: Running) -> None:
    async with connect(node) as ws, connect(node) as other:
        created = await ws.ask("new", theme=THEME)
        await other.ask("resume", sessions=[{"id": created["id"], "epoch": 1}])
        lost = await ws.push("lease_lost")
        assert (lost["id"], lost["cause"]) == (created["id"], "resumed")


async def test_a_session_without_progress_is_lost_in_spite_of_heartbeats(
    node: Running, ws: Client
) -> None:
    await do(node, SetPolicy(THEME, (("lease_ms", 400), ("progress_ms", 500))))
    created = await ws.ask("new", theme=THEME)
    lost = await ws.push("lease_lost")
    assert (lost["id"], lost["epoch"], lost["cause"]) == (created["id"], 1, "stale")
    error = await ws.error("append", id=created["id"], epoch=1, text="late")
    assert error["code"] == "lease_lost"


async def test_heartbeats_keep_a_session_for_many_leases(node: Running, ws: Client) -> None:
    await do(node, SetPolicy(THEME, (("lease_ms", 400),)))
    created = await ws.ask("new", theme=THEME)
    await ws.idle(2)  # the client only answers pings
    assert (await ws.ask("append", id=created["id"], epoch=1, text="x"))["revision"] == 2
    assert ws.pushes == []


# Permissions


async def test_scopes_and_themes_are_checked_for_every_request(tmp_path: Path) -> None:
    rights = {"reader": "read", "worker": f"operate [{THEME}]", "all": "operate"}
    async with token_holders(tmp_path, connect, **rights) as (_, reading, working, anything):
        own = await working.ask("new", theme=THEME)
        foreign = await anything.ask("new", theme=OTHER)
        assert (await reading.ask("get", id=own["id"]))["session"]["id"] == own["id"]
        for op, fields in (
            ("new", {"theme": THEME}),
            ("append", {"id": own["id"], "epoch": 1, "text": "x"}),
            ("acquire", {"themes": [THEME]}),
            ("take", {"id": own["id"]}),
            ("credit", {"themes": [THEME]}),
            ("touch", {"id": own["id"], "epoch": 1}),
            ("resume", {"sessions": [{"id": own["id"], "epoch": 1}]}),
            ("txn", {"operations": [{"op": "new", "theme": THEME}]}),
            ("heartbeat", {}),
        ):
            assert (await reading.error(op, **fields))["code"] == "forbidden", op
        target = {"id": foreign["id"], "epoch": 1}
        for op, fields in (
            ("new", {"theme": OTHER}),
            ("append", {**target, "text": "x"}),
            ("remove", target),
            ("touch", target),
            ("get", {"id": foreign["id"]}),
            ("acquire", {"themes": [THEME, OTHER]}),
            ("credit", {"themes": [OTHER]}),
            ("take", {"theme": OTHER, "key": "k"}),
            ("txn", {"operations": [{"op": "new", "theme": THEME}, {"op": "remove", **target}]}),
        ):
            assert (await working.error(op, **fields))["code"] == "forbidden", op
        (resumed,) = (await working.ask("resume", sessions=[target]))["sessions"]
        assert resumed["error"]["code"] == "session_not_found"
        assert (await working.ask("append", id=own["id"], epoch=1, text="x"))["revision"] == 2
        assert (await working.error("append", id="999", epoch=1))["code"] == "session_not_found"


async def test_a_request_with_an_epoch_does_not_affect_the_next_session_of_the_key(
    ws: Client,
) -> None:
    first = await ws.ask("new", theme=THEME, key="k")
    held = {"theme": THEME, "key": "k"}
    await ws.ask("remove", **held, epoch=first["epoch"])
    second = await ws.ask("new", theme=THEME, key="k")
    late = await ws.ask("remove", **held, epoch=first["epoch"])
    assert late["error"]["code"] == "lease_lost"
    assert (await ws.ask("append", **held, epoch=second["epoch"], text="a"))["revision"] == 2


def losses(ws: Client) -> list[dict[str, Any]]:
    return [one for one in ws.pushes if one["push"] == "lease_lost"]


NAMINGS = ["id", "key", "id, key", "key, id"]


@pytest.mark.parametrize("naming", NAMINGS)
@pytest.mark.parametrize("how", ["take", "touch"])
async def test_a_session_that_a_transaction_takes_and_ends_is_not_reported_as_lost(
    node: Running, ws: Client, how: str, naming: str
) -> None:
    is_held = how == "touch"
    created = await ws.ask("new", theme=THEME, key="k", **({} if is_held else {"repeat_after": 0}))
    names = {"id": {"id": created["id"]}, "key": {"theme": THEME, "key": "k"}}
    first, *_, last = (names[one] for one in naming.split(", ") * 2)
    shown = {"epoch": 1} if is_held else {}
    operations = [{"op": how, **first, **shown}, {"op": "remove", **last, "epoch": 1}]
    done = await ws.ask("txn", operations=operations)
    assert "error" not in done
    assert (await ws.ask("heartbeat"))["held"] == 0
    assert not losses(ws)
    assert node.front.consumers.lost == 0


async def test_a_session_that_a_transaction_begins_and_ends_is_not_reported_as_lost(
    ws: Client,
) -> None:
    name = {"theme": THEME, "key": "k"}
    operations = [{"op": "new", **name}, {"op": "remove", **name, "epoch": 1}]
    assert "error" not in await ws.ask("txn", operations=operations)
    assert (await ws.ask("heartbeat"))["held"] == 0
    assert not losses(ws)


@pytest.mark.parametrize("naming", NAMINGS)
async def test_a_transaction_may_end_a_session_and_begin_the_next_of_its_key(
    node: Running, ws: Client, naming: str
) -> None:
    created = await ws.ask("new", theme=THEME, key="k")
    name = {"theme": THEME, "key": "k"}
    names = {"id": {"id": created["id"]}, "key": name}
    first, *_, last = (names[one] for one in naming.split(", ") * 2)
    operations = [
        {"op": "touch", **first, "epoch": 1},
        {"op": "remove", **last, "epoch": 1},
        {"op": "new", **name},
    ]
    done = await ws.ask("txn", operations=operations)
    begun = done["results"][-1]
    assert not losses(ws)
    # This connection holds the session, so it is notified of the loss.
    headers = {"Ritornello-Epoch": str(begun["epoch"]), "Ritornello-Consumer": "somebody"}
    url = f"{node.url}/v1/sessions/{begun['id']}/touch"
    async with ClientSession() as http, http.post(url, headers=headers) as answer:
        assert answer.status == 200
    async with asyncio.timeout(20):  # the lease expires after 30 s
        assert (await ws.push("lease_lost"))["id"] == begun["id"]


async def test_a_transaction_may_continue_with_the_session_that_it_begins(
    node: Running, ws: Client
) -> None:
    created = await ws.ask("new", theme=THEME, key="k")
    name = {"theme": THEME, "key": "k"}
    operations = [
        {"op": "touch", **name, "epoch": 1},
        {"op": "remove", "id": created["id"], "epoch": 1},
        {"op": "new", **name},
        {"op": "append", **name, "epoch": 2, "text": "x"},
    ]
    assert "error" not in await ws.ask("txn", operations=operations)
    assert (await ws.ask("heartbeat"))["held"] == 1
    assert not losses(ws)
    assert node.front.consumers.lost == 0


async def test_a_loss_is_only_reported_with_an_epoch_that_the_session_had(ws: Client) -> None:
    """The last two requests arrive before the server knows that their key names a new session."""
    created = await ws.ask("new", theme=THEME, key="k")
    name = {"theme": THEME, "key": "k"}
    operations = [{"op": "remove", "id": created["id"], "epoch": 1}, {"op": "new", **name}]
    asked = (
        ws.request("txn", operations=operations),
        ws.request("touch", **name, epoch=2),
        ws.request("remove", **name, epoch=2),
    )
    answers = await ws.ask_all(*asked)
    assert not [one for one in answers if "error" in one]
    begun = answers[0]["results"][1]
    await ws.ask("heartbeat")
    assert {(one["id"], one["epoch"]) for one in losses(ws)} <= {(begun["id"], 2)}


async def test_a_session_that_another_client_touches_as_it_is_taken_is_reported_once(
    node: Running, ws: Client
) -> None:
    stored = await ws.ask("new", theme=THEME, repeat_after=0)
    shown = {"id": stored["id"], "epoch": 1}
    async with connect(node) as other:
        operations = [{"op": "take", "id": stored["id"]}, {"op": "touch", **shown}]
        given, touched = await asyncio.gather(
            ws.ask("txn", operations=operations), other.ask("touch", **shown)
        )
        assert "error" not in given
        assert "error" not in touched
        await ws.ask("heartbeat")
        assert [one["id"] for one in losses(ws)] == [stored["id"]]
        assert not losses(other)
        assert node.front.consumers.lost == 1


@pytest.mark.parametrize("is_transaction", [False, True])
async def test_the_holder_is_told_at_once_if_its_session_is_touched_over_http(
    node: Running, ws: Client, *, is_transaction: bool
) -> None:
    held = await ws.ask("new", theme=THEME)
    headers = {"Ritornello-Consumer": "somebody"}
    path, body = f"sessions/{held['id']}/touch", dict[str, Any](epoch=1)
    if is_transaction:
        path, body = "txn", {"operations": [{"op": "touch", "id": held["id"], "epoch": 1}]}
    url = f"{node.url}/v1/{path}"
    async with ClientSession(headers=headers) as http, http.post(url, json=body) as answer:
        assert answer.status == 200
    async with asyncio.timeout(20):  # the lease expires after 30 s
        lost = await ws.push("lease_lost")
    assert (lost["id"], lost["cause"]) == (held["id"], "resumed")


async def test_a_resume_reports_that_the_theme_could_not_be_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = new_token()
    text = entry(token, "some", '["operate"]', f"themes = [{THEME}]")

    def late(callback: Callable[[Any], object], *, timeout_ms: int | None = None) -> None:
        callback(TimedOut(was_sent=False, waited_ms=timeout_ms or 1))

    async with server(tmp_path, tokens=text) as node, connect(node, token=token) as ws:
        created = await ws.ask("new", theme=THEME)
        monkeypatch.setattr(node.front.gateway, "theme_of", lambda _: None)  # the node lags
        monkeypatch.setattr(node.front.gateway, "read", late)
        held = {"id": created["id"], "epoch": 1}
        (resumed,) = (await ws.ask("resume", sessions=[held]))["sessions"]
        assert resumed["error"]["code"] == "timed_out"
        assert resumed["error"]["retryable"] is True


async def test_a_removed_token_ends_the_connection(tmp_path: Path) -> None:
    token, other = new_token(), new_token()
    http = replace(HTTP, ping_ms=100)
    async with server(tmp_path, http=http, tokens=entry(token)) as node:
        async with connect(node, token=token) as ws:
            created = await ws.ask("new", theme=THEME)
            with_tokens(http, tmp_path, entry(other))
            node.server.reload()
            closed = await ws.closed()
            assert (closed.code, "token" in closed.reason) == (3000, True)
        await until(lambda: not node.front.connections)
        # The client may resume its session with another token, within the lease.
        assert phase(node, created["id"]) is Phase.ACTIVE
        async with connect(node, token=other) as ws:
            held = {"id": created["id"], "epoch": 1}
            (resumed,) = (await ws.ask("resume", sessions=[held]))["sessions"]
            assert resumed == {**held, "revision": 1, "lease_ms": 30_000}


async def test_reduced_permissions_of_a_token_apply_at_once(tmp_path: Path) -> None:
    token = new_token()
    http = replace(HTTP, ping_ms=100)
    async with (
        server(tmp_path, http=http, tokens=entry(token)) as node,
        connect(node, token=token) as ws,
    ):
        await ws.ask("credit", themes=[OTHER], count=5)
        with_tokens(http, tmp_path, entry(token, "worker", '["operate"]', "themes = [7]"))
        node.server.reload()
        answer: dict[str, Any] = {}
        for _ in range(100):
            answer = await ws.ask("new", theme=OTHER, repeat_after=60)
            if "error" in answer:
                break
            await asyncio.sleep(0.02)
        assert answer["error"]["code"] == "forbidden"
        await until(lambda: len(node.front.waiters) == 0)


async def test_a_key_is_remembered_for_as_long_as_the_request_says(ws: Client) -> None:
    request = {"theme": THEME, "repeat_after": 0, "idempotency_key": "a"}
    first = await ws.ask("new", **request, remember_for=0.05)
    again = {first["id"]}
    deadline = time.monotonic() + 60
    while len(again) == 1 and time.monotonic() < deadline:
        await asyncio.sleep(0.1)
        again.add((await ws.ask("new", **request))["id"])  # a new answer is remembered for a day
    assert len(again) == 2
    assert (await ws.ask("new", **request))["id"] in again - {first["id"]}
    for nonsense in (0, -1, 7 * 86_400 + 1, "long"):
        error = await ws.error("new", **request, remember_for=nonsense)
        assert error["code"] == "bad_request"


async def test_every_request_is_answered(ws: Client) -> None:
    """This includes requests that clusters of earlier releases do not know."""
    for op in get_args(ask.WebSocketRequest):
        answer = await ws.ask(ask.op_name(op))
        assert answer["seq"]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({}, {}, None),
        ({"max_attempts": 2}, {"max_active_per_group": 1}, None),
        ({"max_active": 5}, {}, "max_active"),
        ({"progress_ms": 60_000}, {"max_active": 5}, "progress_ms"),
        ({"progress_ms": 60_000}, {"max_attempts": 1}, "max_attempts"),
    ],
)
async def test_credit_names_the_setting_that_forbids_prefetch(
    node: Running, first: dict[str, int], second: dict[str, int], expected: str | None
) -> None:
    async with connect(node) as ws:
        assert "no_prefetch" not in await ws.ask("credit", themes=[THEME, OTHER])
        await do(node, SetPolicy(THEME, tuple(first.items())))
        await do(node, SetPolicy(OTHER, tuple(second.items())))
        for themes in ([THEME, OTHER], [OTHER, THEME]):
            assert (await ws.ask("credit", themes=themes)).get("no_prefetch") == expected
        assert "no_prefetch" not in await ws.ask("credit", themes=[])
