"""The log records what operators did, over HTTP and over WebSockets."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import ClientSession

import ritornello
from ritornello_api.security import new_token
from tests.api.security.audited import OPS, TOKENS, WORKER
from tests.api.servers import server
from tests.api.websocket.clients import connect
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.working import working
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def test_acts_of_operators_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")

    def lines() -> list[tuple[object, ...]]:
        found = [one for one in caplog.records if one.name == "ritornello_api.audit"]
        caplog.clear()
        assert {one.address for one in found} <= {"127.0.0.1"}
        assert all(one.request_id for one in found)
        return [(one.who, one.getMessage(), one.outcome, one.details) for one in found]

    async with server(tmp_path, tokens=TOKENS) as running, ClientSession(running.url) as http:

        async def ask(method: str, path: str, token: str = OPS, **given: object) -> dict:
            headers = {"Authorization": f"Bearer {token}"}
            async with http.request(method, f"/v1{path}", headers=headers, **given) as answer:
                return await answer.json()

        await ask("PATCH", "/themes/7/policy", json={"max_attempts": 5})
        await ask("POST", "/themes/7/pause")
        await ask("POST", "/themes/7/resume")
        await ask("PATCH", "/cluster/limits", json={"acquire_themes": 99})
        await ask("POST", "/cluster/transfer", json={})
        assert lines() == [
            ("ops", "themes_set_policy", "done", {"theme": 7, "max_attempts": 5}),
            ("ops", "themes_pause", "done", {"theme": 7}),
            ("ops", "themes_resume", "done", {"theme": 7}),
            ("ops", "cluster_set_limits", "done", {"acquire_themes": 99}),
            ("ops", "cluster_transfer", "done", {"to": "", "transferred": False}),
        ]

        for token in (WORKER, WORKER, new_token(), new_token()):
            await ask("POST", "/themes/7/pause", token)
        await ask("PATCH", "/themes/7/policy", json={"max_attempts": -5})  # changes nothing
        assert [line[:3] for line in lines()] == [
            ("worker", "token_refused", "forbidden"),
            ("unknown", "token_refused", "unauthenticated"),
        ]

        ids = []
        async with connect(running, token=WORKER) as ws:
            for number in range(5):
                made = await ws.ask("new", theme=7, key=f"{number}\n")
                ids.append(made["id"])
                if number < 4:
                    await ws.ask("park", id=made["id"], epoch=made["epoch"])
            await ws.ask("unpark", theme=7, key="0\n")
            await ws.ask("remove", id=ids[0])  # no longer parked
            await ws.ask("txn", operations=[{"op": "remove", "id": ids[1]}])
            await ws.ask("remove", id=ids[4], epoch=made["epoch"])
        await ask("DELETE", f"/sessions/{ids[2]}")
        await ask("POST", "/txn", json={"operations": [{"op": "unpark", "id": ids[3]}]})
        assert lines() == [
            ("worker", "sessions_unpark", "done", {"theme": 7, "id": ids[0]}),
            ("worker", "sessions_remove", "done", {"theme": 7, "id": ids[1]}),
            ("ops", "sessions_remove", "done", {"theme": 7, "id": ids[2]}),
            ("ops", "sessions_unpark", "done", {"theme": 7, "id": ids[3]}),
        ]


def of_runs(caplog: pytest.LogCaptureFixture) -> list[tuple[object, ...]]:
    """The new lines about runs, without the names of their run."""
    found = [one for one in caplog.records if one.getMessage().startswith("runs_")]
    caplog.clear()
    return [
        (
            one.who,
            one.getMessage(),
            *(v for k, v in one.details.items() if k not in {"id", "theme"}),
        )
        for one in found
    ]


async def test_each_change_of_a_run_is_logged_once_and_the_run_says_who_cancelled_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")
    async with (
        server(tmp_path, tokens=TOKENS) as running,
        ClientSession(running.url, headers={"Authorization": f"Bearer {OPS}"}) as http,
        connect(running, token=OPS) as ops,
        connect(running, token=WORKER) as worker,
    ):

        async def ask(method: str, path: str, **given: object) -> dict:
            async with http.request(method, f"/v1{path}", **given) as answer:
                return await answer.json()

        id = (await ask("POST", "/functions/ship/runs", json={"key": "secret"}))["id"]
        await ask("PATCH", "/themes/ship/policy", json={"history": "full"})
        (held,) = (await worker.ask("acquire", themes=["ship"], wait=30))["sessions"]
        on = {"id": id, "epoch": held["epoch"]}
        await worker.ask("append", **on, text='{"n":1,"step":"label"}')
        await worker.ask("txn", operations=[{"op": "append", **on, "text": '{"n":2,"step":"a"}'}])
        assert of_runs(caplog) == []

        # Anybody can read the epoch, so it does not make a client the run's worker.
        await ops.ask("append", **on, text='{"n":3,"step":"secret"}')
        await ask("POST", f"/sessions/{id}/store", json={"epoch": on["epoch"], "repeat_after": 60})
        await ops.ask("store", theme="ship", key="secret", repeat_after=0)
        taken = await ask("POST", f"/sessions/{id}/acquire")
        await ask("POST", f"/sessions/{id}/park", json={"epoch": taken["epoch"]})
        await ops.ask("unpark", id=id)
        await ops.ask("unpark", id=id)  # refused
        verbs = ("append", "store", "bring_forward", "take", "park", "unpark")
        assert of_runs(caplog) == [("ops", f"runs_{one}") for one in verbs]

        message = {"id": id, "name": "secret", "text": "secret", "idempotency_key": "a"}
        await asyncio.gather(ops.ask("send", **message), worker.ask("send", **message))
        await ops.ask("send", **message)
        for _ in range(2):
            path = "/functions/ship/keys/secret/messages/paid"
            await ask("POST", path, json="secret", headers={"Idempotency-Key": "b"})
        assert [one[1:] for one in of_runs(caplog)] == [("runs_send",)] * 2

        cancel = {"id": id, "name": "ritornello.cancel"}
        forged = await worker.ask("send", **cancel, text="cancelled by ops")
        assert forged["error"]["code"] == "bad_request"
        first = await worker.ask("send", **cancel, idempotency_key="c")
        assert (await ops.ask("send", **cancel, idempotency_key="c"))["number"] == first["number"]
        await ops.ask("send", **cancel)
        assert of_runs(caplog) == [("worker", "runs_cancel", True), ("ops", "runs_cancel", True)]
        assert (await ask("GET", f"/runs/{id}"))["cancelled_by"] == "worker"

        await worker.ask("remove", id=id)
        assert of_runs(caplog) == [("worker", "runs_cancel", False)]
        assert (await ask("GET", f"/runs/{id}"))["cancelled_by"] == "worker"


async def test_a_cancellation_is_logged_even_in_the_process_of_the_worker(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")
    async with server(tmp_path) as running:
        app, begun = ritornello.App(running.url), []

        @app.function
        async def ship() -> None:
            begun.append(True)
            await app.step(asyncio.sleep, 3600)

        async with working(app):
            run = await ship.start()
            await until(lambda: begun)
            await run.send("paid", 1)
            await run.cancel(force=True)
            assert (await run.status()).cancelled_by == "anybody"
        planned = await ship.start()
        shell = Shell(running.url)
        await asyncio.to_thread(shell.good, "sessions", "park", planned.id)
        shown = await asyncio.to_thread(shell.good, "runs", "show", run.id)
    assert "cancelled by anybody\n" in shown.errors
    assert [one[1] for one in of_runs(caplog)] == ["runs_send", "runs_cancel", "runs_park"]
