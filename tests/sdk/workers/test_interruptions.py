"""Sessions and runs keep their place in the queue if their worker stops or dies."""

import asyncio

import pytest

import ritornello.sync
from ritornello import WorkerOptions
from ritornello.errors import ClientClosed, LeaseLost
from ritornello.limits import Options
from tests.sdk.apps import connections_of
from tests.support.waiting import until

pytestmark = pytest.mark.live


def test_sessions_keep_their_place_after_a_stop_and_an_expired_lease(ritornello_server):
    keys = list("abcdef")
    with ritornello_server.sync_client() as client:
        for key in keys:
            client.new("ship", key=key, after=0)
            ritornello_server.clock.advance(1)
        for session in client.acquire_many("ship", 2):
            session.store(cause="shutdown")

        held = client.acquire_many("ship", 3)
        assert [session.key for session in held] == keys[:3]
        ritornello_server.clock.advance(31, heartbeats=False)
        held += client.acquire_many("ship", 6)
        assert [session.key for session in held[3:]] == keys


def test_a_run_keeps_its_place_in_a_deployment(ritornello_server):
    app = ritornello.sync.App(ritornello_server.url)
    shipped = []

    @app.function
    def ship(order: int) -> None:
        app.step(old_worker.stop)
        app.step(shipped.append, order)

    with connections_of(app):
        runs = [ship.start(order) for order in range(4)]
        ritornello_server.clock.advance(1)
        old_worker = app.worker(options=WorkerOptions(concurrency=1))
        old_worker.run()
        assert not shipped
        with app.working(concurrency=1):
            for run in runs:
                run.result()
    assert shipped == [0, 1, 2, 3]


async def test_a_stop_during_an_outage_is_no_failure_of_the_handler(ritornello_server, caplog):
    begun = asyncio.Event()
    handled = []
    async with ritornello.Client(ritornello_server.url, options=Options(close_s=1)) as client:
        worker = ritornello.Worker(client, options=WorkerOptions(grace_s=0))
        worker.on_handled(handled.append)

        @worker.handler("mail")
        async def mail(session):
            try:
                begun.set()
                await asyncio.Event().wait()
            finally:
                await until(lambda: outage.happened)  # the worker has given the session back
                await session.append("too late")

        created = await client.new("mail", after=0)
        with ritornello_server.faults.withhold(of="store") as outage:
            working = asyncio.create_task(worker.run())
            await begun.wait()
            worker.stop()
            await until(lambda: handled)
        await working
        assert [end.cause for end in (await client.get(created.id)).history] == ["shutdown"]

    assert isinstance(handled[0].error, LeaseLost | ClientClosed)
    assert "handler failed" not in caplog.text
