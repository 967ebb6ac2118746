"""Many runs at once."""

import asyncio
from typing import Any

import aiohttp
import pytest

import ritornello
import ritornello.sync
from ritornello.errors import DeadlineExceeded, SessionNotFound
from ritornello.testing import LocalServer
from tests.sdk.functions.working import until, working

pytestmark = pytest.mark.live


async def test_start_many_starts_each_run_once(app: ritornello.App) -> None:
    @app.function
    async def double(number: int) -> int:
        return 2 * number

    @app.function
    async def doubles(count: int) -> list[int]:
        runs = await double.start_many([(number,) for number in range(count)])
        return [await run.result() for run in runs]

    keys = {f"number-{number}": (number,) for number in range(300)}
    runs = await double.start_many(keys)
    assert await double.start_many(keys) == runs
    async with working(app):
        assert [await run.result(timeout=60) for run in runs] == [*range(0, 600, 2)]
        assert await (await doubles.start(3)).result(timeout=60) == [0, 2, 4]


async def test_start_many_gives_each_run_its_group(app: ritornello.App) -> None:
    @app.function
    async def ship(customer: str, number: int) -> None: ...

    calls = [("Ada", 1), ("Bob", 2), ("Ada", 3)]
    runs = await ship.start_many(calls, group=lambda customer, _: customer)
    client = await app._opened()
    groups = [(await client.get(run.id)).group for run in runs]
    assert groups == ["Ada", "Bob", "Ada"]


async def test_runs_that_wait_for_others_leave_room_for_them(app: ritornello.App) -> None:
    @app.function
    async def count(depth: int) -> int:
        runs = [await count.start(depth - 1) for _ in range(2 if depth else 0)]
        return 1 + sum([await run.result() for run in runs])

    async with working(app):  # ten runs at a time
        assert await (await count.start(5)).result(timeout=60) == 63


async def test_a_worker_can_stop_while_its_run_waits_for_another(app: ritornello.App) -> None:
    @app.function
    async def pack() -> None:
        await app.sleep("1d")

    @app.function
    async def ship() -> None:
        await (await pack.start(key="a")).result()

    async with asyncio.timeout(60):
        async with working(app):
            run = await ship.start()
            await until(app, run, lambda found: found is not None and len(found.chunks) > 2)
    view = await (await app._opened()).get(run.id)
    assert [one.cause for one in view.history] == ["requested"]


async def test_each_group_has_its_own_limit(app: ritornello.App) -> None:
    busy: list[str] = []
    at_once: list[list[str]] = []

    @app.function
    async def serve(customer: str) -> None:
        busy.append(customer)
        at_once.append(sorted(busy))
        await asyncio.sleep(0.05)
        busy.remove(customer)

    await (await app._opened()).set_policy("serve", max_active_per_group=1)
    runs = await serve.start_many([("ann",)] * 3, group="ann")
    runs.append(await serve.start("bob", group="bob"))
    async with working(app):
        for run in runs:
            await run.result(timeout=60)
    assert ["ann", "bob"] in at_once
    assert ["ann", "ann"] not in at_once


def test_large_runs_are_started_in_several_requests(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def ship(address: str) -> None: ...

    runs = ship.start_many([("Berlin" * 100_000,)] * 10)
    assert len({run.id for run in runs}) == 10
    assert ship.start_many([]) == []
    with pytest.raises(TypeError, match="must be a tuple"):
        ship.start_many(["Berlin"])  # type: ignore[list-item]


async def test_as_completed_yields_runs_as_they_end(app: ritornello.App) -> None:
    @app.function
    async def wait(seconds: float) -> float:
        if seconds > 1:
            raise ritornello.Park("too long")
        await app.sleep(seconds)
        return seconds

    @app.function
    async def first() -> float:
        runs = await wait.start_many([(0.9,), (0.1,)])
        return await (await anext(app.as_completed(runs))).result()

    gone, parked, *runs = await wait.start_many([(0,), (2,), (0.4,), (0.2,), (0.8,)])
    with pytest.raises(DeadlineExceeded):
        await anext(app.as_completed(runs, timeout=0))
    await gone.cancel()
    async with working(app):
        ended = [run async for run in app.as_completed([*runs, parked, gone], timeout=10)]
        assert ended[0] is gone
        ended = [run for run in ended if run not in {gone, parked}]
        assert [await run.result() for run in ended] == [0.2, 0.4, 0.8]
        assert await (await first.start()).result(timeout=60) == 0.1


def test_as_completed_lets_time_pass_in_tests(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def wait(days: int) -> int:
        app.sleep(f"{days}d")
        return days

    @app.function
    def waits() -> list[int]:
        runs = wait.start_many([(3,), (1,), (2,)])
        return [run.result() for run in app.as_completed(runs)]

    with ritornello_server.run(app):
        runs = wait.start_many([(3,), (1,), (2,)])
        assert [run.result() for run in app.as_completed(runs)] == [1, 2, 3]
        assert waits.start().result() == [1, 2, 3]


async def test_all_runs_of_a_function_are_cancelled(app: ritornello.App) -> None:
    begun = asyncio.Event()

    async def wait() -> None:
        begun.set()
        await asyncio.sleep(60)

    @app.function(every="1d")
    async def ship(order: int = 0) -> int:
        if order == 2:
            await app.step(wait)
        return order

    progress: list[int] = []
    async with working(app):
        done = await ship.start(1)
        assert await done.result(timeout=60) == 1
        runs = [await ship.start(2), *await ship.start_many([(3,)] * 600, after="1h")]
        await begun.wait()
        assert await ship.cancel_all(progress.append, force=True) == 601
        assert progress == [200, 400, 600, 601]
        assert await done.result() == 1
        assert (await ship.get("schedule")).key == "schedule"
        for run in (runs[0], runs[-1]):
            with pytest.raises(SessionNotFound):
                await run.result()


def test_all_runs_are_cancelled_without_an_event_loop(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def ship() -> None: ...

    ship.start_many([()] * 3)
    assert (ship.cancel_all(), ship.cancel_all()) == (3, 0)


async def test_a_late_run_does_not_block_its_group(
    app: ritornello.App, ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    undone: list[str] = []

    @app.function(in_order=True, deadline="1h")
    async def apply(time: str) -> str:
        try:
            await app.sleep(time)
        except ritornello.Cancelled:
            await app.step(undone.append, time)
            raise
        return time

    async with ritornello_server.run(app) as running:
        late = [await apply.start(one, group="ann") for one in ("2h", "3h")]  # one never begins
        await running.advance("30m")
        last = await apply.start("1m", group="ann")
        assert await last.result() == "1m"
        for one in late:
            with pytest.raises(SessionNotFound, match="has missed its deadline"):
                await one.result()
    assert undone == ["2h", "3h"]
    assert caplog.text.count("is removed, so that its group goes on: it has not ended") == 2
    async with aiohttp.ClientSession() as http, asyncio.timeout(60):
        ended: list[dict[str, Any]] = []
        while len(ended) < 3:
            async with http.get(f"{ritornello_server.url}/v1/runs?ended=true") as response:
                ended = (await response.json())["runs"]
    error = "TimeoutError: it has not ended within its deadline of 1h"
    assert [one.get("error") for one in ended] == [None, error, error]


@pytest.mark.parametrize("cause", ["failure", "failed undoing", "no order"])
def test_other_runs_with_a_deadline_are_parked(ritornello_server: LocalServer, cause: str) -> None:
    app = ritornello.sync.App()

    @app.function(in_order=cause != "no order", deadline="1h", max_attempts=1)
    def apply() -> None:
        try:
            app.step(int, "x" if cause == "failure" else "1")
            app.sleep("2h")
        except ritornello.Cancelled:
            app.step(int, "x" if cause == "failed undoing" else "1")
            raise

    with ritornello_server.run(app) as running:
        runs = [apply.start(group="ann"), apply.start(group="ann")]
        running.advance("1d")
        assert [one.status().phase == "parked" for one in runs] == [True, cause == "no order"]


async def test_a_late_run_that_parks_itself_blocks_its_group(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(in_order=True, deadline="1h")
    async def apply() -> None:
        try:
            await app.sleep("2h")
        except ritornello.Cancelled:
            raise ritornello.Park("too late") from None

    async with ritornello_server.run(app) as running:
        late, behind = [await apply.start(group="ann") for _ in range(2)]
        await running.advance("3h")
        assert (await late.status()).summary == "it is parked: too late"
        assert await behind.steps() == []
