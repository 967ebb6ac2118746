"""The test kit kills handlers, and runs many at a time."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

import ritornello.sync
from ritornello import Finish, Remove, Store
from ritornello.errors import LeaseLost

pytestmark = pytest.mark.live


@pytest.fixture
def app(ritornello_server):
    return ritornello.sync.App(ritornello_server.url)


def deliver(app, server, **options):
    """Deliver a session of `ship` with kills. Returns its view."""
    with server.run(app) as running:
        running.kill(**options)
        id = app.client().new("ship", after=0).id
        running.advance(0)
        return app.client().get(id)


def test_a_kill_repeats_only_the_work_that_is_not_skipped(app, ritornello_server, caplog):
    done = []

    @app.handler("ship", max_attempts=1)
    def ship(session):
        done.append("unguarded")
        for stage in ("paid", "printed"):
            if stage not in session.chunks:
                done.append(stage)
                with suppress(Exception):  # a crash cannot be caught
                    session.append(stage)
        return Finish(keep="1h")

    view = deliver(app, ritornello_server)
    assert done == ["unguarded", "paid", "unguarded", "printed", "unguarded"]
    assert (view.phase, view.attempts) == ("done", 1)
    assert not caplog.text


def test_a_killed_handler_saves_nothing_more(app, ritornello_server, caplog):
    @app.aio.handler("ship")
    async def ship(session):
        if session.chunks:
            return Store("1h")
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(session.append("paid"))
        finally:
            with suppress(LeaseLost):
                await session.append("cleaned up")

    assert deliver(app, ritornello_server).chunks == (b"paid",)
    assert not caplog.text


@pytest.mark.parametrize(("is_new", "calls"), [(False, 2), (True, 101)])
def test_a_change_in_each_attempt_does_not_kill_for_ever(is_new, calls, app, ritornello_server):
    numbers = count()

    @app.handler("ship")
    def ship(session):
        number = next(numbers)
        session.replace(str(number) if is_new else "started")
        return Finish(keep="1h")

    assert deliver(app, ritornello_server).phase == "done"
    assert next(numbers) == calls


def test_a_kill_without_effect_is_reported(app, ritornello_server):
    app.handler("ship")(lambda _: Store("1h"))
    with pytest.raises(AssertionError, match="no handler was killed"):
        deliver(app, ritornello_server)
    with ritornello_server.run(app) as running, pytest.raises(TypeError, match="without it"):
        running.kill("pay")


def test_handlers_beside_a_function_are_killed_on_request(app, ritornello_server):
    calls = []

    @app.function(cron="0 0 1 1 *")
    def clean_up() -> None: ...

    @app.handler("ship")
    def ship(session):
        calls.append(session.id)
        session.replace("paid")
        return Finish(keep="1h")

    with pytest.raises(AssertionError, match=r"call kill\(handlers=True\)"):
        deliver(app, ritornello_server)
    assert len(calls) == 1
    assert calls.count(deliver(app, ritornello_server, handlers=True).id) == 2


def test_more_handlers_run_at_a_time(app, ritornello_server):
    batch = asyncio.Barrier(30)

    @app.aio.handler("mail")
    async def mail(_):
        await batch.wait()
        return Remove()

    with pytest.raises(ValueError, match="concurrency is 0"):
        ritornello_server.run(app, concurrency=0)
    with ritornello_server.run(app, concurrency=30) as running:
        for _ in range(30):
            app.client().new("mail", after=0)
        running.advance(0)
        assert not list(app.client().list("mail"))


@pytest.mark.parametrize("after", [0, "1h"])
@pytest.mark.parametrize(
    "limits",
    [
        {},
        {"max_active": 1},
        {"max_active_per_group": 1},
        {"max_starts_per_minute": 1},
        {"max_starts_per_minute_per_group": 1},
        {"in_order": True},
    ],
    ids=str,
)
def test_time_passes_while_a_theme_is_paused(app, ritornello_server, limits, after):
    sent = []

    @app.handler("mail", **limits)
    def mail(session):
        sent.append(session.id)

    with ritornello_server.run(app) as running:
        app.client().pause_theme("mail")
        ids = [app.client().new("mail", group="ann", after=after).id for _ in range(3)]
        running.advance("2h")
        assert not sent
        app.client().resume_theme("mail")
        running.advance("5m")
        assert sorted(sent) == sorted(ids)
