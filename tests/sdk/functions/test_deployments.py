"""Schedules while workers have different code."""

import asyncio
from contextlib import ExitStack, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import ritornello
from ritornello.errors import SessionNotFound
from ritornello.functions.replay_check import Checker
from ritornello.testing import LocalServer
from tests.sdk.functions.generator.deployments import play
from tests.sdk.functions.rounds import HOUR_MS, call_of, work_for
from tests.sdk.functions.working import working
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


HANDED_BACK = "it waits for a worker that has its schedule"


def release(name: str, done: list[str], sleep: Any = 0, **how: Any) -> ritornello.sync.App:
    app = ritornello.sync.App()

    class Log:  # so that steps have the same arguments in all releases
        def write(self, what: str) -> None:
            done.append(f"{what} by {name}")

    @app.function(**how)
    def report() -> None:
        app.step(Log().write, "begun")
        if sleep:
            app.sleep(sleep)
            app.step(Log().write, "ended")

    return app


def view_of(server: LocalServer) -> ritornello.SessionView:
    with server.sync_client() as client:
        return client.get(("report", "schedule"))


def test_a_worker_without_the_schedule_hands_a_run_back_but_finishes_one_that_has_begun(
    ritornello_server: LocalServer,
) -> None:
    done: list[str] = []
    old, new = release("old", done, "1m"), release("new", done, "1m", every="1h", max_attempts=1)
    work_for(ritornello_server, new, 0)
    work_for(ritornello_server, old, 65)
    assert done == ["begun by new", "ended by old"]
    work_for(ritornello_server, new, 1)
    assert call_of(ritornello_server, "report")["last"]["outcome"] == "returned"

    ritornello_server.clock.advance("1h")
    work_for(ritornello_server, old, 4)
    last = view_of(ritornello_server).history[-1]
    assert (last.cause, last.reason, last.times) == ("requested", HANDED_BACK, 5)
    work_for(ritornello_server, new, 1)
    assert done[2:] == ["begun by new"]


def test_code_without_the_schedule_is_checked_against_a_run_that_has_begun(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.sync.App()
    app.function(name="report")(lambda: app.receive("other"))
    for time_s, is_obstacle in ((0, True), (61, False)):
        work_for(ritornello_server, release("old", [], "1m", every="1h"), time_s)
        (obstacle,) = Checker(app._definitions[0]).check([view_of(ritornello_server)])
        assert (obstacle is not None) == is_obstacle


def test_a_schedule_ends_after_ten_minutes_of_handing_back(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    work_for(ritornello_server, release("old", [], every="1h"), 0)
    for duration in ("61m", 530):
        work_for(ritornello_server, release("new", []), duration)
        assert view_of(ritornello_server).history[-1].reason == HANDED_BACK
        ritornello_server.clock.advance("1d")  # does not count
    work_for(ritornello_server, release("new", []), 10)
    with pytest.raises(SessionNotFound):
        view_of(ritornello_server)
    assert "ended the schedule of report, because no worker has had it for 10m" in caplog.text

    with ritornello_server.run(release("newer", [], cron="@yearly")):
        assert view_of(ritornello_server).phase == "stored"  # the last run does not come back


def hour_of(server: LocalServer) -> int:
    return datetime.fromtimestamp(call_of(server, "report")["at"] / 1000, UTC).hour


@pytest.mark.usefixtures("_at_noon")
def test_the_newest_schedule_with_a_live_worker_sets_the_times(
    ritornello_server: LocalServer,
) -> None:
    done: list[str] = []
    with ritornello_server.run(release("old", done, cron="0 6 * * *")) as running:
        running.advance("1h")
        with ritornello_server.run(release("canary", done, cron="0 7 * * *")):
            with ritornello_server.run(release("old", done, cron="0 6 * * *")):
                assert hour_of(ritornello_server) == 7
            done.clear()
            running.advance("2d")
            assert (hour_of(ritornello_server), len(done)) == (7, 2)
        assert hour_of(ritornello_server) == 6


@pytest.mark.parametrize("is_rolling", [False, True])
@pytest.mark.parametrize(("before", "after"), [(24, 48), (49, 48)])
def test_a_changed_interval_counts_from_the_last_run(
    ritornello_server: LocalServer, before: int, after: int, is_rolling: bool
) -> None:
    done: list[str] = []
    with ExitStack() as old:
        running = old.enter_context(ritornello_server.run(release("old", done, every=f"{before}h")))
        running.advance("2h")
        if not is_rolling:
            old.close()
        with ritornello_server.run(release("new", done, every=f"{after}h")) as running:
            old.close()
            running.advance(f"{(after - 2) * 60 - 1}m")
            assert done == ["begun by old"]
            running.advance("1m")
            assert done == ["begun by old", "begun by new"]


def test_a_worker_that_restarts_moves_no_time(ritornello_server: LocalServer) -> None:
    first_ms = None
    for _ in range(2):
        with ritornello_server.run(release("same", [], "20m", every="1h")) as running:
            first_ms = first_ms or ritornello_server.clock.now_ms
            running.advance("25m")
            assert call_of(ritornello_server, "report")["at"] == first_ms + HOUR_MS


async def test_a_schedule_follows_within_seconds_when_a_canary_leaves(
    ritornello_server: LocalServer,
) -> None:
    async def planned(hours: int) -> None:
        while True:
            with suppress(SessionNotFound):
                ahead_ms = call_of(ritornello_server, "report")["at"] - first_ms
                if round(ahead_ms / HOUR_MS) == hours:
                    return
            await asyncio.sleep(0.05)

    old, canary = ritornello.App(ritornello_server.url), ritornello.App(ritornello_server.url)
    for app, every in ((old, "24h"), (canary, "48h")):

        @app.function(every=every)
        async def report() -> None: ...

    first_ms = ritornello_server.clock.now_ms
    async with asyncio.timeout(20), working(old):
        await planned(24)
        async with working(canary):
            await planned(48)
        await planned(24)


@pytest.mark.parametrize("has_message", [False, True])
@pytest.mark.usefixtures("_at_noon")
def test_the_schedule_of_a_deleted_function_ends_and_loses_nothing(
    ritornello_server: LocalServer, has_message: bool
) -> None:
    """A function without workers may be deleted, or its workers may be down."""
    old, new = ritornello.sync.App(), ritornello.sync.App()
    new.function(name="other")(lambda: None)
    runs: list[tuple[Any, Any]] = []

    @old.function(cron="@daily")
    def report() -> None:
        message = old.receive("note")
        old.step(lambda: runs.append((ritornello.current_run().scheduled, message)))

    with ritornello_server.run(old) as running:
        report.send("schedule", "note", 1)
        running.advance()
        if has_message:
            report.send("schedule", "note", 2)
    ritornello_server.clock.advance("25h")
    with ritornello_server.run(new) as running:
        for _ in range(9):
            running.advance(60)
        assert view_of(ritornello_server).phase == "ready"  # its workers may be starting too
        for _ in range(2):
            running.advance(60)
        with nullcontext() if has_message else pytest.raises(SessionNotFound):
            view_of(ritornello_server)
    with ritornello_server.run(old) as running:
        if not has_message:
            report.send("schedule", "note", 2)
        running.advance(0)
    assert runs[1:] == [(runs[0][0] + timedelta(days=1), 2)]


@pytest.mark.quick
def test_a_new_schedule_runs_beside_a_worker_without_it(ritornello_server: LocalServer) -> None:
    done: list[str] = []
    with (
        ritornello_server.run(release("old", done)),
        ritornello_server.run(release("new", done, every="1h")) as running,
    ):
        running.advance("210m")
    assert done == ["begun by new"] * 4


@pytest.mark.parametrize("way", ["hands back", "removes"])
def test_a_worker_gets_its_round_after_another_has_handed_it_back_or_removed_it(
    ritornello_server: LocalServer, way: str
) -> None:
    app, clock = ritornello.sync.App(), ritornello_server.clock
    runs: list[datetime | None] = []
    app.function(name="report", every="1m")(lambda: runs.append(ritornello.current_run().scheduled))
    with ritornello_server.run(app) as running, ritornello_server.sync_client() as client:
        running.advance(0)
        client.pause_theme("report")
        clock.advance(60)
        running._renew().result()
        with client.take(("report", "schedule")) as session:
            if way == "removes":
                session.remove()
            else:
                session.store(1, reason=HANDED_BACK)
                running._renew().result()
                assert view_of(ritornello_server).epoch == session.epoch  # it is paused
        client.resume_theme("report")
        running._renew().result()
        until_sync(lambda: len(runs) >= 2)  # the clock stands still, so the run does not become due
    assert runs == [runs[0], runs[0] + timedelta(minutes=1)]


@pytest.mark.parametrize("seed", range(4, 9))
def test_no_deployment_loses_a_schedule_or_leaves_it_at_old_times(seed: int) -> None:
    play(seed)
