"""Counting parked runs from their notes gives the same result as reading every run."""

import json
from itertools import count
from random import Random
from typing import Any
from urllib.parse import urlencode

import pytest

from ritornello_api.sessions import listing
from tests.api.http.client import Client
from tests.api.servers import Running
from tests.support.waiting import until

pytestmark = pytest.mark.live


FUNCTIONS = ("ship", "pay")
QUERIES: tuple[dict[str, str], ...] = (
    {},
    {"phase": "parked"},
    {"phase": "ready"},
    {"function": "ship"},
    {"function": "pay", "phase": "parked", "step": "charge"},
    {"cause": "KeyError"},
    {"cause": "OSError in the step label at shop.py:7", "phase": "parked"},
    {"by": "group"},
    {"key": "order-3"},
)


class Operator:
    """Changes runs at random."""

    def __init__(self, node: Running, http: Client, seed: int) -> None:
        self.node, self.http, self.random = node, http, Random(seed)
        self.numbers = count()

    async def start(self) -> None:
        path = f"/v1/functions/{self.random.choice(FUNCTIONS)}/runs"
        start = {"key": f"order-{next(self.numbers)}", "group": self.random.choice("ab")}
        await self.park((await self.http.post(path, json=start)).json["id"])

    async def park(self, id: str) -> None:
        error = self.random.choice(("KeyError: 1", "OSError: 2"))
        step = self.random.choice(("charge", "label"))
        trouble = {"error": error, "trace": '  File "shop.py", line 7, in work\n', "step": step}
        epoch = (await self.http.post(f"/v1/sessions/{id}/acquire")).json["epoch"]
        for record in ({"n": 1, "step": "price", "value": 1}, {"n": 0, "trouble": trouble}):
            data = json.dumps(record, separators=(",", ":")).encode()
            await self.post(f"/v1/sessions/{id}/append", body=data, epoch=epoch)
        await self.post(f"/v1/sessions/{id}/park", json={"reason": error}, epoch=epoch)

    async def post(self, path: str, **given: Any) -> None:
        answer = await self.http.post(path, **given)
        assert answer.status == 200, answer.json

    async def listed(self, **query: str) -> list[str]:
        found = (await self.http.get(f"/v1/runs?{urlencode(query)}")).json
        return [one["id"] for one in found["runs"]]

    async def change(self, how: str) -> None:
        while not (ids := await self.listed(phase="parked")):
            await self.start()
        id = self.random.choice(ids)
        match how:
            case "start":
                await self.start()
            case "unpark":
                await self.post(f"/v1/runs/{id}/unpark")
            case "park again":
                await self.post(f"/v1/runs/{id}/unpark")
                await self.park(id)
            case "rewind":
                await self.post(f"/v1/runs/{id}/rewind", json={"to": 1})
            case "forget":
                await self.post(f"/v1/runs/{id}/messages/paid", body=b"1")
                await self.post(f"/v1/runs/{id}/forget", json={"message": 0})
            case "remove":
                await self.post(f"/v1/runs/{id}/cancel", json={"force": True})
            case "expire":
                await self.expire()
            case _:
                await self.install_snapshot()

    async def expire(self) -> None:
        path = "/v1/themes/pay/policy"
        assert (await self.http.patch(path, json={"keep_parked_ms": 1})).status == 200
        while await self.listed(function="pay", phase="parked"):
            pass
        assert (await self.http.patch(path, json={"keep_parked_ms": 0})).status == 200

    async def install_snapshot(self) -> None:
        """A node that gets a snapshot misses the events before it."""
        front = self.node.front
        front.gateway.watchers.remove(front.activity)
        for how in ("park again", "unpark", "remove"):
            await self.change(how)
        front.gateway.watchers.append(front.activity)
        front.gateway.on_installed()


async def test_notes_never_change_a_count(
    monkeypatch: pytest.MonkeyPatch, node: Running, caller: Client
) -> None:
    monkeypatch.setattr(listing, "TURN_IDS", 3)
    activity = node.front.activity
    await until(lambda: activity.is_counting)
    operator = Operator(node, caller, seed=1)
    for _ in range(16):
        await operator.start()
    changes = ["unpark", "park again", "rewind", "forget", "remove", "snapshot"]
    changes += ["park again", "expire", "start", "start"]
    operator.random.shuffle(changes)
    for how in changes:
        await operator.change(how)
        if how != "snapshot":  # the notes are there before the first count, and no others
            assert activity.notes.size == len(await operator.listed(phase="parked")), how
        for query in QUERIES:
            path = f"/v1/run_counts?{urlencode(query)}"
            found = (await caller.get(path)).json
            assert found == (await caller.get(f"{path}&older_than=0")).json, (how, query)
            filters = {name: one for name, one in query.items() if name != "by"}
            assert found["total"] == len(await operator.listed(**filters)), (how, query)
