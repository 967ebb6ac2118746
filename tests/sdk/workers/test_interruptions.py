"""Sessions and runs keep their place in the queue if their worker stops or dies."""

import pytest

import ritornello.sync
from ritornello import WorkerOptions
from tests.sdk.apps import connections_of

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
