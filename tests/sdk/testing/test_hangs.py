"""A wait that cannot end fails, and names the cause."""

import asyncio

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import DeadlineExceeded

pytestmark = pytest.mark.live

app, sync_app = ritornello.App(), ritornello.sync.App()


@app.function
async def watch() -> None:
    app.emit("awake")
    await app.sleep("1h")
    app.restart()


@sync_app.function
def nap() -> None:
    sync_app.sleep("1h")


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr("ritornello.testing.running._BUSY_MAX_S", 2.0)
    monkeypatch.setattr("ritornello.testing.running._WAKE_UPS_MAX", 5)


async def test_the_result_of_an_endless_run(ritornello_server):
    async with ritornello_server.run(app):
        run = await watch.start()
        with pytest.raises(DeadlineExceeded, match="runs of watch still go on after"):
            await run.result()
        with pytest.raises(DeadlineExceeded, match="did not end within 10h"):
            await run.result("10h")


def test_following_a_sleeping_run(ritornello_server):
    with ritornello_server.run(sync_app):
        run = nap.start()
        with pytest.raises(DeadlineExceeded, match="`follow` does not let time pass"):
            list(run.follow())
        run.result()
        assert list(run.follow()) == []


async def test_a_follower_lives_while_time_passes(ritornello_server):
    async with ritornello_server.run(app) as running:
        chunks = (await watch.start()).follow()
        assert await anext(chunks) == "awake"
        following = asyncio.ensure_future(anext(chunks))
        for _ in range(6):
            await asyncio.sleep(0.5)
            await running.advance("10m")
        assert await following == "awake"
        with pytest.raises(DeadlineExceeded, match="has emitted nothing"):
            await anext(chunks)


@pytest.mark.parametrize("kind", [ritornello.App, ritornello.sync.App], ids=["asyncio", "sync"])
async def test_entering_while_connections_are_refused(ritornello_server, kind):
    scheduled = kind()

    async def tidy() -> None: ...

    def tidy_sync() -> None: ...

    def enter() -> None:
        with ritornello_server.run(scheduled):
            pytest.fail("entered")

    scheduled.function(every="1h")(tidy if kind is ritornello.App else tidy_sync)
    with ritornello_server.faults.refuse(), pytest.raises(TimeoutError, match="begin that fault"):
        if kind is ritornello.App:
            async with ritornello_server.run(scheduled):
                pytest.fail("entered")
        else:
            await asyncio.to_thread(enter)


def test_a_run_that_somebody_else_holds(ritornello_server, ritornello_sync_client):
    with (
        ritornello_sync_client.new("nap", key="mine") as session,
        ritornello_server.run(sync_app) as running,
    ):
        with pytest.raises(TimeoutError, match=r"busy: run mine of nap \(held outside"):
            running.advance(0)
        session.remove()
