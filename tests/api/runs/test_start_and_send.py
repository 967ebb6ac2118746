"""Start runs over HTTP, send them messages, and read them."""

import asyncio
from codecs import BOM_UTF8
from typing import Any

import pytest

import ritornello
from ritornello.errors import InvalidMessage
from ritornello.testing import LocalServer
from tests.api.http.client import Client

pytestmark = pytest.mark.live


START = "/v1/functions/ship/runs"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}  # the default of curl


async def chunks_of(http: Client, run_id: str) -> list[bytes]:
    found = await http.get(f"/v1/sessions/{run_id}", headers={"Accept": "application/msgpack"})
    return found.msgpack["chunks"]


async def test_a_start_writes_what_python_writes_and_a_worker_finishes_it(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def ship(address: str, *, cents: int) -> Any:
        return [address, cents, await app.receive("paid")]

    body = '{"key": "a/b ü", "args": [ "1 Main" ],\n "kwargs": {"cents": 123456789012345678901234}}'
    started = await http.post(START, body.encode(), headers=FORM)
    assert (started.status, started.json["phase"], started.json["created"]) == (201, "ready", True)
    assert started.headers["Location"] == "/v1/runs/1"
    async with ritornello_server.run(app) as running:
        other = await ship.start("1 Main", cents=123456789012345678901234)
        assert (await chunks_of(http, "1"))[0] == (await chunks_of(http, other.id))[0]
        await running.advance(0)
        run = "/v1/functions/ship/keys/a%2Fb%20%C3%BC"
        found = (await http.get(f"{run}?wait=0.01")).json
        assert (found["summary"], "result" in found) == ("it waits for the message paid", False)
        waiting = asyncio.ensure_future(http.get(f"{run}?wait=60"))
        assert (await http.post(f"{run}/messages/paid", b"card")).json == {"id": "1", "number": 0}
        await running.advance(0)
        found = (await waiting).json
        assert found["phase"] == "returned"
        assert found["result"] == ["1 Main", 123456789012345678901234, "card"]
    repeat = {"key": "a/b ü", "args": ["other"]}
    assert (await http.post(START, json=repeat)).problem == (409, "key_conflict")
    again = await http.post(START, json=repeat | {"on_conflict": "return_existing"})
    assert (again.status, again.json["created"], again.json["id"]) == (200, False, "1")
    assert (await http.post(f"{run}/messages/paid")).problem == (409, "run_ended")


async def test_a_start_can_wait_for_a_result_of_null(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def ship() -> None:
        pass

    async with ritornello_server.run(app):
        found = (await http.post(START, json={"wait": "1m"})).json
    assert (found["phase"], found["result"]) == ("returned", None)


BAD_STARTS = {
    b'{"kwarg": {}}': "unknown field `kwarg`",
    b'{"parent": "1"}': "unknown field `parent`",
    b'{"args": [1], "\\u0061rgs": [2]}': "'args' twice",
    b'{"kwargs": {"a": 1, "a": 2}}': "'a' twice",
    b'{"args": "ritornello:large:sha256:00"}': "Expected `array`",
    b'{"args": ["\xff"]}': "UTF-8",
    b'{"args": ["\\ud800 alone"]}': "malformed",
    b'{"args": [NaN]}': "malformed",
    b'{"args": ' + b"[" * 501 + b"]" * 501 + b"}": "500 levels",
    b'{"priority": 99999999999999999999999}': "priority",
    b'{"wait": "soon"}': "not a time",
    b'{"key": ""}': "key",
    b"[1]": "Expected `object`",
    b'{"kwargs": 1, "kwargs": null}': "'kwargs' twice",
    b'{"kwarg": null}': "unknown field `kwarg`",
    b"args=%5B1%5D&key=a": "is a form",
    b'--x\r\nContent-Disposition: form-data; name="args"\r\n\r\n1\r\n--x--\r\n': "is a form",
    b'{"after": "20270101"}': "has no time zone",
    b'{"wait": "20270101"}': "has no time zone",
}


async def test_an_invalid_start_starts_nothing(http: Client) -> None:
    for body, text in BAD_STARTS.items():
        answer = await http.post(START, body, headers=FORM)
        assert (answer.status, text in answer.json["detail"]) == (400, True), answer.body
    for path in (f"{START}?key=a", "/v1/functions/7/runs", "/v1/functions/steps.ship/runs"):
        assert (await http.post(path)).status == 400
    # Clients take `not_found` for a server that lacks the route.
    assert (await http.post("/v1/functions/my%20ship/runs")).problem == (400, "bad_request")
    assert (await http.get("/v1/sessions")).json["sessions"] == []


async def test_a_byte_order_mark_and_null_change_nothing(http: Client) -> None:
    nulls = dict.fromkeys(("args", "kwargs", "key", "priority", "after", "wait", "check"))
    plain = (await http.post(START)).json
    for answer in (await http.post(START, json=nulls), await http.post(START, BOM_UTF8 + b"{}")):
        assert (answer.status, answer.json["phase"]) == (201, "ready")
        assert await chunks_of(http, answer.json["id"]) == await chunks_of(http, plain["id"])
    kept = await http.post(START, BOM_UTF8 + b'{"args": [null], "kwargs": {"key": null}}')
    assert b'"args":[null],"kwargs":{"key":null}' in (await chunks_of(http, kept.json["id"]))[0]
    assert (await http.post("/v1/runs/1/cancel", BOM_UTF8 + b'{"force": true}')).status == 200
    json = {"Content-Type": "application/json"}
    made = await http.post(
        "/v1/themes/a/sessions", BOM_UTF8 + b'{"text": "a", "hold": true}', headers=json
    )
    data = await http.post("/v1/themes/a/sessions?hold=true", BOM_UTF8 + b"a")
    assert await chunks_of(http, made.json["id"]) == [b"a"]
    assert await chunks_of(http, data.json["id"]) == [BOM_UTF8 + b"a"]


REFUSED = object()
MESSAGES = [
    ("application/json", b'{"cents":900,}', REFUSED),
    ("application/json; charset=utf-8", b"card", REFUSED),
    ("application/cloudevents+json", b'"\xff"', REFUSED),
    ("application/json", b"1e999", REFUSED),
    ("application/json", BOM_UTF8 + b'{"cents":900}', {"cents": 900}),
    ("application/json", b"", True),
    ("text/plain", b"12e3", "12e3"),
    ("text/plain; charset=utf-8", BOM_UTF8 + b"true\n", "true\n"),
    ("text/plain", b"{card", "{card"),
    ("text/plain;charset=UTF-8", b'{"cents":900}', {"cents": 900}),  # the default of `fetch`
    (FORM["Content-Type"], b"900", 900),
    (FORM["Content-Type"], b"a=1", "a=1"),
]


async def test_a_message_is_what_its_content_type_says(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    expected = [value for *_, value in MESSAGES if value is not REFUSED]

    @app.function
    async def ship() -> Any:
        return [await app.receive("m") for _ in expected]

    await http.post(START)
    for media, data, value in MESSAGES:
        answer = await http.post("/v1/runs/1/messages/m", data, headers={"Content-Type": media})
        assert answer.status == (400 if value is REFUSED else 200), (media, data)
    async with ritornello_server.run(app) as running:
        await running.advance(0)
    assert (await http.get("/v1/runs/1")).json["result"] == expected


async def test_a_bare_word_gets_the_type_that_the_function_asks_for(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    cases = [
        (b"false", bool, False),
        (b"900\n", int, 900),
        (b"null", int | None, None),
        (b"123456", str, "123456"),
        (b"123456", Any, "123456"),
        (b"900", bool, "invalid"),
        (b'"900"', int, "invalid"),
        (b"false", str, "false"),
        *((word, Any, "invalid") for word in (b"false", b"null", b"0", b"False", b"None")),
        (b"", bool, "invalid"),
    ]

    @app.function
    async def ship() -> Any:
        found = []
        for number, (_, kind, _) in enumerate(cases):
            try:
                found.append(await app.receive(f"m{number}", type=kind))
            except InvalidMessage:
                found.append("invalid")
        return found

    await http.post(START)
    for number, (data, *_) in enumerate(cases):
        path = f"/v1/runs/1/messages/m{number}"
        await http.post(path, data, headers={"Content-Type": "text/plain"})
    async with ritornello_server.run(app) as running:
        await running.advance(0)
    run = (await http.get("/v1/runs/1")).json
    assert run["result"] == [value for *_, value in cases]
    assert (await http.get("/v1/runs/1/steps")).json["steps"][0]["value"] == "false"


async def test_repeated_requests_are_done_once_even_after_the_run_has_gone(http: Client) -> None:
    async def twice(path: str, body: Any) -> Any:
        headers = {"Idempotency-Key": path}
        first, second = await asyncio.gather(
            *(http.post(path, json=body, headers=headers) for _ in range(2))
        )
        assert first.status == second.status < 300, (first.body, second.body)
        return second.json

    assert (await twice(START, {"key": "k"}))["id"] == "1"
    assert (await twice("/v1/runs/1/messages/paid", 1))["number"] == 0
    await twice("/v1/runs/1/rewind", {"to": 0})
    await twice("/v1/runs/1/forget", {"message": 0})
    assert (await chunks_of(http, "1"))[1:] == [b'{"rewind":0}', b'{"forget":0}']
    await twice("/v1/functions/ship/keys/k/cancel", {"force": True})
    assert (await http.post(START, json={"key": "k"})).json["id"] == "2"
    assert not (await twice("/v1/functions/ship/keys/k/cancel", {"force": True}))["undoes"]
    assert (await twice(START, {"key": "k"}))["id"] == "1"
    assert (await twice("/v1/runs/1/messages/paid", 1))["number"] == 0
    assert (await http.get("/v1/runs/2")).json["phase"] == "ready"
    other = await http.post(START, json={"key": "l"}, headers={"Idempotency-Key": START})
    assert other.problem == (422, "idempotency_mismatch")


async def test_an_idempotency_key_is_for_one_request(http: Client) -> None:
    async def post(key: str, path: str, **body: Any) -> int:
        return (await http.post(path, json=body, headers={"Idempotency-Key": key})).status

    for key in "ab":
        assert await post(key, START, after="1h") == 201
    assert await post("c", "/v1/runs/1/unpark") == 409  # a failure does not use up the key
    assert await post("c", "/v1/runs/1/rewind", to=0) == 200
    assert await post("d", "/v1/runs/1/cancel", force=True) == 200
    for key in "acd":
        assert await post(key, "/v1/runs/2/cancel", force=True) == 422
        assert await post(key, "/v1/runs/2/bring_forward") == 422
        assert await post(key, START) == 422
    assert (await http.get("/v1/runs/2")).json["phase"] == "planned"


async def test_a_message_cannot_cancel_answer_or_reach_a_plain_session(http: Client) -> None:
    await http.post(START)
    for name in ("ritornello.cancel", "ritornello%2Eanswer.0", "ritornello.question", ""):
        assert (await http.post(f"/v1/runs/1/messages/{name}")).status == 400
    assert (await http.post("/v1/runs/1/messages/paid", b"[" * 501)).status == 400
    plain = (await http.post("/v1/themes/ship/sessions?key=k&repeat_after=0", b"text")).json["id"]
    for answer in (
        await http.post(f"/v1/runs/{plain}/messages/paid"),
        await http.post(f"/v1/runs/{plain}/cancel", json={"force": True}),
        await http.get(f"/v1/runs/{plain}"),
        await http.post("/v1/runs/ff/messages/paid"),
    ):
        assert answer.problem == (404, "run_not_found")
    assert (await http.post(START, json={"key": "k"})).problem == (409, "key_conflict")


@pytest.mark.parametrize(
    ("data", "shown"),
    [(b"1.10e30", b'"value":1.10e30'), (b"\xff", b'"value_base64":"/w=="'), (b"", b'"value":true')],
)
async def test_a_message_is_shown_as_it_was_sent(http: Client, data: bytes, shown: bytes) -> None:
    await http.post(START)
    await http.post("/v1/runs/1/messages/a%2Fb", data)
    assert shown in (await http.get("/v1/runs/1")).body


async def test_steps_come_in_pages_with_children_and_questions(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def pack() -> None:
        await app.sleep("1d")

    @app.function
    async def ship() -> None:
        await pack.start_many([(), ()])
        await app.ask("Ship?", ["yes"])

    async with ritornello_server.run(app) as running:
        await http.post(START)
        await running.advance(0)
    first = (await http.get("/v1/runs/1/steps?limit=1")).json
    assert (first["count"], first["cursor"], first["steps"][0]["children"]) == (3, "1", ["2", "3"])
    rest = (await http.get("/v1/runs/1/steps?cursor=1")).json
    assert ([one["question"]["id"] for one in rest["steps"]], rest["cursor"]) == (["1.0"] * 2, None)


async def test_a_duration_that_may_mean_months_is_refused(http: Client) -> None:
    for answer in (
        await http.post("/v1/functions/remind/runs", json={"after": "6M"}),
        await http.post("/v1/themes/7/sessions", json={"repeat_after": "6M"}),
        await http.get("/v1/themes/7/sessions?older_than=6M"),
        await http.get("/v1/runs?older_than=6M"),
        await http.get("/v1/runs?since=6M"),
        await http.get("/v1/runs", headers={"Ritornello-Timeout": "6M"}),
    ):
        assert answer.problem == (400, "bad_request")
        assert "write minutes as 6m, and months in days, as 180d" in answer.json["detail"]
    assert (await http.get("/v1/runs")).json["runs"] == []


async def test_a_repeated_start_with_other_arguments_is_refused(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def ship(order: dict[str, int], *, express: bool = False) -> int:
        await app.receive("paid")
        return order["cents"] + express

    async def check() -> None:
        same = {"key": "k", "args": [{"cents": 100, "lamps": 2}]}
        assert (await http.post(START, json=same)).status == 200
        other = same | {"kwargs": {"express": True}}
        refused = await http.post(START, json=other)
        assert refused.problem == (409, "key_conflict")
        assert "set on_conflict to return_existing" in refused.json["detail"]
        assert (
            await http.post(START, json=other | {"on_conflict": "return_existing"})
        ).status == 200

    async with ritornello_server.run(app):
        run = await ship.start({"cents": 100, "lamps": 2}, key="k")
        await check()
        await run.send("paid")
        await run.result()
        await check()
