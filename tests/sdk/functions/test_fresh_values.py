"""Times, ids and random numbers, which must be the same in each replay."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import RunParked
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


def test_steps_of_the_standard_library_keep_their_types(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()
    seen: list[list[Any]] = []

    @app.function
    def make() -> None:
        values = [
            app.step(uuid.uuid4),
            app.step(uuid.UUID, int=7),
            app.step(datetime.now, UTC),
            app.step(partial(datetime.now, tz=UTC)),
            app.step(date.today),
            app.step(time.fromisoformat, "09:30"),
            app.step(timedelta, hours=1),
            app.step(Decimal, "1.10"),
            app.step(date(2030, 1, 2).isoformat),
        ]
        seen.append(values)
        app.sleep("1h")

    with ritornello_server.run(app) as running:
        run = make.start()
        running.advance(0)
        names = [one.name for one in run.steps()]
        run.result()
    first, replayed = seen
    assert repr(first) == repr(replayed)
    kinds = [uuid.UUID, uuid.UUID, datetime, datetime, date, time, timedelta, Decimal, str]
    assert [type(one) for one in replayed] == kinds
    # Workers of earlier releases expect "uuid4" and "now", so they refuse the run.
    assert names[:3] == ["uuid.uuid4", "uuid.UUID", "datetime.now"]


async def test_each_replay_gets_the_same_values(ritornello_server: LocalServer) -> None:
    app = ritornello.App()
    seen: list[list[Any]] = []

    @app.function
    async def draw() -> timedelta:
        values = [await app.now(), await app.random()]
        seen.append([*values, *await asyncio.gather(app.uuid(), app.uuid())])
        await app.sleep("3d")
        return await app.now() - values[0]

    async with ritornello_server.run(app) as running:
        running.kill()
        begun = await app.now()
        run = await draw.start()
        await running.advance(0)
        names = [one.name for one in await run.steps()]
        assert await run.result() == timedelta(days=3) == await app.now() - begun
    assert names[:4] == ["app.now", "app.random", "app.uuid", "app.uuid"]
    assert len(seen) > 1
    assert all(one == seen[0] for one in seen)
    now, chance, one, other = seen[0]
    assert (now, now.tzinfo) == (begun, UTC)
    assert 0 <= chance < 1
    assert isinstance(one, uuid.UUID)
    assert one != other


@pytest.mark.parametrize("name", ["now", "uuid", "random"])
def test_the_key_of_a_later_step_depends_on_the_value(
    ritornello_server: LocalServer, name: str
) -> None:
    app = ritornello.sync.App()
    keys: list[str] = []

    def send(_value: object) -> None:
        keys.append(ritornello.step_key())

    @app.function
    def notify() -> None:
        app.step(send, getattr(app, name)())
        app.sleep("1d")

    with ritornello_server.run(app) as running:
        run = notify.start()
        for to in (1, 0):
            running.advance(1.25)
            run.rewind(to=to)
        run.result()
    assert keys[0] == keys[1] != keys[2]


async def test_steps_and_programs_get_fresh_values(ritornello_server: LocalServer) -> None:
    app = ritornello.App(thread_steps=True)
    assert (await app.now()).tzinfo is UTC
    assert await app.uuid() != await app.uuid()

    def in_thread() -> datetime:
        assert app.sync.uuid() != app.sync.uuid()
        return app.sync.now()

    async def on_loop() -> datetime:
        assert await app.random() != await app.random()
        return await app.now()

    @app.function(max_attempts=1, keep_steps=True)
    async def draw() -> list[datetime]:
        return [await app.step(in_thread), await app.step(on_loop)]

    async with ritornello_server.run(app) as running:
        await running.advance("9d")
        run = await draw.start()
        assert await run.result() == [await app.now()] * 2
        assert [one.name for one in await run.steps()] == ["in_thread", "on_loop"]


@pytest.mark.usefixtures("shown")
async def test_wrong_calls_are_refused(app: ritornello.App, ritornello_server: LocalServer) -> None:
    @app.function
    async def no_await() -> str:
        return str(app.uuid())

    @app.function
    async def blocks() -> float:
        return app.sync.random()

    @app.sync.function(max_attempts=1)
    def other_thread() -> datetime:
        with ThreadPoolExecutor() as pool:
            return pool.submit(app.sync.now).result()

    cures = {
        no_await: r"await.*app\.uuid|app\.uuid.*await",
        blocks: r"await app\.aio\.random",
        other_thread.aio: "only in its own thread",
    }
    async with ritornello_server.run(app):
        for function, cure in cures.items():
            with pytest.raises(RunParked, match=cure):
                await (await function.start()).result()
