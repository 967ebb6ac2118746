"""Leases, timeouts and runs while the machine is suspended."""

import asyncio
import threading
import time

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import LeaseLost
from ritornello.testing import LocalServer
from tests.support.suspends import suspend
from tests.support.waiting import PATIENCE_S, until, until_sync

pytestmark = pytest.mark.live


LEASE_S = 30.0
NIGHT_S = 8 * 3600


@pytest.mark.parametrize("has_asked", [False, True])
async def test_a_lease_that_expired_during_a_suspend_is_lost_at_once(
    has_asked: bool, ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ritornello_server.client() as client, ritornello_server.client() as reader:
        session = await client.new("pack", b"1")
        assert 0 < session.lease_remaining <= LEASE_S
        suspend(monkeypatch, LEASE_S + 1)
        if has_asked:
            assert session.lease_remaining == 0
            assert (session.is_held, session.is_lost) == (False, True)
        with pytest.raises(LeaseLost, match="the lease expired"):
            await session.append(b"2")
        assert session.is_lost
        assert (await reader.get(session.id)).data == b"1"


def test_a_lease_survives_a_short_suspend(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ritornello_server.sync_client() as client, client.new("pack") as session:
        suspend(monkeypatch, LEASE_S / 2)
        assert session.lease_remaining <= LEASE_S / 2
        session.append(b"1")
        assert session.lease_remaining > LEASE_S / 2
        session.remove()


async def test_a_worker_does_not_end_a_session_that_expired_during_a_suspend(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ritornello_server.client() as client, ritornello_server.client() as reader:
        worker = ritornello.Worker(client)

        @worker.handler("pack")
        async def pack(session: ritornello.Session) -> ritornello.Remove:
            assert session.is_held
            suspend(monkeypatch, LEASE_S + 1)
            worker.stop()
            return ritornello.Remove()

        created = await client.new("pack", after=0)
        await worker.run()
        assert (await reader.get(created.id)).attempts == 1


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_step_spans_a_suspend(
    is_async: bool, ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, done = ritornello.sync.App(ritornello_server.url), []
    loop = asyncio.get_running_loop()

    def sleep_over() -> None:
        done.append("slept")
        suspend(monkeypatch, NIGHT_S)

    async def sleep_over_with_timers() -> None:
        sleep_over()
        with monkeypatch.context() as patch:  # as on Windows
            patch.setattr(loop, "time", lambda: time.monotonic() + 601)
            await asyncio.sleep(0.01)

    @app.function(max_attempts=1, timeout="1h")
    def blocking() -> None:
        app.step(sleep_over)
        app.step(done.append, "next")

    @app.aio.function(max_attempts=1, timeout="1h")
    async def waiting() -> None:
        await app.aio.step.options(timeout=600)(sleep_over_with_timers)
        await app.aio.step(done.append, "next")

    async with app.aio.working():
        run = await (waiting if is_async else blocking.aio).start()
        await run.result()
    assert done == ["slept", "next"]


@pytest.mark.usefixtures("shown")
def test_no_step_begins_if_the_cluster_has_taken_the_run_during_a_suspend(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, done, has_ended = ritornello.sync.App(ritornello_server.url), [], threading.Event()

    @app.function(max_attempts=1)
    def pay() -> None:
        ritornello_server.faults.withhold(of="lease_lost")
        ritornello_server.clock.advance(LEASE_S + 2, heartbeats=False)
        suspend(monkeypatch, NIGHT_S)
        try:
            app.step(done.append, "paid")
        finally:
            has_ended.set()

    with app.working():
        pay.start()
        assert has_ended.wait(PATIENCE_S)
    assert not done


def test_an_answer_that_is_lost_in_a_suspend_is_no_failure(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, done = ritornello.sync.App(ritornello_server.url), []

    @app.function
    def child() -> None:
        app.step(done.append, "child")

    @app.function(max_attempts=1)
    def parent() -> None:
        child.start().result()

    with app.working():
        fault = ritornello_server.faults.withhold(of="txn")
        run = parent.start()
        until_sync(lambda: fault.is_over and done)
        suspend(monkeypatch, NIGHT_S)
        ritornello_server.faults.cut()
        run.result(timeout=PATIENCE_S)
    assert done == ["child"]


@pytest.mark.parametrize("of_many", [False, True])
async def test_a_result_outlasts_a_stop_of_its_process(ritornello_server, monkeypatch, of_many):
    app = ritornello.App(ritornello_server.url)

    @app.function
    async def ship():
        return "shipped"

    async with app.working():
        run = await ship.start()
        await run.result()
    fault = ritornello_server.faults.withhold(of="get")
    result = asyncio.ensure_future(app.results([run]) if of_many else run.result())
    await until(lambda: fault.is_over)
    clock_gettime = time.clock_gettime  # unlike in a suspend, all clocks go on
    monkeypatch.setattr(time, "clock_gettime", lambda number: clock_gettime(number) + 100)
    assert await result == (["shipped"] if of_many else "shipped")
