"""Starts runs and makes attempts, so that a node has something to count."""

from tests.api.http.client import Client

FAIL = "store?cause=failed&reason=no%0Aroute"


async def declare(http: Client, *names: str, worker: str = "web-1", active: int = 0) -> None:
    one = {"parameters": [], "attempts": 3, "keep_ms": 0}
    fields = {"name": worker, "slots": 2, "active": active, "functions": dict.fromkeys(names, one)}
    assert (await http.put(f"/v1/workers/{worker}", json=fields)).status == 200


async def start(http: Client, name: str = "ship") -> str:
    answer = await http.post(f"/v1/functions/{name}/runs", json={})
    assert answer.status == 201, answer
    return f"/v1/sessions/{answer.json['id']}"


async def attempt(http: Client, session: str, *verdicts: str) -> None:
    for verdict in verdicts:
        epoch = (await http.post(f"/v1/sessions/{session}/acquire")).json["epoch"]
        assert (await http.post(f"/v1/sessions/{session}/{verdict}", epoch=epoch)).status == 200


async def session_after(http: Client, verdicts: list[str], theme: str = "mail") -> str:
    session: str = (await http.post(f"/v1/themes/{theme}/sessions?repeat_after=0")).json["id"]
    await attempt(http, session, *verdicts)
    return session
