"""Declares functions, and lists and changes their runs over HTTP."""

from typing import Any

from tests.api.http.client import Client

START = "/v1/functions/ship/runs"


async def act(http: Client, query: str, action: str, **fields: Any) -> Any:
    """Do one page of an action, after a dry run unless it has an id."""
    path, body = f"/v1/run_actions?{query}", {"action": action, **fields}
    if "id" not in body:
        body["id"] = (await http.post(path, json={**body, "dry_run": True})).json["id"]
    return (await http.post(path, json=body)).json


def declaration(*names: str, **more: Any) -> dict[str, Any]:
    return {"parameters": [{"name": one} for one in names], "attempts": 3, "keep_ms": 1000, **more}


async def declare(http: Client, worker: str, body: dict[str, Any], name: str = "ship") -> None:
    fields = {"name": worker, "host": "h", "release": "1", "slots": 1, "functions": {name: body}}
    assert (await http.put(f"/v1/workers/{worker}", json=fields)).status == 200


async def listed(http: Client, query: str) -> str:
    """The ids on all pages."""
    ids: list[str] = []
    cursor = ""
    while True:
        page = (await http.get(f"/v1/runs?limit=2&{query}{cursor}")).json
        ids += [one["id"] for one in page["runs"]]
        if page["cursor"] is None:
            return " ".join(ids)
        cursor = f"&cursor={page['cursor']}"
