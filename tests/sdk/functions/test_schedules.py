"""Functions that run on a schedule."""

import asyncio
import sys
import zoneinfo
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random

import pytest

import ritornello
from ritornello.functions.schedules.times import Schedule
from ritornello.testing import LocalServer
from tests.sdk.functions.working import in_a_task, stored, working
from tests.support.waiting import until

pytestmark = pytest.mark.live


MINUTE_MS = 60_000


def ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def test_cron_uses_the_time_zone() -> None:
    found = Schedule(None, "0 6 * * mon-fri", "Europe/Berlin", "once")
    friday = ms("2027-03-26T06:00+01:00")  # the clocks change on Sunday
    assert found.next_ms(friday, friday + 1) == ms("2027-03-29T06:00+02:00")


@pytest.mark.parametrize(
    ("cron", "first"),
    [
        ("@hourly", "2027-03-26T07:00+01:00"),
        ("@daily", "2027-03-27T00:00+01:00"),
        (" @Weekly", "2027-03-28T00:00+01:00"),
        ("@monthly", "2027-04-01T00:00+02:00"),
        ("@yearly", "2028-01-01T00:00+01:00"),
        ("*/60 * * * *", "2027-03-26T07:00+01:00"),
        ("*/20 * * * * *", "2027-03-26T06:10:20+01:00"),
        ("0 5 * * sat-7", "2027-03-27T05:00+01:00"),
        ("0 9 1 * mon", "2027-03-29T09:00+02:00"),
        ("0 9 */3 * mon", "2027-04-19T09:00+02:00"),
        ("0 0 31 2 1", "2028-02-07T00:00+01:00"),
    ],
)
def test_cron_has_the_usual_short_forms(cron: str, first: str) -> None:
    found = Schedule(None, cron, "Europe/Berlin", "once")
    assert found.first_ms(ms("2027-03-26T06:10+01:00")) == ms(first)


def test_a_time_that_occurs_twice_counts_once() -> None:
    found = Schedule(None, "30 2 * * *", "Europe/Berlin", "once")
    assert found.first_ms(ms("2027-10-31T02:10+02:00")) == ms("2027-10-31T02:30+02:00")
    assert found.first_ms(ms("2027-10-31T02:10+01:00")) == ms("2027-11-01T02:30+01:00")


def times_of(cron, zone, after_ms, end_ms):
    schedule = Schedule(None, cron, zone, "once")
    times = []
    while (after_ms := schedule.first_ms(after_ms)) < end_ms:
        times.append(after_ms)
    return times


@pytest.mark.parametrize(
    ("cron", "day", "expected"),
    [
        ("0 30 1 * * *", "2027-11-07", ["01:30-04:00"]),
        ("0 30 2 * * *", "2027-03-14", ["03:00-04:00"]),
        ("15 0,30 2,3 * * *", "2027-03-14", ["03:00:15-04:00", "03:30:15-04:00"]),
        ("5 */60 1 * * *", "2027-11-07", ["01:00:05-04:00", "01:00:05-05:00"]),
        ("5 */60 2 * * *", "2027-03-14", []),
    ],
)
def test_six_fields_follow_the_rule_for_clock_changes(cron, day, expected):
    found = times_of(cron, "America/New_York", ms(f"{day}T00:00Z"), ms(f"{day}T23:00Z"))
    assert found == [ms(f"{day}T{time}") for time in expected]


@pytest.mark.parametrize(
    "zone",
    [
        *("America/New_York", "Europe/Berlin", "Europe/Dublin", "Africa/Cairo"),
        *("America/Havana", "America/Santiago", "America/Nuuk"),  # around midnight
        *("Australia/Lord_Howe", "Antarctica/Troll"),  # by half an hour, and by two hours
        *("Pacific/Chatham", "America/St_Johns"),  # not a whole number of hours from UTC
    ],
)
def test_seconds_do_not_change_which_minutes_have_a_run(zone):
    random = Random(zone)
    days = [datetime(2024, 1, 1, tzinfo=UTC) + timedelta(days=n) for n in range(730)]
    offsets = {day: day.astimezone(zoneinfo.ZoneInfo(zone)).utcoffset() for day in days}
    nights = [day for day, following in pairwise(days) if offsets[day] != offsets[following]]
    assert len(nights) == 4

    for night in nights * 10:
        minute = random.choice(["0", "30", "59", "15,45", "*/20"])
        hour = random.choice(["0", "1", "2", "3", "23", "0-3", "*", "*/2"])
        seconds = sorted(random.sample([0, 1, 30, 59], random.randint(1, 2)))
        five = f"{minute} {hour} * * *"
        six = f"{','.join(map(str, seconds))} {five}"
        begin_ms = round(night.timestamp() * 1000) - 1
        end_ms = begin_ms + 36 * 60 * MINUTE_MS

        minutes = times_of(five, zone, begin_ms, end_ms)
        expected = [at_ms + 1000 * second for at_ms in minutes for second in seconds]
        assert times_of(six, zone, begin_ms, end_ms) == expected, (six, night)
        # A worker can begin at any time.
        now_ms = random.randrange(begin_ms, end_ms)
        later = [at_ms for at_ms in expected if at_ms > now_ms]
        assert times_of(six, zone, now_ms, end_ms) == later, (six, now_ms)


def test_missed_runs_are_made_up_for_once_or_not_at_all() -> None:
    at_ms, now_ms = 0, 35 * MINUTE_MS
    once, skip = (Schedule("10m", None, None, missed) for missed in ("once", "skip"))
    assert once.next_ms(at_ms, now_ms) == now_ms
    assert skip.next_ms(at_ms, now_ms) == now_ms + 10 * MINUTE_MS
    assert skip.is_skipped(at_ms, now_ms)
    assert not once.is_skipped(at_ms, now_ms)


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ({"cron": "0 25 * * *"}, "Bad hour"),
        ({"cron": "60 0 6 * * *"}, "Bad second"),
        ({"cron": "0 0 6 * * * 2030"}, "Wrong number of fields"),
        ({"cron": "0 6 * * mon-sun"}, "Bad day-of-week; .* sat-7 for sat-sun"),
        ({"cron": "0 0 6 ? * mon"}, r"Bad day-of-month; .* \* for \?"),
        ({"cron": "@reboot"}, "one of @hourly, @daily"),
        ({"cron": "*/90 * * * *"}, "more than the 60 minutes of an hour; use `every`"),
        ({"cron": "0 0 */36 * * *"}, "more than the 24 hours of a day"),
        ({"cron": "0 0 */20 2 1L"}, "no date matches"),
        ({"cron": "0 6 * * *", "zone": "Berlin"}, "unknown time zone 'Berlin'"),
        ({"cron": "0 6 * * *", "every": "1d"}, "either `every` or `cron`"),
        ({"zone": "Europe/Berlin"}, "either `every` or `cron`"),
        ({"every": 0.1}, "a second or more"),
        ({"every": "1d", "missed": "twice"}, "once or skip"),
    ],
)
def test_an_invalid_schedule_is_refused(app: ritornello.App, how: dict[str, str], why: str) -> None:
    with pytest.raises(ValueError, match=why):

        @app.function(**how)
        async def report() -> None: ...


async def test_a_schedule_continues_after_a_failed_run(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    clock = ritornello_server.clock
    runs: asyncio.Queue[float] = asyncio.Queue()

    @app.function(every="10m", max_attempts=1)
    async def report() -> None:
        await app.step(runs.put_nowait, clock.now_ms)
        if runs.qsize() == 2:
            raise ConnectionError

    async def planned(count: int) -> int:
        """Wait until there were `count` runs, and return the time of the next one."""
        client = await app._opened()
        async with asyncio.timeout(60):
            while True:
                found = [one async for one in client.list("report")]
                if runs.qsize() == count and found[0].phase == "stored":
                    assert len(found) == 1
                    return found[0].due_ms or 0
                await asyncio.sleep(0.005)

    async with working(app), working(app):
        for count in (1, 2, 3):
            begun_ms = clock.now_ms
            due_ms = await planned(count)
            assert abs(due_ms - begun_ms - 10 * MINUTE_MS) < 5_000
            clock.advance(600)


async def test_one_run_makes_up_for_all_missed_runs(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    runs: list[int] = []

    @app.function(every="10m")
    async def report() -> None:
        await app.step(runs.append, ritornello_server.clock.now_ms)
        await app.sleep(1.5)

    async with ritornello_server.run(app) as running:
        await running.advance("1m")
    ritornello_server.clock.advance(3600)
    async with ritornello_server.run(app) as running:
        await running.advance("9m")
    assert len(runs) == 2


async def test_a_late_round_has_the_latest_time_of_its_schedule(app, ritornello_server):
    times = []

    @app.function(cron="0 * * * *", deadline="10m")
    async def report():
        await app.step(times.append, ritornello.current_run().scheduled)

    clock = ritornello_server.clock
    async with ritornello_server.run(app) as running:
        await running.advance("1h")
    # Half past an hour, so the deadline must not count from the time of the schedule.
    clock.advance(times[0].timestamp() + 100.5 * 3600 - clock.now_ms / 1000)
    async with ritornello_server.run(app) as running:
        await running.advance("1m")
    assert times[1:] == [times[0] + timedelta(hours=100)]


async def test_a_round_after_a_long_one_has_its_time_and_no_failures(app, ritornello_server):
    times = []

    def fail_once():
        if ritornello.current_run().attempt == 1:
            raise ConnectionError

    @app.function(cron="0 * * * *")
    async def report():
        scheduled = ritornello.current_run().scheduled
        await app.step(times.append, scheduled)
        if scheduled == times[0]:
            await app.sleep("150m")
            await app.step(fail_once)

    async with ritornello_server.run(app) as running:
        await running.advance("5h")
        rounds = [found async for found in report.runs(ended=True)]
    assert [time - times[0] for time in times[:3]] == [timedelta(hours=n) for n in (0, 2, 3)]
    assert [found.failures for found in reversed(rounds)][:3] == [1, 0, 0]


async def test_an_interrupted_run_is_not_skipped(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    begun, done = asyncio.Event(), asyncio.Event()

    async def write() -> None:
        if begun.is_set():
            done.set()
        begun.set()
        await done.wait()

    @app.function(every="1h", missed="skip")
    async def report() -> None:
        await app.step(write)

    async with in_a_task(app.worker(options=ritornello.WorkerOptions(grace_s=0))):
        await begun.wait()
        ritornello_server.clock.advance(300)
    async with working(app), asyncio.timeout(60):
        await done.wait()


async def test_a_parked_schedule_is_logged(
    app: ritornello.App, caplog: pytest.LogCaptureFixture
) -> None:
    @app.function(every="10m")
    async def report() -> None: ...

    client = await app._opened()
    await client.new("report", '{"function": "report"}', key="schedule", after=0)
    async with client.acquire("report", wait=5) as session:
        await session.park("no\nprinter")
    async with working(app):
        await until(lambda: "ritornello runs unpark report/schedule" in caplog.text)
    assert "the schedule of report is parked: no\N{REPLACEMENT CHARACTER}printer; " in caplog.text


async def test_a_run_that_has_the_key_of_the_schedule_is_logged(
    app: ritornello.App, caplog: pytest.LogCaptureFixture
) -> None:
    @app.function(every="10m")
    async def report() -> None: ...

    await (await app._opened()).new("report", '{"function": "report"}', key="schedule", after="1d")
    async with working(app):
        await until(lambda: "another run has the key schedule" in caplog.text)


async def test_a_schedule_stays_consistent_when_a_worker_dies(
    ritornello_server: LocalServer,
) -> None:
    for month in (6, 5):
        app = ritornello.App(ritornello_server.url)

        @app.function(cron=f"0 0 2 {month} *")
        async def report() -> None: ...

        with ritornello_server.faults.withhold(of=("replace", "txn")) as fault:
            task = asyncio.ensure_future(app.worker().run())
            if month == 6:
                await (await report.start()).result(timeout=60)
            else:
                await until(lambda fault=fault: fault.happened)
            task.cancel()
            await asyncio.wait([task])
        async with await app._opened() as client:
            view = await client.get(("report", "schedule"))
    assert view.json()[0]["at"] == pytest.approx(view.due_ms, abs=5_000)


async def test_a_new_schedule_replaces_the_old_one(
    ritornello_server: LocalServer,
) -> None:
    for month in (1, 2, 3):
        app = ritornello.App(ritornello_server.url)

        @app.function(cron=f"0 0 2 {month} *")
        async def report() -> None: ...

        async with working(app), asyncio.timeout(60):
            client = await app._opened()
            found: list[int] = []
            while found != [month]:
                dues = [one.due_ms async for one in client.list("report") if one.due_ms]
                found = [datetime.fromtimestamp(one / 1000, UTC).month for one in dues]


@pytest.fixture
def _no_time_zone_data(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the time zone data, which small container images lack."""
    for name in ("tzdata", *(one for one in sys.modules if one.startswith("tzdata."))):
        monkeypatch.setitem(sys.modules, name, None)
    zoneinfo.reset_tzpath(to=[])
    zoneinfo.ZoneInfo.clear_cache()
    yield
    zoneinfo.reset_tzpath()


@pytest.mark.usefixtures("_no_time_zone_data")
async def test_programs_can_start_runs_without_time_zone_data(app: ritornello.App) -> None:
    @app.function(cron="0 6 * * *", zone="Europe/Berlin")
    async def report() -> None: ...

    async with await app._opened():
        await report.start()
        with pytest.raises(ValueError, match=r"schedule in Europe/Berlin needs: .* tzdata"):
            await app.worker().run()
    with pytest.raises(ValueError, match="Bad hour"):
        app.function(cron="0 25 * * *", zone="Europe/Berlin", name="other")(report.__wrapped__)


@pytest.mark.usefixtures("_no_time_zone_data")
@pytest.mark.parametrize("zone", [None, "UTC"])
async def test_utc_needs_no_time_zone_data(app: ritornello.App, zone: str | None) -> None:
    @app.function(cron="0 6 * * *", zone=zone)
    async def report() -> None: ...

    async with working(app):
        await (await report.start()).result(timeout=60)
        view = await stored(app, await report.get("schedule"))
    assert datetime.fromtimestamp(round(view.due_ms / MINUTE_MS) * 60, UTC).hour == 6


async def test_programs_can_start_runs_without_cronsim(
    app: ritornello.App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "cronsim", None)

    @app.function(cron="0 6 * * *")
    async def report() -> None: ...

    async with await app._opened():
        await report.start()
        with pytest.raises(ValueError, match="install it where workers run"):
            await app.worker().run()


def test_a_run_that_is_years_away_is_planned(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function(every="1000d")
    def renew() -> None: ...

    with ritornello_server.run(app) as running:
        running.advance(1)
        assert renew.get("schedule").status().phase == "planned"
