"""Functions that look for messages in a loop."""

import asyncio
import time

import pytest

import ritornello
from tests.sdk.functions.working import working
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.mark.parametrize("timeout", [0, 0.03])
async def test_short_receives_start_no_activations(app: ritornello.App, timeout: float) -> None:
    activations: list[float] = []

    @app.function
    async def look() -> list[object]:
        activations.append(time.monotonic())
        found = [await app.receive("order", timeout=timeout) for _ in range(7)]
        await app.step(activations.append, time.monotonic())
        await app.sleep(1.1)  # the function runs again from the top, with the recorded answers
        return [*found, await app.receive("order", timeout=timeout)]

    async with working(app):
        run = await look.start(key="1")
        await until(lambda: len(activations) >= 2)
        await look.send("1", "order", 5)
        assert await run.result(timeout=20) == [*[None] * 7, 5]
    begun_s, ended_s, *later = activations
    assert len(later) <= 1  # on a busy machine, the sleep may be over before the run leaves
    assert ended_s - begun_s > 0.6  # the loop gets slower, to spare the cluster


async def test_a_short_receive_returns_when_the_message_comes(app: ritornello.App) -> None:
    ready = asyncio.Event()

    @app.function
    async def look() -> object:
        ready.set()
        found = None
        while found is None:
            found = await app.receive("order", timeout=0.1)
        return found

    async with working(app):
        run = await look.start(key="1")
        await ready.wait()
        await look.send("1", "order", 5)
        assert await run.result(timeout=20) == 5


async def test_looking_for_many_messages_once_is_no_loop(app: ritornello.App) -> None:
    @app.function
    async def look() -> list[object]:
        return [await app.receive(f"order-{number}", timeout=0) for number in range(50)]

    async with working(app):
        run = await look.start()
        assert await run.result(timeout=30) == [None] * 50  # in a loop, these take over 40 seconds
