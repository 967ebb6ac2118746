"""The metrics have the throughput, the queue latency and the attempt duration of each theme."""

from collections.abc import AsyncIterator

import pytest

from ritornello_api.memory.time import MovableClock
from ritornello_api.process.clock import wall_ms
from tests.api.http.client import Client, client
from tests.api.in_memory import Node, in_memory
from tests.api.telemetry.scrapes import parsed
from tests.api.telemetry.work import FAIL, attempt, declare, session_after, start
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
async def memory() -> AsyncIterator[Node]:
    async with in_memory() as node:
        await until(lambda: node.front.activity.is_counting)
        yield node


@pytest.fixture
async def http(memory: Node) -> AsyncIterator[Client]:
    async with client(memory) as caller:
        yield caller


async def read(http: Client, theme: str, *names: str) -> list[float]:
    metrics = parsed((await http.get("/metrics")).body.decode())
    return [metrics.value(f"theme_{name}", theme=theme) for name in names]


async def test_each_delivery_and_each_end_counts_once(memory: Node, http: Client) -> None:
    names = "deliveries_total", "failed_attempts_total", "ended_sessions_total"
    waiting = await session_after(http, [])
    assert await read(http, "mail", *names) == [0, 0, 0]

    await session_after(http, [FAIL, "finish?keep=60"])
    await session_after(http, ["finish?keep=0"])
    kept = await session_after(http, ["finish?keep=600"])
    await http.delete(f"/v1/sessions/{waiting}")
    assert await read(http, "mail", *names) == [4, 1, 4]

    await memory.front.activity.end_step(wall_ms())
    removal = {"op": "remove", "id": await session_after(http, [])}
    assert (await http.post("/v1/txn", json={"operations": [removal, removal]})).status == 404
    await http.delete(f"/v1/sessions/{kept}")
    await memory.advance(120)  # the other result expires
    assert await read(http, "mail", *names) == [4, 1, 4]


async def test_the_first_scrape_has_all_earlier_counts(memory: Node, http: Client) -> None:
    await session_after(http, [FAIL, "finish?keep=60"])
    await memory.front.activity.end_step(wall_ms())
    names = "deliveries_total", "failed_attempts_total", "ended_sessions_total"
    assert await read(http, "mail", *names) == [2, 1, 1]


@pytest.mark.parametrize("verdict", [FAIL, "park", "finish?keep=60", "finish?keep=0"])
async def test_themes_that_are_filled_in_turn_are_both_timed(
    memory: Node, http: Client, verdict: str
) -> None:
    sessions = [await session_after(http, [], theme) for theme in ("mail", "sms") * 40]
    await memory.advance(7)
    epochs = [(await http.post(f"/v1/sessions/{one}/acquire")).json["epoch"] for one in sessions]
    await memory.advance(3)
    for session, epoch in zip(sessions, epochs, strict=True):
        await http.post(f"/v1/sessions/{session}/append", b"no end", epoch=epoch)
    await memory.advance(2)
    for session, epoch in zip(sessions, epochs, strict=True):
        await http.post(f"/v1/sessions/{session}/{verdict}", epoch=epoch)

    for theme in ("mail", "sms"):
        for name, seconds in (("queue_seconds", 7), ("attempt_seconds", 5)):
            total, count = await read(http, theme, f"{name}_sum", f"{name}_count")
            assert 0 < count < 10
            assert total / count == pytest.approx(seconds, abs=0.1)


async def test_a_single_session_is_timed_but_not_a_run(http: Client) -> None:
    await declare(http, "ship")
    run = (await start(http)).rpartition("/")[2]
    await attempt(http, run, *["store"] * 50)
    assert b"theme_queue_seconds_count" not in (await http.get("/metrics")).body

    for theme in ("mail", "sms"):
        await session_after(http, ["store"] * 50, theme)
        assert await read(http, theme, "attempt_seconds_count") != [0]


async def test_attempts_between_two_ticks_are_timed(
    memory: Node, http: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await declare(http, "ship")
    sessions = [await session_after(http, []) for _ in range(80)]
    sessions.append((await start(http)).rpartition("/")[2])
    epochs = [(await http.post(f"/v1/sessions/{one}/acquire")).json["epoch"] for one in sessions]
    monkeypatch.setattr(MovableClock, "is_late", False)  # a real node ticks every 100 ms
    memory._gateway.memory.clock.advance(20)  # noqa: SLF001 - `advance` would tick
    for session, epoch in zip(sessions, epochs, strict=True):
        await http.post(f"/v1/sessions/{session}/store", epoch=epoch)

    total, count = await read(http, "mail", "attempt_seconds_sum", "attempt_seconds_count")
    assert total / count == pytest.approx(0.02)
    metrics = parsed((await http.get("/metrics")).body.decode())
    assert metrics.value("function_attempt_seconds_sum", function="ship") == pytest.approx(0.02)
