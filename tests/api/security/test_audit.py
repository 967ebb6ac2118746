"""The log records what operators did, over HTTP and over WebSockets."""

from pathlib import Path

import pytest
from aiohttp import ClientSession

from ritornello_api.security import new_token
from tests.api.security.files import entry
from tests.api.servers import server
from tests.api.websocket.clients import connect

pytestmark = pytest.mark.live


OPS, WORKER = new_token(), new_token()
TOKENS = entry(OPS, "ops", '["admin"]') + entry(WORKER, "worker")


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
