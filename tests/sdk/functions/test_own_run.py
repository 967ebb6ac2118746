"""What a run knows and tells about itself, its deadline, and its turn in its group."""

import asyncio
import threading
from datetime import UTC, datetime

import pytest

import ritornello
import ritornello.sync
from ritornello import Cancelled, current_run
from ritornello.errors import RunParked
from ritornello.testing import LocalServer
from tests.sdk.functions.working import RunToEnd, working
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.mark.usefixtures("_at_noon")
async def test_a_function_reads_its_key_attempt_and_time(ritornello_server: LocalServer) -> None:
    app, seen = ritornello.App(), []

    def note() -> None:
        run = current_run()
        seen.append((run.key, run.attempt, run.scheduled))
        if run.attempt == 1:
            raise ConnectionError

    @app.function(cron="0 6 * * *")
    async def report() -> None:
        await app.step(note)

    async with ritornello_server.run(app) as running:
        await (await report.start(key="now")).result()
        del seen[:1]
        await running.advance("25h")
    six = seen[1][2]
    assert (six.hour, six.minute, six.tzinfo) == (6, 0, UTC)
    assert seen[:3] == [("now", 2, None), ("schedule", 1, six), ("schedule", 2, six)]
    with pytest.raises(RuntimeError, match="works only in a run"):
        current_run()


@pytest.mark.parametrize("force", [False, True])
def test_a_step_in_a_thread_sees_its_cancellation(
    ritornello_server: LocalServer, *, force: bool
) -> None:
    app, begun, ended = ritornello.sync.App(), threading.Event(), threading.Event()

    def render() -> None:
        begun.set()
        until_sync(lambda: current_run().is_cancelled)
        ended.set()

    @app.function
    def film() -> None:
        app.step(render)

    with ritornello_server.run(app):
        run = film.start()
        begun.wait()
        assert not ended.is_set()
        run.cancel(force=force)
        assert ended.wait(60)


@pytest.mark.parametrize("way", ["sleep", "receive", "restart", "failures", "later"])
async def test_a_run_is_parked_at_its_deadline(ritornello_server: LocalServer, way: str) -> None:
    app, undone = ritornello.App(), []

    def put_off() -> None:
        raise ritornello.Later("7d")

    @app.function(deadline="3h", max_attempts=100, repeat_ms="10m", repeat_cap_ms="10m")
    async def collect() -> None:
        try:
            if way == "failures":
                await app.step(int, "x")
            if way == "later":
                await app.step(put_off)
            await (app.receive("paid") if way == "receive" else app.sleep("2h"))
            if way == "restart":
                app.restart()
            await app.sleep("2h")
        except Cancelled:
            await app.step(undone.append, "undone")
            raise

    async with ritornello_server.run(app) as running:
        run = await collect.start()
        await running.advance("179m")
        assert not undone
        with pytest.raises(RunParked, match="it has not ended within its deadline of 3h"):
            await run.result(timeout="15m" if way == "failures" else "1m")
        with pytest.raises(ValueError, match="must end within 3h of its `start`"):
            await collect.start(after="1d")
    assert undone == ["undone"]


async def test_a_run_is_not_removed_with_its_deadline(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    async def collect() -> object:
        try:
            return await app.receive("paid")
        except Cancelled:
            await app.step(str, "undone")
            raise

    function = app.function(deadline="1h")(collect)
    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await function.start(key="a")
        await running.advance("2h")
        app._definitions[0].deadline_s = None  # as after a deployment
        await client.unpark(run.id)
        with pytest.raises(RunParked, match="at an earlier deadline: rewind it"):
            await run.result()
        await run.rewind(to=0)
        await function.send("a", "paid", 5)
        assert await run.result() == 5


@pytest.mark.parametrize("deadline", [0, "soon", datetime(2040, 1, 1, tzinfo=UTC)])
def test_a_deadline_must_be_a_duration(deadline: object) -> None:
    async def collect() -> None: ...

    with pytest.raises((TypeError, ValueError), match="deadline"):
        ritornello.App().function(deadline=deadline)(collect)


async def test_others_read_and_wait_for_published_values(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function
    async def checkout() -> None:
        await app.sleep("1h")
        await app.publish("url", "/pay/1")
        await app.sleep("1h")
        await app.step(app.publish, "url", "/pay/2")

    @app.function
    async def watch() -> list[object]:
        run = await checkout.get("a")
        found = [await run.value("url", timeout="1m"), await run.value("url")]
        return [*found, await run.value("other"), await run.value("url")]

    async with ritornello_server.run(app) as running:
        running.kill()
        run = await checkout.start(key="a")
        watcher = await watch.start()
        assert await run.value("url", timeout=0) is None
        assert await run.value("url") == "/pay/1"
        assert not (await run.status()).messages
        assert await watcher.result() == [None, "/pay/1", None, "/pay/2"]
        assert (await run.value("url"), await run.value("other")) == ("/pay/2", None)


async def test_a_value_that_is_too_large_parks_its_run(run_to_end: RunToEnd) -> None:
    app = ritornello.App()

    @app.function
    async def render() -> None:
        await app.publish("page", "x" * 2_000_000)

    with pytest.raises(RunParked, match="is parked: the value page cannot be published: "):
        await run_to_end(app, render)


async def test_a_program_waits_for_a_value(app: ritornello.App) -> None:
    @app.function
    async def checkout() -> None:
        await app.publish("url", await app.receive("cart"))
        await app.receive("paid")

    async with working(app):
        run = await checkout.start(key="a")
        assert await run.value("url", timeout=0.02) is None
        url, _ = await asyncio.gather(run.value("url", timeout=60), checkout.send("a", "cart", [1]))
    assert url == [1]


async def test_runs_of_a_group_go_one_at_a_time_in_order(ritornello_server: LocalServer) -> None:
    app, done = ritornello.App(), []

    def begin(name: str) -> None:
        if name == "a1" and current_run().attempt == 1:
            raise ConnectionError
        done.append(f"begin {name}")

    @app.function(in_order=True)
    async def post(name: str) -> None:
        await app.step(begin, name)
        await app.sleep("1h")
        await app.step(done.append, f"end {name}")

    async with ritornello_server.run(app):
        with pytest.raises(ValueError, match="start its runs with group="):
            await post.start("c1")
        names = [("a1",), ("a2",), ("b1",), ("a3",)]
        await app.results(await post.start_many(names, group=lambda name: name[0]))
    assert done[0] == "begin b1"
    assert [one for one in done if "b1" not in one] == [
        f"{what} a{number}" for number in (1, 2, 3) for what in ("begin", "end")
    ]
