"""Limits, pauses and time limits in the code of functions."""

import asyncio
import logging
import threading
from collections import Counter
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello import Later
from ritornello.errors import BadRequest, RunParked
from ritornello.functions.options import RANGES
from ritornello.testing import LocalServer
from tests.sdk.functions.working import in_background

pytestmark = pytest.mark.live


def app_with(**options: Any) -> ritornello.App:
    app = ritornello.App()

    @app.function(**options)
    async def ship() -> None: ...

    return app


async def deploy(server: LocalServer, **options: Any) -> ritornello.ThemeView:
    """Start a worker with these options, and return the theme when the cluster has them."""
    app = app_with(**options)
    async with server.run(app), server.client() as client, asyncio.timeout(30):
        (definition,) = app._definitions
        while (theme := await client.theme("ship")).defaults != definition.defaults:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.01)
        return theme


async def test_workers_bring_their_limits(ritornello_server: LocalServer) -> None:
    theme = await deploy(
        ritornello_server,
        repeat_ms="1s",
        repeat_cap_ms="1m",
        max_active=20,
        max_active_per_group=2,
        max_starts_per_minute=600,
    )
    policy = theme.policy
    assert (policy.repeat_ms, policy.repeat_cap_ms, policy.backoff) == (1000, 60_000, "exponential")
    assert (policy.max_active, policy.max_active_per_group) == (20, 2)
    assert (policy.max_starts_per_minute, theme.manual) == (600, ())


async def test_a_limit_that_leaves_the_code_leaves_the_cluster(
    ritornello_server: LocalServer,
) -> None:
    await deploy(ritornello_server, max_active=20, repeat_ms="2h")
    policy = (await deploy(ritornello_server, repeat_ms="2h")).policy
    assert (policy.max_active, policy.repeat_ms) == (0, 7_200_000)
    assert (await deploy(ritornello_server)).policy.repeat_ms == 10_000


@pytest.mark.parametrize("by_hand", [0, 5, 20])
async def test_what_an_operator_sets_wins(ritornello_server: LocalServer, by_hand: int) -> None:
    await deploy(ritornello_server, max_active=20)
    async with ritornello_server.client() as client:
        await client.set_policy("ship", max_active=by_hand)
        for in_code in (5, 50):
            theme = await deploy(ritornello_server, max_active=in_code)
            assert (theme.policy.max_active, theme.manual) == (by_hand, ("max_active",))
        theme = await client.reset_policy("ship", "max_active")
        assert (theme.policy.max_active, theme.manual) == (50, ())


async def test_settings_from_before_the_first_worker_stay(ritornello_server: LocalServer) -> None:
    async with ritornello_server.client() as client:
        await client.set_policy("ship", max_active=3)
    theme = await deploy(ritornello_server, max_active=20, max_active_per_group=2)
    assert (theme.policy.max_active, theme.policy.max_active_per_group) == (3, 2)


async def test_the_limit_counts_for_the_first_runs(ritornello_server: LocalServer) -> None:
    app = ritornello.App(ritornello_server.url)
    busy: Counter[str] = Counter()
    most: Counter[str] = Counter()

    async def call(customer: str) -> None:
        busy[customer] += 1
        most[customer] = max(most[customer], busy[customer])
        await asyncio.sleep(0.01)
        busy[customer] -= 1

    @app.function(max_active_per_group=2)
    async def ship(customer: str) -> None:
        await app.step(call, customer)

    runs = await ship.start_many([("ann",)] * 6 + [("bob",)] * 6, group=lambda one: one)
    async with ritornello_server.run(app):
        for run in runs:
            await run.result()
    assert most.keys() == {"ann", "bob"}
    assert max(most.values()) == 2


async def test_a_test_advances_its_clock_for_a_pace(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function(max_starts_per_minute=2)
    async def ship() -> int:
        return ritornello_server.clock.now_ms

    async with ritornello_server.run(app):
        times_ms = [await run.result() for run in await ship.start_many([()] * 3)]
    assert times_ms[-1] - times_ms[0] == pytest.approx(60_000, abs=1000)


async def test_each_group_has_its_own_rate(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function(max_starts_per_minute_per_group=2)
    async def ship(_customer: str) -> int:
        return ritornello_server.clock.now_ms

    async with ritornello_server.run(app):
        begun_ms = ritornello_server.clock.now_ms
        runs = await ship.start_many([("ann",)] * 3 + [("bob",)] * 2, group=lambda name: name)
        waits_s = [round((await run.result() - begun_ms) / 1000) for run in runs]
    assert waits_s == [0, 30, 60, 0, 30]


async def test_a_worker_does_not_start_without_its_limits(
    app: ritornello.App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(RANGES, "max_starts_per_minute", (0, 2_000_000))  # more than nodes accept

    @app.function(max_starts_per_minute=2_000_000)
    async def ship() -> None: ...

    with pytest.raises(BadRequest, match=r"cannot set the limits of ship: .*max_starts_per_minute"):
        await app.worker().run()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"max_active": -1}, "max_active is -1; it must be a whole number from 0"),
        ({"max_active_per_group": "2"}, "max_active_per_group is '2'"),
        ({"repeat_ms": "soon"}, "repeat_ms is 'soon'; it must be a whole number of milliseconds"),
        ({"repeat_ms": "1h", "repeat_cap_ms": "1m"}, "repeat_cap_ms is '1m', which is less than"),
        ({"in_order": "false"}, "in_order is 'false'; it must be True or False"),
        ({"timeout": 0}, "timeout is 0"),
    ],
)
def test_wrong_options_are_refused(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        app_with(**options)


async def test_an_attempt_that_takes_too_long_fails(
    app: ritornello.App, ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    calls: list[None] = []

    async def hang() -> None:
        calls.append(None)
        await asyncio.Event().wait()

    @app.function(timeout="200ms", max_attempts=2)
    async def ship() -> None:
        await app.step(hang)

    with caplog.at_level(logging.WARNING):
        async with ritornello_server.run(app):
            run = await ship.start()
            with pytest.raises(RunParked, match=r"2 failures .* with not done within 0\.2 s"):
                await run.result()
    assert 1 <= len(calls) <= 2  # on a busy machine, an attempt may end before its step
    assert "was interrupted, and has failed" in caplog.text


def test_a_blocked_thread_does_not_keep_its_run(ritornello_server: LocalServer) -> None:
    app, release = ritornello.sync.App(ritornello_server.url), threading.Event()
    calls: list[None] = []

    def ask() -> str:
        calls.append(None)
        if len(calls) == 1:
            release.wait(60)
            return "too late"
        return "in time"

    @app.function(timeout=1, repeat_ms=0)
    def ship() -> str:
        return app.step(ask)

    with in_background(app.worker(2)):
        try:
            assert ship.start().result(timeout=50) == "in time"
        finally:
            release.set()


@pytest.mark.parametrize("is_for_group", [False, True])
async def test_a_provider_can_pause_a_run_or_its_group(
    app: ritornello.App, ritornello_server: LocalServer, *, is_for_group: bool
) -> None:
    calls: list[str] = []

    def call(order: str) -> None:
        calls.append(order)
        if order == "ann-1" and calls.count(order) <= 3:
            raise Later("5m", "too many requests", group=is_for_group)

    @app.function(max_attempts=1, final=Exception)
    async def ship(order: str) -> None:
        await app.step.options(max_attempts=2)(call, order)

    async with ritornello_server.run(app) as running:
        first = await ship.start("ann-1", group="ann")
        await running.advance(0)
        second = await ship.start("ann-2", group="ann")
        await ship.start("bob-1", group="bob")
        await running.advance(0)
        assert sorted(calls) == ["ann-1", *([] if is_for_group else ["ann-2"]), "bob-1"]
        status = await first.status()
        assert (status.phase, status.failures) == ("sleeping", 0)
        await second.result()
        await first.result()
    assert Counter(calls) == {"ann-1": 4, "ann-2": 1, "bob-1": 1}


@pytest.mark.parametrize("form", ["120", " 120 ", "2m", "date"])
async def test_later_takes_the_header_retry_after(
    app: ritornello.App, ritornello_server: LocalServer, form: str
) -> None:
    then = datetime.now(UTC) + timedelta(seconds=120)

    @app.function
    async def ship() -> None:
        raise Later(format_datetime(then, usegmt=True) if form == "date" else form, group=True)

    async with ritornello_server.run(app) as running:
        run = await ship.start()
        await running.advance(0)
        assert (await run.status()).due_ms == pytest.approx(then.timestamp() * 1000, abs=60_000)


async def test_a_scheduled_run_that_continues_later_is_not_missed(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    keys: list[str] = []

    def fetch() -> None:
        keys.append(ritornello.step_key())
        if len(keys) == 1:
            raise Later("30m")

    @app.function(every="1d", missed="skip")
    async def report() -> None:
        await app.step(fetch)

    async with ritornello_server.run(app) as running:
        await running.advance()
        await running.advance("1h")
    assert keys == [keys[0]] * 2


async def test_a_canary_loosens_no_limit_and_leaves_nothing_behind(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    stable = app_with(in_order=True, max_active=3, repeat_ms="1s")
    canary = app_with(max_active=4, max_active_per_group=1, repeat_ms="2s")
    async with ritornello_server.run(stable), ritornello_server.client() as client:
        before = (await client.theme("ship")).defaults
        async with ritornello_server.run(canary):
            during = (await client.theme("ship")).defaults
        assert (await client.theme("ship")).defaults == before
    assert during == before | {"max_active_per_group": 1, "repeat_ms": 2000}
    assert "administrator" not in caplog.text


async def test_a_worker_works_until_its_schedule_has_capacity(app, ritornello_server, caplog):
    @app.function(every="1h", keep=0)
    async def report() -> None:
        await app.step(keys.append, ritornello.current_run().key)

    keys: list[str] = []
    async with ritornello_server.client() as client:
        await client.set_policy("report", max_sessions=1)
    await report.start(key="backlog")
    async with asyncio.timeout(30), ritornello_server.run(app) as running:
        await running.advance("10m")
        await running.advance(0)
    assert keys == ["backlog", "schedule"]
    assert "cannot plan the schedule of report yet" in caplog.text
