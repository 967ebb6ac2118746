"""Ordinary programs and their open runs, which worked with earlier releases."""

import asyncio
import json
import threading
import time
from contextlib import suppress
from typing import Any

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.sdk.functions.working import RunToEnd, working

pytestmark = pytest.mark.live


async def continued(
    app: ritornello.App, function: Any, *records: dict[str, Any]
) -> ritornello.Run[Any]:
    """Create a run that has these records already."""
    run: ritornello.Run[Any] = await function.start(key="old")
    client = await app._opened()
    for one in records:
        await client.append(run.id, json.dumps(one))
    return run


async def test_a_recorded_message_is_not_lost_if_its_wait_is_cancelled(
    ritornello_server: LocalServer, app: ritornello.App
) -> None:
    @app.function(max_attempts=1)
    async def sell() -> list[int]:
        paid, packed = (asyncio.create_task(app.receive(one)) for one in ("paid", "packed"))
        found = [await paid]
        packed.cancel()
        found.append(await app.receive("packed"))
        await app.sleep("1h")
        return [*found, await app.receive("packed")]

    # A worker of release 0.6.0 has taken both messages, and has died.
    run = await continued(
        app,
        sell,
        {"n": 1, "receive": "paid", "message": 0},
        {"n": 2, "receive": "packed", "message": 1},
    )
    for number, name in enumerate(("paid", "packed", "packed")):
        await sell.send("old", name, number)
    async with ritornello_server.run(app):
        assert await run.result() == [0, 1, 2]


async def test_a_patch_between_a_sleep_and_a_named_step_is_not_for_old_runs(
    ritornello_server: LocalServer, app: ritornello.App
) -> None:
    @app.function(max_attempts=1)
    async def sell() -> bool:
        await app.sleep("1h")
        is_new = app.patched("fraud-check")
        await app.step.options(name="charge")(int)
        return is_new

    run = await continued(
        app, sell, {"n": 1, "sleep": 1}, {"step": "int", "name": "charge", "value": 0}
    )
    async with ritornello_server.run(app):
        assert await run.result() is False


async def test_an_unrecorded_asyncio_sleep_is_repeated_only_once(
    ritornello_server: LocalServer, app: ritornello.App
) -> None:
    slept_s = []

    @app.function(max_attempts=1)
    async def poll() -> None:
        begun_s = asyncio.get_running_loop().time()
        await asyncio.sleep(0.3)
        slept_s.append(asyncio.get_running_loop().time() - begun_s)
        await app.step(int)
        await asyncio.sleep(120)

    run = await continued(app, poll, {"n": 1, "step": "int", "value": 0})
    async with ritornello_server.run(app):
        await run.result()
    assert slept_s[0] > 0.29 > slept_s[1]


async def test_a_thread_can_wait_for_the_result_of_a_later_one(app: ritornello.App) -> None:
    @app.function(max_attempts=1)
    async def convert() -> bool:
        is_done = threading.Event()
        watching = asyncio.create_task(asyncio.to_thread(is_done.wait, 10))
        await asyncio.create_task(asyncio.to_thread(int))
        is_done.set()
        return await watching

    async with working(app):
        assert await (await convert.start()).result()


@pytest.mark.parametrize("blocked_s", [0, 0.06])
async def test_a_short_timeout_ends_the_wait_for_a_thread(
    run_to_end: RunToEnd, app: ritornello.App, blocked_s: float
) -> None:
    is_done = threading.Event()

    @app.function(max_attempts=1)
    async def look_up() -> str:
        asyncio.get_running_loop().call_soon(time.sleep, blocked_s)
        try:
            await asyncio.wait_for(asyncio.to_thread(is_done.wait, 0.9), 0.05)
        except TimeoutError:
            is_done.set()  # so in the replay, the thread is faster than the timeout
            await app.sleep("1h")
            return "late"
        return "in time"

    assert await run_to_end(app, look_up) == "late"


async def test_a_cancelled_step_cleans_up_before_the_function_goes_on(
    run_to_end: RunToEnd, app: ritornello.App
) -> None:
    done = []

    async def transfer() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.01)
            done.append("roll back")

    @app.function(max_attempts=1)
    async def pay() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                await app.step(transfer)
        done.append("close the connection")

    await run_to_end(app, pay)
    assert done == ["roll back", "close the connection"]


async def test_a_task_factory_can_be_added_while_the_worker_runs(
    ritornello_server: LocalServer, app: ritornello.App, caplog: pytest.LogCaptureFixture
) -> None:
    @app.function(max_attempts=1)
    async def count() -> list[int]:
        return [*await asyncio.gather(app.step(int, 1), app.step(int, 2))]

    async with ritornello_server.run(app):
        loop = asyncio.get_running_loop()
        assert loop.get_task_factory() is None
        loop.set_task_factory(lambda loop, work, **how: asyncio.Task(work, loop=loop, **how))
        assert await (await count.start()).result() == [1, 2]
    assert not [one for one in caplog.records if one.name == "asyncio"]
