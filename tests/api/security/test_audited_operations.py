"""Each operation of the state has its line in the audit log, or a reason to have none."""

import asyncio
from logging import LogRecord
from pathlib import Path

import pytest
from aiohttp import ClientSession

import ritornello
from ritornello_state import operations as op
from tests.api.security.audited import OPS, TOKENS, WORKER
from tests.api.servers import cluster_of_three, server
from tests.api.websocket.clients import connect
from tests.sdk.functions.working import working
from tests.support.waiting import until

CALL = '{"function":"ship"}'

# The run's phase, the request of an outsider, its fields, and the verb in the log.
LOGGED = {
    op.New: ("ready", "new", {"on_conflict": "bring_forward", "repeat_after": 0}, "bring_forward"),
    op.Acquire: ("ready", "acquire", {}, "acquire"),
    op.AcquireSession: ("ready", "take", {}, "take"),
    op.Send: ("ready", "send", {"name": "paid"}, "send"),
    op.Unpark: ("parked", "unpark", {}, "unpark"),
    op.Append: ("active", "append", {"text": '{"n":1,"step":"a"}'}, "append"),
    op.Replace: ("active", "replace", {"text": CALL}, "replace"),
    op.Remove: ("active", "remove", {}, "cancel"),
    op.Cancel: ("ready", "cancel", {"force": True}, "cancel"),
    op.SetPriority: ("ready", "set_priority", {"priority": 1}, "set_priority"),
    op.Store: ("active", "store", {}, "store"),
    op.Await: ("active", "store", {"seen": 0}, "store"),
    op.Handled: ("active", "store", {"handled": 0}, "store"),
    op.Saving: ("active", "store", {"text": CALL}, "store"),
    op.Received: ("active", "finish", {"received": []}, "finish"),
    op.Touch: ("active", "touch", {}, "touch"),
    op.Claim: ("active", "resume", {}, "resume"),
    op.Park: ("active", "park", {}, "park"),
    op.Finish: ("active", "finish", {}, "finish"),
    op.Publish: ("active", "publish", {"name": "note"}, "publish"),
    op.SetValues: ("active", "set_values", {"values": {"note": None}}, "set_values"),
    op.ResetFailures: ("active", "reset_failures", {}, "reset_failures"),
}
OTHERS = {
    "its route writes the line": (op.Erase, op.DeleteHistory, op.ShortenKeep),
    "it wraps or orders other operations": (op.Txn, op.Idempotent, op.Signed, op.Behind),
    "it wraps an acquire, whose request is logged": (op.WithoutMessages,),
    "it is for the holder": (op.Heartbeat, op.Release, op.Abandon, op.RemoveMany, op.ParkMessage),
    "it only keeps results longer": (op.Link,),
    "only nodes send it": (op.Tick, op.Barrier, op.ForgetProposer),
    "it changes a worker": (op.Declare, op.Renew, op.Leave),
    "it changes a theme": (op.Pause, op.Resume, op.NameTheme, op.ForgetFunction),
    "it changes settings": (op.SetPolicy, op.SetDefaults, op.ResetPolicy, op.SetLimits),
}


def test_each_operation_is_logged_or_has_a_reason() -> None:
    listed = [*LOGGED, *(one for kinds in OTHERS.values() for one in kinds)]
    assert sorted(one.__name__ for one in listed) == sorted(one.__name__ for one in op.OPERATIONS)


def new_lines(caplog: pytest.LogCaptureFixture) -> list[LogRecord]:
    found = [one for one in caplog.records if one.name == "ritornello_api.audit"]
    caplog.clear()
    return [one for one in found if one.msg != "sessions_unpark"]


@pytest.mark.live
async def test_an_outsider_has_one_line_at_each_door_and_a_worker_has_none(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")
    async with (
        server(tmp_path, tokens=TOKENS) as running,
        ClientSession(running.url, headers={"Authorization": f"Bearer {OPS}"}) as http,
        connect(running, token=OPS) as ops,
        connect(running, token=WORKER) as worker,
    ):
        app = ritornello.App(running.url, token=WORKER)

        @app.function(name="ship")
        async def ship() -> None:
            await app.publish("note", 1)

        async with working(app):
            await (await ship.start()).result()
        assert [one.msg for one in new_lines(caplog) if one.msg.startswith("runs_")] == []

        async def post(path: str, fields: dict) -> None:
            async with http.post(f"/v1/{path}", json=fields) as answer:
                assert answer.ok, await answer.text()

        async def send(door: str, name: str, fields: dict) -> None:
            if door == "websocket" or name == "resume":
                assert "error" not in await ops.ask(name, **fields)
            elif name == "acquire":
                await post(name, fields)
            elif name == "new" and door == "route":
                await post(f"themes/{fields.pop('theme')}/sessions", fields)
            else:
                await post("txn", {"operations": [{"op": name, **fields}]})

        for door in ("websocket", "txn", "route"):
            for phase, name, fields, verb in LOGGED.values():
                if door == "route" and name != "new":
                    continue  # the other routes share their code
                on = {"theme": "ship", "key": "a"}
                made = await worker.ask("new", **on, text=CALL, on_conflict="bring_forward")
                held = {"id": made["id"], "epoch": made["epoch"]}
                if phase == "active":
                    on = held
                elif phase == "parked":
                    await worker.ask("park", **held)
                else:
                    await worker.ask("store", **held, repeat_after=0)
                own = {"acquire": {"themes": ["ship"]}, "resume": {"sessions": [held], "was": []}}
                await send(door, name, own.get(name, on) | fields)
                assert [(one.who, one.msg, one.details["id"]) for one in new_lines(caplog)] == [
                    ("ops", f"runs_{verb}", made["id"])
                ], (door, name)
                found = (await worker.ask("get", id=made["id"])).get("session", {})
                epoch = found["epoch"] if found.get("phase") == "active" else None
                await worker.ask("remove", id=made["id"], epoch=epoch)
                caplog.clear()

        start = {"op": "new", "theme": "ship", "key": "b", "text": CALL, "repeat_after": 60}
        await ops.ask("txn", operations=[start, {"op": "remove", "theme": "ship", "key": "b"}])
        assert [(one.msg, one.details) for one in new_lines(caplog)] == [
            ("sessions_remove", {"theme": "ship"})
        ]


@pytest.mark.live
async def test_a_node_that_is_behind_logs_removals_and_marks_copies(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")
    async with cluster_of_three(tmp_path) as nodes:
        behind, _, ahead = sorted(nodes, key=lambda one: one.front.gateway.leader == one.node_id)
        async with connect(behind) as late, connect(ahead) as ws, ClientSession(ahead.url) as http:

            async def start(key: str) -> str:
                made = await ws.ask("new", theme="ship", key=key, text=CALL, repeat_after=3600)
                return made["id"]

            await http.patch("/v1/themes/ship/policy", json={"history": "full"})
            old = await start("reused")
            await late.ask("get", id=old)
            replica = behind.front.gateway._node.replica  # noqa: SLF001
            await until(lambda: not replica._apply_is_due)  # noqa: SLF001
            with monkeypatch.context() as patch:
                # So no call of `_apply` is planned. A compiled method cannot be replaced.
                patch.setattr(replica, "_apply_is_due", True)
                await ws.ask("remove", id=old)
                ids = [await start(key) for key in ("copied", "by id", "by key", "reused")]
                caplog.clear()
                copy = {"id": ids[0], "name": "paid", "idempotency_key": "a"}
                await ws.ask("send", **copy)
                answers = asyncio.ensure_future(
                    late.ask_all(
                        late.request("send", **copy),
                        late.request("remove", id=ids[1]),
                        late.request("remove", theme="ship", key="by key"),
                        late.request("remove", theme="ship", key="reused"),
                    )
                )
                await ws.ask("get", id=ids[3], wait=30)
            replica._apply()  # noqa: SLF001
            await answers
            first, second, *removals = new_lines(caplog)
            assert [(one.msg, one.details["id"]) for one in removals] == [
                ("runs_cancel", id) for id in ids[1:]
            ]
            assert first.idempotency_hash == second.idempotency_hash
            run = await (await http.get(f"/v1/runs/{ids[1]}")).json()
            assert run["cancelled_by"] == "anybody"
