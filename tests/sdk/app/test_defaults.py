"""What handlers get without any option."""

import asyncio
from datetime import timedelta

import aiohttp
import pytest

import ritornello.sync
from ritornello import Finish, Later, Remove, Store
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.fixture
def app(ritornello_server):
    return ritornello.sync.App(ritornello_server.url)


def allow_themes(server, count):
    async def patch():
        async with aiohttp.ClientSession(server.url, raise_for_status=True) as http:
            await http.patch("/v1/cluster/limits", json={"themes": count})

    asyncio.run(patch())


def fail(_):
    raise KeyError


@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.parametrize(("options", "is_parked"), [({}, True), ({"max_attempts": 0}, False)])
def test_the_twentieth_failure_parks(app, ritornello_server, batch, options, is_parked):
    app.handler("mail", batch=batch, **options)(fail)
    with ritornello_server.run(app) as running:
        job = app.client().new("mail", after=0)
        running.advance("16h")
        view = app.client().get(job.id)
    assert (view.phase == "parked", view.attempts == 20) == (is_parked, is_parked)


@pytest.mark.parametrize("batch", [None, 10])
def test_a_result_can_be_read(app, ritornello_server, batch):
    app.handler("mail", batch=batch)(lambda _: Finish("sent"))
    with ritornello_server.run(app) as running:
        job = app.client().new("mail", after=0)
        running.advance("23h")
        assert app.client().get(job.id).data == b"sent"


@pytest.mark.parametrize("batch", [None, 10])
def test_a_theme_without_room_holds_back_only_itself(app, ritornello_server, batch, caplog):
    limits_seen = []

    @app.handler("new", batch=batch, max_active=10)
    def note_limit(_):
        limits_seen.append(client.theme("new").policy.max_active)
        return Remove()

    app.handler("old")(lambda _: Finish())
    client = app.client()
    job = client.new("old", after=0)
    allow_themes(ritornello_server, 1)
    with app.working():
        assert client.get(job.id, wait=30).phase == "done"
        assert "takes no work of new" in caplog.text

        allow_themes(ritornello_server, 2)
        client.new("new", after=0)
        until_sync(lambda: limits_seen)
    assert limits_seen == [10]


@pytest.mark.parametrize("postpone", [Store, Later])
def test_dates_follow_the_clock_of_a_test(app, ritornello_server, postpone):
    times = []

    @app.handler("daily")
    def daily(_):
        times.append(app.now())
        verdict = postpone(app.now() + timedelta(days=1))
        if isinstance(verdict, Later):
            raise verdict
        return verdict

    with ritornello_server.run(app) as running:
        running.advance("30d")
        start = app.now()
        app.client().new("daily", after=start + timedelta(days=1))
        running.advance("8d1h")
    assert [round((time - start) / timedelta(hours=1)) for time in times] == [*range(24, 193, 24)]
