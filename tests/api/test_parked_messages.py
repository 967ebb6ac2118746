"""People can see, resend and delete the parked messages of their themes, and no others."""

import asyncio
import logging
from base64 import b64decode, b64encode
from contextlib import asynccontextmanager

import pytest

from ritornello_api.telemetry import parked_messages
from ritornello_state.parked_messages import UNRECEIVED, UNRECEIVED_NAME
from tests.api.http.client import client, token_holders
from tests.api.in_memory import in_memory
from tests.api.parked import PARKED, park, parked, parked_data
from tests.api.runs.calls import act, declaration, declare
from tests.api.websocket.clients import connect
from tests.support.markers import files_in, marker, places_in
from tests.support.waiting import until

pytestmark = pytest.mark.live

ANN = "/v1/themes/chat/keys/ann"
DAY_MS = 86_400_000


async def paths(http):
    return [f"{PARKED}/{message['id']}" for message in await parked(http)]


async def test_lists_have_pages_and_filters(http):
    session = await park(http, b"a", b"b", b"c")
    await park(http, b"d", query="key=bob")
    await park(http, b"e", theme="7")
    assert await parked_data(http) == [b"a", b"b", b"c", b"d", b"e"]
    assert await parked_data(http, "theme=chat") == [b"a", b"b", b"c", b"d"]
    assert await parked_data(http, "key=ann") == [b"a", b"b", b"c", b"e"]
    assert await parked_data(http, "theme=7&key=bob") == []

    first = (await parked(http))[0]
    expected = {"session": session, "theme_name": "chat", "key": "ann", "name": "said"}
    assert first.items() >= expected.items()
    assert first["expires_ms"] - first["parked_ms"] == 30 * DAY_MS


async def test_a_message_of_a_parked_session_is_set_aside(http):
    epoch = (await http.post("/v1/themes/chat/sessions?key=ann&hold=true")).json["epoch"]
    for text in (b"bad", b"good"):
        await http.post(f"{ANN}/send?name=said", text)
    assert (await http.post(f"{ANN}/park_message?number=0")).status == 409
    await http.post(f"{ANN}/park", epoch=epoch)

    assert (await http.post(f"{ANN}/park_message")).status == 400
    assert (await http.post(f"{ANN}/park_message?number=2")).problem == (404, "message_not_found")
    assert (await http.post(f"{ANN}-2/park_message?number=0")).status == 404
    assert (await http.get(ANN)).json["phase"] == "parked"

    assert (await http.post(f"{ANN}/park_message?number=0")).status == 200
    session = (await http.get(ANN)).json
    assert (session["phase"], [one["number"] for one in session["messages"]]) == ("ready", [1])
    assert await parked_data(http) == [b"bad"]


async def test_a_refused_resend_loses_nothing(http):
    await park(http, b"paid")
    (path,) = await paths(http)
    assert (await http.post(f"{path}/resend")).problem == (409, "no_recipient")

    epoch = (await http.post("/v1/themes/chat/sessions?key=ann&hold=true")).json["epoch"]
    await http.post(f"{ANN}/finish?keep=1h", epoch=epoch)
    assert (await http.post(f"{path}/resend")).problem == (409, "no_recipient")
    for fields in ({"key": "bob"}, {"id": "1", "start": ""}, {"to": "bob"}):
        assert (await http.post(f"{path}/resend", json=fields)).status == 400
    assert await parked_data(http) == [b"paid"]


async def test_a_message_goes_to_its_key_or_to_another_session(http):
    await park(http, b"own", b"by key", b"by id")
    own, by_key, by_id = await paths(http)
    assert (await http.post(f"{own}/resend", json={"start": "W10="})).json["created"]
    other = {"theme": "mail", "key": "bob", "start": ""}
    bob = (await http.post(f"{by_key}/resend", json=other)).json["id"]
    assert (await http.post(f"{by_id}/resend", json={"id": bob})).json["number"] == 1

    ann = (await http.get(ANN)).json
    assert (ann["chunks"], b64decode(ann["messages"][0]["data"])) == (["W10="], b"own")
    messages = (await http.get("/v1/themes/mail/keys/bob")).json["messages"]
    assert [b64decode(message["data"]) for message in messages] == [b"by key", b"by id"]
    assert await parked(http) == []


async def test_each_message_keeps_its_start(http):
    await http.post("/v1/themes/chat/sessions?key=ann&hold=true", b'{"function":"chat"}')
    for _ in range(2):
        await http.post(f"{ANN}/send?name=said&start=W10=")
    await http.delete(ANN, epoch=1)
    _, path = await paths(http)
    assert (await http.get(path)).json["start"] == "W10="
    await http.post(f"{path}/resend")
    assert (await http.get(ANN)).json["chunks"] == ["W10="]


async def test_a_function_gets_no_start_that_is_not_its_call(http):
    await declare(http, "w", declaration())
    await park(http, b"own", theme="ship")
    await park(http, b"other")
    own, other = await paths(http)
    for path, recipient in ((own, {}), (other, {"theme": "ship", "key": "ann"})):
        for start in (b"", b"[]", b'{"function":"mail"}'):
            fields = {**recipient, "start": b64encode(start).decode()}
            refused = await http.post(f"{path}/resend", json=fields)
            assert "not a call" in refused.json["detail"]
    assert await parked_data(http) == [b"own", b"other"]
    assert (await http.get("/v1/themes/ship/keys/ann")).status == 404

    start = b64encode(b'{"function":"ship"}').decode()
    assert (await http.post(f"{own}/resend", json={"start": start})).json["created"]


async def test_a_message_without_a_key_needs_a_recipient(http):
    await park(http, b"paid", query="")
    (path,) = await paths(http)
    assert "had no key" in (await http.post(f"{path}/resend")).json["detail"]


async def test_concurrent_resends_send_once(http):
    await park(http, b"paid")
    (path,) = await paths(http)
    resends = [http.post(f"{path}/resend", json={"start": ""}) for _ in range(4)]
    codes = sorted(answer.json.get("code", "") for answer in await asyncio.gather(*resends))
    assert codes == ["", *["message_not_found"] * 3]
    assert len((await http.get(ANN)).json["messages"]) == 1


async def test_delete_takes_only_parked_messages_and_is_audited(http, caplog):
    caplog.set_level(logging.INFO, "ritornello_api.audit")
    await park(http, b"first", b"second")
    first, _ = await paths(http)
    session = await http.stored()
    assert (await http.delete(first)).status == 200
    for path in (first, f"{PARKED}/{session}", f"{PARKED}/no-id"):
        assert (await http.delete(path)).problem == (404, "message_not_found")
    assert await parked_data(http) == [b"second"]
    assert caplog.messages.count("messages_delete") == 1


async def test_a_token_has_only_the_messages_of_its_themes(tmp_path):
    rights = {
        "admin": "admin",
        "chat": 'operate ["chat"]',
        "reader": 'read ["chat"]',
        "other": f'admin ["mail", "{UNRECEIVED_NAME}"]',
    }
    async with token_holders(tmp_path, **rights) as (_, admin, chat, reader, other):
        origin = await park(admin, b"secret")
        (message,) = await parked(admin)
        id = message["id"]
        path = f"{PARKED}/{id}"
        assert await parked_data(reader) == [b"secret"]
        assert (await reader.delete(path)).status == 403
        assert (await reader.post(f"{path}/resend")).status == 403
        to_mail = {"theme": "mail", "key": "bob", "start": ""}
        assert (await chat.post(f"{path}/resend", json=to_mail)).status == 403

        assert await parked(other) == []
        refused = [
            await other.get(path),
            await other.delete(path),
            await other.post(f"{path}/resend", json=to_mail),
            await other.get(f"{PARKED}?theme=chat"),
            await other.get(f"/v1/sessions/{id}"),
            await other.delete(f"/v1/sessions/{id}"),
            await other.get(f"/v1/runs/{id}"),
            await other.post(f"/v1/runs/{id}/erase"),
            await other.post(f"/v1/runs/{origin}/erase"),
        ]
        assert {answer.status for answer in refused} == {403, 404}
        assert (await act(other, "key=ann", "erase"))["count"] == 0

        await admin.get_until("/v1/cluster", lambda answer: b"messages_parked" in answer.body)
        assert b"messages_parked" not in (await other.get("/v1/cluster")).body
        assert (await chat.delete(path)).status == 200


@asynccontextmanager
async def http_and_websocket(node, token):
    async with client(node, token=token) as http, connect(node, token=token) as ws:
        yield http, ws


async def test_the_id_of_a_message_gives_no_token_more_rights(tmp_path):
    rights = {
        "admin": "admin",
        "reader": "read",
        "caller": "call",
        "other": f'admin ["mail", "{UNRECEIVED_NAME}"]',
    }
    async with token_holders(tmp_path, http_and_websocket, **rights) as (_, (admin, _), *others):
        other, other_ws = others[-1]
        await park(admin, b"secret")
        id = (await parked(admin))[0]["id"]
        own = (await other.post("/v1/themes/mail/sessions?hold=true")).json
        changes = [
            {"op": "remove", "id": id},
            {"op": "replace", "id": id, "text": ""},
            {"op": "take", "id": id},
            {"op": "link", "id": own["id"], "to": [id]},
        ]

        for http, ws in others:
            answers = [
                await http.delete(f"/v1/sessions/{id}"),
                await http.post(f"/v1/sessions/{id}/acquire"),
                await http.post(f"/v1/sessions/{own['id']}/link?to={id}"),
                await http.delete(f"/v1/runs/{id}"),
                await http.post(f"/v1/runs/{id}/cancel"),
                await http.post(f"/v1/runs/{id}/erase"),
                *[await http.post("/v1/txn", json={"operations": [one]}) for one in changes],
            ]
            assert {answer.status for answer in answers} <= {403, 404, 405}
            for change in changes:
                assert (await ws.error(**change))["code"] == "forbidden", change
                assert (await ws.error("txn", operations=[change]))["code"] == "forbidden"

        for path in ("", "/values", "/output", "?wait=1", "?consistency=stale"):
            assert (await other.get(f"/v1/sessions/{id}{path}")).status == 403
        for op in ("get", "follow"):
            assert (await other_ws.error(op, id=id))["code"] == "forbidden"
        assert await parked_data(admin) == [b"secret"]


async def test_the_reserved_theme_is_hidden_and_closed(caller, ws):
    await park(caller, b"secret")
    for path in ("sessions", "sessions?sort=newest", "themes", "runs", "runs?ended=true"):
        assert b"unreceived" not in (await caller.get(f"/v1/{path}")).body
    metrics = (await caller.get("/metrics")).body
    assert b"unreceived" not in metrics
    assert b'ritornello_sessions{phase="done"} 0' in metrics

    for theme in (UNRECEIVED_NAME, UNRECEIVED):
        path = f"/v1/themes/{theme}"
        erase = {"action": "erase", "dry_run": True}
        refused = [
            (await caller.get(path)).json,
            (await caller.get(f"{path}/sessions")).json,
            (await caller.get(f"/v1/events?theme={theme}")).json,
            (await caller.post(f"{path}/sessions")).json,
            (await caller.post(f"{path}/keys/a/send?name=said&start=")).json,
            await ws.error("new", theme=theme),
            await ws.error("txn", operations=[{"op": "new", "theme": theme}]),
            await ws.error("send", theme=theme, key="a", name="said", start=b""),
        ]
        assert all("is reserved" in problem["detail"] for problem in refused), refused
        actions = await caller.post(f"/v1/run_actions?function={theme}", json=erase)
        assert actions.status == 403
    assert await parked_data(caller) == [b"secret"]


async def erased_count(http, query, **fields):
    page = {"id": (await act(http, query, "erase", dry_run=True))["id"], "cursor": ""}
    count = 0
    while page["cursor"] is not None:
        cursor = page["cursor"] and f"&cursor={page['cursor']}"
        page = await act(http, f"{query}&limit=1{cursor}", "erase", id=page["id"], **fields)
        count += page["count"]
    return count


@pytest.mark.parametrize("has_history", [True, False])
@pytest.mark.parametrize(
    ("query", "count"),
    [("id={}", 1), ("key=ann", 1), ("group=anns", 1), ("function=ship", 2), ("key=eve", 0)],
)
async def test_an_erasure_takes_the_messages_of_its_runs(http, query, count, has_history):
    await declare(http, "w", declaration())
    ids = []
    for key in ("ann", "bob"):
        call = b'{"function":"ship"}'
        new = (
            await http.post(f"/v1/themes/ship/sessions?key={key}&group={key}s&hold=true", call)
        ).json
        ids.append(new["id"])
        for _ in range(2):
            await http.post(f"/v1/sessions/{new['id']}/send?name=paid", key.encode())
        await http.post(f"/v1/sessions/{new['id']}/finish?received=", epoch=new["epoch"])
        if not has_history:
            assert (await http.delete(f"/v1/runs/{new['id']}/history")).status == 200
    await park(http, b"no run", query="key=cy")

    assert await erased_count(http, query.format(ids[0]), dry_run=True) == count
    assert await erased_count(http, query.format(ids[0])) == count
    assert await parked_data(http) == [b"ann", b"ann", b"bob", b"bob", b"no run"][2 * count :]


async def test_an_erasure_finds_the_key_that_a_result_has_lost(http):
    parent = await http.stored()
    new = (
        await http.post("/v1/themes/ship/sessions?key=ann&hold=true", b'{"function":"ship"}')
    ).json
    path = f"/v1/sessions/{new['id']}"
    await http.post(f"/v1/sessions/{parent}/link?to={new['id']}")
    await http.post(f"{path}/send?name=paid")
    await http.post(f"{path}/finish?keep=0&received=", epoch=new["epoch"])
    await http.delete(f"/v1/runs/{new['id']}/history")
    assert (await http.get(path)).json["phase"] == "done"  # the parent needs it

    assert await erased_count(http, "function=ship&key=ann") == 1
    assert await parked(http) == []


async def test_no_file_has_an_erased_message(caller, tmp_path):
    secret, other = marker(), marker()
    await park(caller, secret.encode(), query=f"key={secret}")
    await park(caller, other.encode())
    await until(lambda: places_in(files_in(tmp_path), secret))

    assert await erased_count(caller, f"function=chat&key={secret}") == 1
    await until(lambda: not places_in(files_in(tmp_path), secret))
    assert places_in(files_in(tmp_path), other)


async def test_the_warning_and_the_gauge_last_while_messages_are_parked(caller):
    await park(caller, b"first", b"second")
    await caller.get_until("/v1/cluster", lambda answer: b"2 messages to chat" in answer.body)
    metrics = (await caller.get("/metrics")).body
    assert b'ritornello_theme_parked_messages{theme="chat"} 2' in metrics

    for path in await paths(caller):
        await caller.delete(path)
    await caller.get_until("/v1/cluster", lambda answer: b"messages_parked" not in answer.body)
    assert b"ritornello_messages_parked_total 2" in (await caller.get("/metrics")).body


async def test_only_the_marks_of_celery_are_not_counted(caller):
    await caller.post("/v1/themes/shop._bindings/sessions?repeat_after=1h")
    task = (await caller.post("/v1/themes/shop.celery/sessions?hold=true")).json
    await caller.post(f"/v1/sessions/{task['id']}/send?name=revoked")
    await caller.delete(f"/v1/sessions/{task['id']}", epoch=task["epoch"])
    await park(caller, b"lamp", theme="shop.cart")  # a handler's theme, with Celery's prefix

    status = await caller.get_until("/v1/cluster", lambda answer: b"to shop.cart" in answer.body)
    assert b"to shop.celery" not in status.body
    assert b"ritornello_messages_parked_total 1" in (await caller.get("/metrics")).body


def logged_count(caplog, words):
    return sum(record.args[1] for record in caplog.records if words in record.getMessage())


async def test_the_log_is_bounded_but_counts_each_message(http, caplog, monkeypatch):
    for theme, period_s in (("chat", 3600), ("mail", 0.2)):
        monkeypatch.setattr(parked_messages, "LOG_PERIOD_S", period_s)
        for _ in range(3):
            await park(http, b"secret", theme=theme, query="key=secret")
    await until(lambda: logged_count(caplog, "mail has parked") == 3)
    assert caplog.text.count("chat has parked") == 1
    assert "secret" not in caplog.text


async def test_expired_messages_are_logged_and_counted(caplog):
    async with in_memory() as node, client(node) as http:
        await park(http, b"first", b"second")
        await node.advance(31 * DAY_MS / 1000)
        await until(lambda: logged_count(caplog, "have expired") == 2)
        assert await parked(http) == []
        metrics = (await http.get("/metrics")).body
        assert b'ritornello_parked_messages_lost_total{cause="expired"} 2' in metrics


async def test_evicted_messages_do_not_count_as_results(caller, caplog):
    await caller.patch("/v1/cluster/limits", json={"state_bytes": 2**20})
    for _ in range(4):
        await park(caller, bytes(400_000))
    assert len(await parked(caller)) == 2
    metrics = (await caller.get("/metrics")).body
    assert b'ritornello_parked_messages_lost_total{cause="evicted"} 2' in metrics
    assert b"ritornello_results_evicted_total 0" in metrics
    assert "theme chat has lost 1 parked message" in caplog.text
    assert "result(s)" not in caplog.text
