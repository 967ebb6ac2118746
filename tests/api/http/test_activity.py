"""The activity of the last hour over HTTP."""

from pathlib import Path
from typing import Any

import pytest

from ritornello_api.telemetry import activity
from ritornello_api.telemetry.activity import STEP_MS
from tests.api.http.client import Client, token_holders
from tests.api.servers import Running
from tests.api.telemetry.steps import (
    no_automatic_steps,  # noqa: F401 - a fixture
)
from tests.support.waiting import until

pytestmark = pytest.mark.live


ACTIVITY = "/v1/activity"


async def series(caller: Client, query: str = "") -> Any:
    return (await caller.get(ACTIVITY + query)).json["series"]


async def work(caller: Client) -> None:
    """Create four sessions: one fails and is removed later, one is parked, and two wait."""
    await caller.stored(7)
    await caller.new(7, b"", "?repeat_after=60")
    for verdict in ("park", "store?cause=failed&repeat_after=0"):
        session = (await caller.new(8))["id"]
        await caller.post(f"/v1/sessions/{session}/{verdict}", epoch=1)
    await caller.post(f"/v1/sessions/{session}/acquire")
    await caller.delete(f"/v1/sessions/{session}", epoch=2)


async def test_activity_is_counted_in_steps(running: Running, caller: Client) -> None:
    await until(lambda: running.front.activity.is_counting)
    empty = (await caller.get(ACTIVITY)).json
    assert (empty["node"], empty["step_s"], empty["series"]["created"]) == ("node-1", 10, [])
    await work(caller)
    await running.front.activity.end_step(5 * STEP_MS)
    await running.front.activity.end_step(7 * STEP_MS)
    found = (await caller.get(ACTIVITY)).json
    assert found["end_ms"] == 7 * STEP_MS
    counts = found["series"]
    theme = (await caller.get("/v1/themes/8")).json
    assert (theme["ended_last_minute"], theme["failed_last_minute"]) == (1, 1)
    for name, happened in {
        "created": 4,
        "acquired": 1,
        "stored": 1,
        "failed": 1,
        "parked": 1,
        "removed": 1,
        "done": 0,
    }.items():
        assert counts[name] == [happened, None, 0], name
    for name, count in {"ready": 1, "active": 0, "parked_now": 1, "stored_now": 1}.items():
        assert counts[name] == [count, None, count], name
    assert counts["operations"][0] >= 8
    assert counts["requests"][::2] == [9, 0]
    assert 0 < counts["p50_ms"][0] <= counts["p99_ms"][0]
    assert counts["p50_ms"][1:] == [None, None]
    of_one = await series(caller, "?theme=8")
    assert (of_one["created"], of_one["parked_now"]) == ([2, None, 0], [1, None, 1])
    assert not {"operations", "requests", "p50_ms", "p99_ms"} & of_one.keys()
    assert (await series(caller, "?theme=9"))["created"] == [0, None, 0]


async def test_a_finished_session_is_counted_once(running: Running, caller: Client) -> None:
    await until(lambda: running.front.activity.is_counting)
    for step, keep in enumerate((0, 0.01, 3600), 1):
        session = (await caller.new(7))["id"]
        await caller.post(f"/v1/sessions/{session}/finish?keep={keep}", epoch=1)
        await until(lambda: running.front.gateway.theme(7).done == (step == 3))  # noqa: B023
        await running.front.activity.end_step(step * STEP_MS)
    await caller.delete(f"/v1/sessions/{(await caller.new(7))['id']}", epoch=1)
    await running.front.activity.end_step(4 * STEP_MS)
    for query in ("", "?theme=7"):
        counts = await series(caller, query)
        assert counts["done"] == [1, 1, 1, 0]
        assert counts["removed"] == [0, 0, 0, 1]
    assert (await caller.get("/v1/themes/7")).json["ended_last_minute"] == 4


async def test_only_the_busiest_themes_are_counted_separately(
    running: Running, caller: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(activity, "THEMES_MAX", 2)
    await until(lambda: running.front.activity.is_counting)
    for theme in (7, 8, 9, 9, 8):
        await caller.stored(theme)
    await running.front.activity.end_step(STEP_MS)
    assert (await series(caller))["created"] == [5]
    assert (await series(caller, "?theme=8"))["created"] == [2]
    assert (await series(caller, "?theme=7"))["created"] == [None]


async def test_a_token_sees_only_its_own_themes(tmp_path: Path) -> None:
    rights = {"worker": "operate", "reader": "read [8]"}
    async with token_holders(tmp_path, **rights) as (running, worker, reader):
        await until(lambda: running.front.activity.is_counting)
        await work(worker)
        await running.front.activity.end_step(STEP_MS)
        assert (await series(worker))["created"] == [4]
        assert (await series(reader))["created"] == [2]
        assert (await reader.get(f"{ACTIVITY}?theme=7")).problem == (403, "forbidden")
