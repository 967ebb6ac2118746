"""Cancel and repair runs over HTTP."""

import asyncio
import logging

import pytest

import ritornello
from ritornello.testing import LocalServer
from ritornello_api.runs import cancelling
from ritornello_api.schemas.problems import refusal
from tests.api.http.client import Client
from tests.api.runs.calls import act

pytestmark = pytest.mark.live


START = "/v1/functions/ship/runs"


async def test_a_cancelled_run_undoes_its_steps_even_if_it_is_parked(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    done: list[str] = []

    @app.function(max_attempts=1)
    async def ship(name: str) -> None:
        try:
            await (app.step(int, "x") if name == "parked" else app.sleep("1d"))
        except ritornello.Cancelled:
            await app.step(done.append, name)
            raise

    async with ritornello_server.run(app) as running:
        for name in ("sleeping", "parked"):
            await http.post(START, json={"key": name, "args": [name]})
            await running.advance(0)
            run = f"/v1/functions/ship/keys/{name}"
            assert (await http.get(run)).json["phase"] == name
            assert (await http.post(f"{run}/cancel")).json["undoes"]
            await running.advance(0)
    assert done == ["sleeping", "parked"]


async def test_a_cancelled_run_refuses_its_key_until_it_is_forced(http: Client) -> None:
    await http.post(START, json={"key": "a"})
    await http.post("/v1/sessions/1/acquire")
    assert (await http.post("/v1/runs/1/cancel")).json == {"id": "1", "undoes": True}
    refused = await http.post(START, json={"key": "a"})
    assert (refused.problem, refused.json["phase"]) == ((409, "key_conflict"), "cancelled")

    await http.post("/v1/runs/1/messages/paid")
    answer = await http.post("/v1/runs/1/cancel", json={"force": True})
    assert answer.json == {"id": "1", "undoes": False}
    assert (await http.get("/v1/sessions")).json["sessions"] == [], "no message is parked"
    assert (await http.post(START, json={"key": "a"})).status == 201


async def test_a_run_that_has_not_begun_needs_no_worker_to_be_cancelled(http: Client) -> None:
    await http.post(START, json={"after": "7d"})
    assert (await http.post("/v1/runs/1/cancel")).json == {"id": "1", "undoes": False}
    assert (await http.get("/v1/sessions/1")).status == 404


@pytest.fixture
def shipped(app: ritornello.App) -> list[str]:
    """Defines `order`, whose child ships after an hour."""
    names: list[str] = []

    @app.function
    async def ship(name: str) -> None:
        await app.sleep("1h")
        await app.step(names.append, name)

    @app.function
    async def order(name: str) -> None:
        await (await ship.start(name)).result()

    return names


async def test_a_repeated_cancel_spares_the_children_of_a_later_run(
    ritornello_server: LocalServer, http: Client, app: ritornello.App, shipped: list[str]
) -> None:
    async with ritornello_server.run(app) as running:
        for name in ("first", "second"):
            await http.post("/v1/functions/order/runs", json={"key": "a", "args": [name]})
            await running.advance("1s")
            headers = {"Idempotency-Key": "once"}
            answer = await http.post("/v1/functions/order/keys/a/cancel", headers=headers)
            assert answer.json["undoes"]
            await running.advance("1s")
        await running.advance("2h")
    assert shipped == ["second"]


@pytest.mark.usefixtures("shipped")
@pytest.mark.parametrize("is_bulk", [False, True])
async def test_a_repeated_cancel_reaches_the_children_that_the_first_has_missed(
    ritornello_server: LocalServer,
    http: Client,
    app: ritornello.App,
    monkeypatch: pytest.MonkeyPatch,
    is_bulk: bool,
) -> None:
    async with ritornello_server.run(app) as running:
        await http.post("/v1/functions/order/runs", json={"args": ["first"]})
        await running.advance("1m")
    submit = cancelling.submit

    async def refusing_the_child(call, operations, *args, **kwargs) -> bool:
        if operations[0]["id"] == "2":
            monkeypatch.undo()
            raise refusal("run_changed", "the run changes too quickly", retryable=True)
        return await submit(call, operations, *args, **kwargs)

    monkeypatch.setattr(cancelling, "submit", refusing_the_child)
    path, fields = "/v1/runs/1/cancel", {}
    if is_bulk:
        plan = await act(http, "function=order", "cancel", dry_run=True)
        path, fields = "/v1/run_actions?function=order", {"action": "cancel", "id": plan["id"]}
    assert (await http.post(path, json=fields)).json["outcome"] == "unknown"
    assert (await http.post(path, json=fields)).status == 200
    messages = (await http.get("/v1/sessions/2")).json.get("messages", [])
    assert [message["name"] for message in messages] == ["ritornello.cancel"]


@pytest.mark.usefixtures("shipped")
async def test_the_audit_log_has_each_cancelled_child(
    ritornello_server: LocalServer,
    http: Client,
    app: ritornello.App,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with ritornello_server.run(app) as running:
        await http.post("/v1/functions/order/runs", json={"args": ["first"]})
        await running.advance("1m")
    with caplog.at_level(logging.INFO, "ritornello_api.audit"):
        await http.post("/v1/runs/1/cancel")
    lines = [record for record in caplog.records if record.message == "runs_cancel"]
    assert [line.details["theme"] for line in lines] == ["order", "ship"]


async def test_a_parked_run_shows_its_failure_and_is_repaired(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    labels = iter("ab")

    def label() -> str:
        return next(labels)

    def charge(cents: str) -> int:
        return int(cents)

    @app.function(max_attempts=1)
    async def ship() -> list[object]:
        return [await app.step(label), await app.step(charge, await app.receive("paid"))]

    async with ritornello_server.run(app) as running:
        await http.post(START)
        await http.post("/v1/runs/1/messages/paid", b"wrong")
        run = (await http.get("/v1/runs/1?wait=60")).json
        assert (run["phase"], run["failures"]) == ("parked", 1)
        assert run["failed_step"].endswith("charge")
        assert "return int(cents)" in run["trace"]
        stale = {"message": 0, "if_revision": run["revision"] - 1}
        assert (await http.post("/v1/runs/1/forget", json=stale)).problem == (409, "run_changed")
        assert (await http.post("/v1/runs/1/forget", json={"message": 0})).json["phase"] == "parked"
        await http.post("/v1/runs/1/unpark")
        await running.advance(0)
        assert (await http.post("/v1/runs/1/unpark")).problem == (409, "wrong_phase")
        for wrong in ({}, {"to": 9}, {"step": "none"}, {"to": 0, "step": "label"}):
            assert (await http.post("/v1/runs/1/rewind", json=wrong)).status == 400
        await http.post("/v1/runs/1/rewind", json={"to": 0})
        await http.post("/v1/runs/1/messages/paid", b'"7"')
        assert (await http.get("/v1/runs/1?wait=60")).json["result"] == ["b", 7]
        assert (await http.post("/v1/runs/1/cancel")).problem == (409, "run_ended")


async def test_bringing_forward_ends_one_sleep_and_no_wait_for_a_message(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    done: list[str] = []

    async def nap(time: str) -> None:
        await app.sleep(time)
        await app.step(done.append, time)

    @app.function
    async def ship() -> None:
        await nap("1d")
        await asyncio.gather(nap("3d"), nap("2d"))
        await app.receive("paid", timeout="9d")

    async with ritornello_server.run(app) as running:
        assert (await http.post(START, json={"after": "1h"})).json["phase"] == "planned"
        for count in range(4):
            assert (await http.post("/v1/runs/1/bring_forward")).status == 200
            await running.advance(0)
            assert done == ["1d", "2d", "3d"][:count]
        assert (await http.post("/v1/runs/1/bring_forward")).problem == (409, "wrong_phase")
    assert (await http.get("/v1/runs/1/steps")).json["steps"][0]["took_ms"] < 3_600_000


async def test_bringing_forward_ends_a_pause_but_no_timer_of_asyncio(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    pauses = ["1d"]

    def call() -> None:
        if pauses:
            raise ritornello.Later(pauses.pop())

    @app.function
    async def ship() -> None:
        await app.step(call)
        await asyncio.sleep(3600)

    async with ritornello_server.run(app) as running:
        await http.post(START, json={})
        await running.advance(0)
        assert (await http.post("/v1/runs/1/bring_forward")).status == 200
        await running.advance(0)
        assert len((await http.get("/v1/runs/1/steps")).json["steps"]) == 1
        assert (await http.post("/v1/runs/1/bring_forward")).problem == (409, "wrong_phase")


async def test_a_schedule_runs_now_unless_its_run_has_begun(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    done: list[int] = []

    @app.function(cron="0 0 1 1 *")
    async def report() -> None:
        await app.step(done.append, 1)
        await app.receive("go")

    now, run = "/v1/functions/report/run_now", "/v1/functions/report/keys/schedule"
    assert (await http.post(now)).problem == (404, "run_not_found")
    async with ritornello_server.run(app) as running:
        await running.advance(0)
        planned_ms = (await http.get(run)).json["planned_ms"]
        assert (await http.post(now)).status == 200
        await running.advance(0)
        assert (await http.post(now)).problem == (409, "run_begun")
        await http.post(f"{run}/messages/go")
        await running.advance(0)
        assert (done, (await http.get(run)).json["planned_ms"]) == ([1], planned_ms)
        assert (await http.post(f"{run}/cancel")).problem == (409, "wrong_phase")
    assert (await http.post(f"{run}/cancel")).json["undoes"] is False  # it has no worker any more
    assert "has no schedule" in (await http.post(now)).json["detail"]


async def test_a_schedule_that_is_due_early_shows_its_planned_time(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def ship() -> None: ...

    call = b'{"function":"ship","at":32503680000000}'
    await http.post("/v1/themes/ship/sessions?key=schedule&repeat_after=60", call)
    async with ritornello_server.run(app):
        status = await (await ship.get("schedule")).status()
    summaries = {status.summary, (await http.get("/v1/runs/1")).json["summary"]}
    assert summaries == {"it starts at 3000-01-01 00:00:00Z"}


async def test_unknown_records_are_shown_and_stop_repairs(http: Client) -> None:
    await http.post(START, json={"after": 60})
    depth = 450_000  # from Python 3.14 on, only the size of the stack limits it
    deep = b'{"n":1,"step":"a","value":' + b"[" * depth + b"]" * depth + b"}"
    odd = (b'{"n":"format 99"}', b'{"n":1,"fly":2}', b"\xff", b'{"n":1,"sleep":1e99}', deep)
    for record in odd:
        await http.post("/v1/sessions/1/append", record)
    assert (await http.get("/v1/runs/1")).json["unknown_records"] == len(odd)
    steps = (await http.get("/v1/runs/1/steps")).json["steps"]
    assert [one["kind"] for one in steps] == ["unknown"] * len(odd)
    assert steps[1]["value"] == {"n": 1, "fly": 2}
    answer = await http.post("/v1/runs/1/rewind", json={"to": 0})
    assert answer.problem == (409, "unknown_records")


async def test_a_rewind_takes_a_run_from_its_worker_and_is_in_the_audit_log(
    http: Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "ritornello_api.audit")
    await http.post(START)
    epoch = (await http.post("/v1/sessions/1/acquire")).json["epoch"]
    for record in (b'{"n":1,"step":"label"}', b'{"n":2,"step":"charge"}'):
        await http.post("/v1/sessions/1/append", record, epoch=epoch)
    run = (await http.post("/v1/runs/1/rewind", json={"step": "charge"})).json
    assert (run["phase"], run["steps"]) == ("ready", 1)
    assert (await http.post("/v1/sessions/1/finish", b"1", epoch=epoch)).status == 409
    assert "runs_rewind" in caplog.messages


async def test_a_cancel_never_deletes_the_result_of_a_run_that_has_just_returned(
    http: Client,
) -> None:
    for _ in range(6):
        run = (await http.post(START)).json["id"]
        epoch = (await http.post(f"/v1/sessions/{run}/acquire")).json["epoch"]
        cancel, finish = await asyncio.gather(
            http.post(f"/v1/runs/{run}/cancel", json={"force": True}),
            http.post(f"/v1/sessions/{run}/finish?keep=1h", b"1", epoch=epoch),
        )
        assert (cancel.status, finish.status) in {(200, 404), (409, 200)}
        assert (await http.get(f"/v1/sessions/{run}")).status == finish.status


async def test_a_full_run_can_be_rewound_to_0(http: Client) -> None:
    await http.patch("/v1/cluster/limits", json={"session_chunks": 2})
    await http.post(START)
    await http.post("/v1/sessions/1/append", b'{"n":1,"step":"label"}')
    assert "rewind it to 0" in (await http.post("/v1/runs/1/rewind", json={"to": 1})).json["detail"]
    assert (await http.post("/v1/runs/1/rewind", json={"to": 0})).json["steps"] == 0


async def test_a_rewind_to_0_keeps_the_context(
    ritornello_server: LocalServer, http: Client
) -> None:
    call = b'{"function":"ship","context":{"tenant":"acme"}}'
    async with ritornello_server.client() as client:
        run = await client.new("ship", call, after=0)
        assert (await http.post(f"/v1/runs/{run.id}/rewind", json={"to": 0})).status == 200
        assert (await client.get(run.id)).chunks == (call, b'{"rewind":0}')
