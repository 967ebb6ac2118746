"""Errors that random functions have found."""

import asyncio
from contextlib import suppress

import pytest

import ritornello
from ritornello import Cancelled
from ritornello.testing import LocalServer
from tests.sdk.functions.timers import run_timers_only_if
from tests.sdk.functions.working import RunToEnd

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]


@pytest.mark.parametrize("first", ["timeout", "task"])
async def test_a_helper_undoes_steps_after_it_has_caught_an_error(
    app: ritornello.App, ritornello_server: LocalServer, first: str
) -> None:
    async def release(other: asyncio.Task[bool]) -> list[str]:
        if first == "task":
            other.cancel()
            with suppress(asyncio.CancelledError):
                await other
            return [await app.step(str.upper, "car")]
        with suppress(TimeoutError):
            async with asyncio.timeout(0.001):
                await other
        return await asyncio.gather(app.step(str.upper, "car"))

    @app.function
    async def book() -> list[str]:
        other = asyncio.create_task(asyncio.Event().wait())
        try:
            await app.sleep("1d")
        except Cancelled:
            return await release(other)
        return []

    async with ritornello_server.run(app):
        run = await book.start()
        await run.cancel()
        assert await run.result() == ["CAR"]


async def test_a_caught_timeout_does_not_begin_anew_when_a_step_fails(
    run_to_end: RunToEnd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock stands still in the replay, so a timeout that restarted would never end."""
    app = ritornello.App()
    tries, done = iter((0, 1)), []
    run_timers_only_if(monkeypatch, lambda: done == ["step"])

    @app.function
    async def remind() -> float:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5):
                await app.step(str)
                done.append("step")
                await asyncio.Event().wait()
        done.append("timeout")
        return await app.step(lambda: 1 / next(tries))

    assert await run_to_end(app, remind) == 1
    assert done == ["step", "timeout"] * 2


@pytest.mark.parametrize("kills", [False, True])
async def test_an_old_message_does_not_overtake_a_cancellation_in_a_replay(
    app: ritornello.App, ritornello_server: LocalServer, *, kills: bool
) -> None:
    begun = asyncio.Event()

    async def reserve() -> None:
        begun.set()
        while not ritornello.current_run().is_cancelled:  # noqa: ASYNC110 - as the docs have it
            await asyncio.sleep(0.005)
        await asyncio.sleep(0.005)

    @app.function
    async def book() -> str:
        try:
            await app.step(reserve)
            await app.receive("paid")
        except Cancelled:
            return "released"
        return "booked"

    async with ritornello_server.run(app) as running:
        if kills:
            running.kill()
        run = await book.start(key="car")
        await book.send("car", "paid")
        await begun.wait()
        await run.cancel()
        assert await run.result() == "released"


@pytest.mark.parametrize("kills", [False, True])
async def test_a_timeout_that_has_passed_cancels_the_first_step(
    app: ritornello.App, run_to_end: RunToEnd, *, kills: bool
) -> None:
    done: list[str] = []

    @app.function(max_attempts=1)
    async def ship() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await app.step(done.append, "packed")
                await app.step(done.append, "shipped")
        await app.step(done.append, "late")

    await run_to_end(app, ship, kills=kills)
    assert done == ["late"]
