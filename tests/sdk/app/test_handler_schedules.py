"""Handlers with `every` or `cron`."""

import threading
from datetime import datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

import ritornello.sync
from ritornello import Later, Park, Remove
from ritornello.cli.processes.work_selection import choose

BERLIN = ZoneInfo("Europe/Berlin")


@pytest.fixture
def app():
    return ritornello.sync.App()


def saturday_before_the_change(now, month):
    """Midnight before the last Sunday of that month, in the next year."""
    last = datetime(now.year + 1, month, 31, tzinfo=BERLIN)
    return last - timedelta(days=last.isoweekday() % 7 + 1)


@pytest.mark.live
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("month", "times"),
    [
        (3, ["Sat 02:30+0100", "Sun 03:00+0200", "Mon 02:30+0200"]),  # 02:30 does not exist
        (10, ["Sat 02:30+0200", "Sun 02:30+0200", "Mon 02:30+0100"]),  # 02:30 occurs twice
    ],
)
def test_cron_runs_once_a_day_across_a_clock_change(app, ritornello_server, is_async, month, times):
    seen = []

    def cleanup(_session, scheduled: datetime):
        assert app.now() - scheduled < timedelta(seconds=1)
        seen.append(f"{scheduled:%a %H:%M%z}")

    async def cleanup_async(_session, scheduled: datetime):
        seen.append(f"{scheduled:%a %H:%M%z}")

    define = (app.aio if is_async else app).handler(
        "cleanup", cron="30 2 * * *", zone="Europe/Berlin"
    )
    define(cleanup_async if is_async else cleanup)
    with ritornello_server.run(app, schedules=False) as running:
        running.advance(saturday_before_the_change(app.now(), month))
    with ritornello_server.run(app) as running:
        running.advance("3d")
    assert seen == times


@pytest.mark.live
def test_jobs_never_overlap_and_a_parked_one_does_not_end_the_schedule(app, ritornello_server):
    ids, verdicts = [], [Later("150m"), Park("broken")]

    @app.handler("cleanup", every="1h")
    def cleanup(session):
        ids.append(session.id)
        if verdicts:
            raise verdicts.pop(0)

    with ritornello_server.run(app, schedules=[cleanup]) as running:
        running.advance("10h")
        assert app.client().get(ids[0]).phase == "parked"
    assert ids[0] == ids[1]
    assert len(set(ids)) == len(ids) - 1 > 5


@pytest.mark.live
@pytest.mark.parametrize("is_async", [False, True])
def test_a_round_fails_only_if_its_job_is_parked(app, ritornello_server, is_async):
    verdicts = [Park("broken"), Remove(), "a result"]

    def cleanup(_session):
        return verdicts.pop(0) if verdicts else None

    async def cleanup_async(session):
        return cleanup(session)

    define = (app.aio if is_async else app).handler("cleanup", every="1h")
    define(cleanup_async if is_async else cleanup)
    with ritornello_server.run(app) as running:
        running.advance("4h")
        *later, first = app.runs("schedule.cleanup", ended=True)
    assert (first.phase, first.failures) == ("failed", 1)
    assert "RunParked" in first.error
    assert len(later) > 2
    assert {(one.phase, one.failures) for one in later} == {("returned", 0)}


@pytest.mark.live
def test_unparked_jobs_run_one_at_a_time(app, ritornello_server):
    client = app.client()
    parked = []
    is_fixed = threading.Event()
    has_begun = threading.Event()
    may_end = threading.Event()

    @app.handler("billing", every="1h")
    def bill(session):
        if not is_fixed.is_set():
            parked.append(session.id)
            raise Park("broken")
        has_begun.set()
        may_end.wait(50)

    with ritornello_server.run(app) as running:
        running.advance("3h")
        is_fixed.set()
        for id in parked:
            client.unpark(id)
        assert has_begun.wait(50)
        phases = [client.get(id, wait=0.1).phase for id in parked]
        may_end.set()
        assert {client.get(id, wait=50).phase for id in parked} == {"done"}
    assert len(phases) > 2
    assert phases.count("active") == 1


@pytest.mark.live
@pytest.mark.parametrize(("missed", "count"), [("once", 1), ("skip", 0)])
def test_missed_times_are_made_up_for_once_or_not_at_all(app, ritornello_server, missed, count):
    times = []

    @app.handler("cleanup", every="1h", missed=missed)
    def cleanup(_session, scheduled: datetime):
        times.append(scheduled)

    with ritornello_server.run(app) as running:
        running.advance("2h")
    assert {later - earlier for earlier, later in pairwise(times)} == {timedelta(hours=1)}

    times.clear()
    ritornello_server.clock.advance("330m")
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert len(times) == count


@pytest.mark.live
def test_kill_still_kills_the_handlers_of_an_app_with_a_schedule(app, ritornello_server):
    calls = []

    @app.handler("cleanup", every="1d")
    def cleanup(session):
        calls.append(len(session.chunks))
        if "listed" not in session.chunks:
            session.append("listed")

    with ritornello_server.run(app) as running:
        running.kill()
        running.advance("1d")
    assert calls[:2] == [0, 1]


def test_choosing_a_theme_chooses_its_schedule(app):
    app.handler("cleanup", every="1h")(lambda _: None)
    app.handler("other", every="1h")(lambda _: None)
    choose(app._parts, ["cleanup"], [])
    assert {work.name for work in app._parts.served} == {"cleanup", "schedule.cleanup"}


def counts(_session, _count: int): ...


@pytest.mark.parametrize(
    ("theme", "options", "message"),
    [
        ("a", {"every": "1h"}, "its payload is the scheduled time"),
        ("a", {"zone": "UTC", "payload": datetime}, "either `every` or `cron`"),
        ("a", {"missed": "skip", "payload": datetime}, "either `every` or `cron`"),
        ("a", {"every": "1h", "max_active_per_group": 2}, "must not overlap"),
        ("a" * 95, {"every": "1h"}, "choose a shorter theme"),
    ],
)
def test_a_wrong_schedule_defines_nothing(app, theme, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        app.handler(theme, **options)(counts)
    assert not app._parts.work
