"""Tests can freeze time with freezegun or time-machine."""

import asyncio
import datetime as dt

import freezegun
import pytest
import time_machine

import ritornello
import ritornello.sync
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


THEN = dt.datetime(2020, 2, 3, tzinfo=dt.UTC)
FREEZERS = pytest.mark.parametrize(
    "freeze",
    [
        freezegun.freeze_time,
        lambda time: time_machine.travel(time, tick=False),
    ],
    ids=["freezegun", "time-machine"],
)


def today() -> str:
    return dt.datetime.now(dt.UTC).date().isoformat()


@FREEZERS
async def test_time_is_frozen_after_the_server_has_started(ritornello_server, freeze):
    app = ritornello.App()

    @app.function
    async def remind() -> list[str]:
        first = await app.step(today)
        await asyncio.sleep(0.01)
        await app.sleep("2d")
        return [first, await app.step(today)]

    with freeze(THEN) as frozen:
        async with ritornello_server.run(app) as running:
            with ritornello_server.faults.delay(0.01):
                run = await remind.start()
            await running.advance("1d")
            frozen.move_to(THEN + dt.timedelta(days=2))
            assert await run.result() == ["2020-02-03", "2020-02-05"]


@FREEZERS
def test_a_server_begins_at_the_frozen_time(freeze):
    app = ritornello.sync.App()

    @app.function
    def remind() -> str:
        app.sleep(dt.datetime.now(dt.UTC) + dt.timedelta(days=2))
        return app.step(today)

    with freeze(THEN), LocalServer() as server, server.run(app):
        assert remind.start().result() == "2020-02-03"
        assert (server.clock.now_ms / 1000 - THEN.timestamp()) // 86_400 == 2
