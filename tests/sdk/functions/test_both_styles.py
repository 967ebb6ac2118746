"""One app with `def` and `async def` functions."""

import asyncio
import json
import threading
from pathlib import Path
from types import SimpleNamespace
from urllib.request import urlopen

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import ClientClosed, RunParked
from ritornello.testing import LocalServer
from tests.sdk.apps import connections_of
from tests.sdk.functions.working import RunToEnd

pytestmark = pytest.mark.live


def shop(app: ritornello.App | ritornello.sync.App) -> SimpleNamespace:
    """Functions that start each other across the styles."""
    done: list[str] = []

    def note(what: str) -> str:
        done.append(what)
        return what

    @app.sync.function
    def label(text: str) -> str:
        return app.sync.step(note, "label") + text

    @app.aio.function
    async def pack(text: str) -> str:
        await app.aio.step(note, "pack")
        await app.aio.sleep(0.01)
        return await (await label.aio.start(text)).result()

    @app.sync.function
    def ship(text: str) -> str:
        app.sync.step(note, "ship")
        return pack.sync.start(text).result()

    return SimpleNamespace(done=done, label=label, pack=pack, ship=ship)


@pytest.mark.parametrize(
    ("kind", "size"),
    [(ritornello.sync.App, 1), (ritornello.App, 1_100_000)],
    ids=["small", "large"],
)
def test_runs_of_both_kinds_start_each_other_and_survive_kills(
    ritornello_server: LocalServer, kind: type, size: int, tmp_path: Path
) -> None:
    app, text = kind(large_values=tmp_path), "x" * size
    one = shop(app)
    with ritornello_server.run(app.sync) as running:
        running.kill()
        assert one.ship.start(text).result() == "label" + text
    assert one.done == ["ship", "pack", "label"]
    assert app.sync.aio.sync is app.sync
    assert app in {app.sync, app.aio}


async def test_an_async_test_runs_two_apps_and_def_code_in_a_thread(
    ritornello_server: LocalServer,
) -> None:
    first, second = ritornello.sync.App(), ritornello.App()
    one = shop(first)

    @second.function
    async def order() -> str:
        return await (await one.ship.aio.start("!")).result()

    async with ritornello_server.run(first.aio), ritornello_server.run(second):
        assert await (await order.start()).result() == "label!"
        assert await asyncio.to_thread(lambda: order.sync.start().result()) == "label!"


async def test_a_block_of_the_wrong_style_names_the_cure(ritornello_server: LocalServer) -> None:
    app = ritornello.App()
    with pytest.raises(TypeError, match=r"run\(app.sync\)"), ritornello_server.run(app):
        pass
    with pytest.raises(TypeError, match=r"run\(app.aio\)"):
        async with ritornello_server.run(app.sync):
            pass


def test_both_kinds_share_the_concurrency_and_the_record_of_their_worker(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.sync.App(ritornello_server.url)
    begun, release = threading.Semaphore(0), threading.Event()

    def hold() -> None:
        begun.release()
        release.wait(30)

    @app.function
    def in_thread() -> None:
        app.step(hold)

    @app.aio.function
    async def on_loop() -> None:
        await app.aio.step(hold)

    worker = app.worker(2)
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        runs = [in_thread.start(), on_loop.sync.start()]
        assert begun.acquire(timeout=30)
        assert begun.acquire(timeout=30)
        runs += [in_thread.start(), on_loop.sync.start()]
        assert [one.status().phase for one in runs] == ["running", "running", "ready", "ready"]
        worker._renew().result(30)
        with urlopen(f"{ritornello_server.url}/v1/workers") as answer:  # noqa: S310
            (record,) = json.load(answer)["workers"]
        assert (record["active"], record["slots"]) == (2, 2)
        assert sorted(record["functions"]) == ["in_thread", "on_loop"]
        release.set()
        assert app.results(runs, 30) == [None] * 4
    finally:
        release.set()
        worker.stop()
        thread.join()


def test_a_parent_cancels_its_children_of_the_other_kind(ritornello_server: LocalServer) -> None:
    app, undone = ritornello.sync.App(), []

    @app.function
    def inner() -> None:
        try:
            app.sleep("1d")
        except ritornello.Cancelled:
            app.step(undone.append, "inner")
            raise

    @app.aio.function
    async def middle() -> None:
        await (await inner.aio.start()).result()

    @app.function
    def outer() -> None:
        middle.sync.start().result()

    with ritornello_server.run(app) as running:
        run = outer.start()
        running.advance("1h")
        run.cancel()
        running.advance(0)
    assert undone == ["inner"]


def test_schedules_of_both_kinds_run(ritornello_server: LocalServer) -> None:
    app, done = ritornello.App(), []

    @app.function(every="1h")
    async def on_loop() -> None:
        done.append("loop")

    @app.sync.function(every="1h")
    def in_thread() -> None:
        done.append("thread")

    with ritornello_server.run(app.sync) as running:
        running.advance("1h")
    assert sorted(done) == ["loop", "loop", "thread", "thread"]


def test_a_function_keeps_its_style_while_a_worker_runs_it(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()
    names = {"app": app, "__name__": "__main__"}
    exec("@app.function\ndef ship(): return 1", names)  # noqa: S102
    again = compile("@app.aio.function\nasync def ship(): return 2", "<cell 2>", "exec")
    with ritornello_server.run(app), pytest.raises(ValueError, match="stop the worker first"):
        exec(again, names)  # noqa: S102
    exec(again, names)  # noqa: S102
    with ritornello_server.run(app):
        assert names["ship"].sync.start().result() == 2


def test_a_view_of_a_function_cannot_be_called() -> None:
    one = shop(ritornello.App())
    assert one.label.sync("!") == "label!"
    with pytest.raises(TypeError, match=r"call pack itself, or .* pack.sync.start"):
        one.pack.sync("!")
    with pytest.raises(TypeError, match=r"call label itself, or .* label.aio.start"):
        one.label.aio("!")


def test_a_call_in_the_wrong_style_parks_the_run_before_any_effect(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.sync.App()
    one = shop(app)
    in_async = {
        "await app.aio.step(": lambda: app.step(one.done.append, "wrong"),
        "await app.aio.sleep(": lambda: app.sleep(1),
        "await label.aio.start(": lambda: one.label.start("!"),
        "await label.aio.send(": lambda: one.label.send("key", "name"),
        "await app.aio.results(": lambda: app.results([]),
        "`.aio` of its function": lambda: runs[0].status(),  # noqa: PLW0108 - it is set later
    }
    in_def = {
        "app.sync.step(": lambda: app.aio.step(one.done.append, "wrong"),
        "app.sync.sleep(": lambda: app.aio.sleep(1),
        "pack.sync.start(": lambda: one.pack.start("!").result(),
        "`pack.sync.start`": lambda: one.pack("!"),
    }

    @app.aio.function
    async def on_loop(cure: str) -> None:
        in_async[cure]()

    @app.function
    def in_thread(cure: str) -> None:
        in_def[cure]()
        app.step(one.done.append, "next")

    with ritornello_server.run(app):
        runs = [on_loop.sync.start(cure, after=1) for cure in in_async]
        runs += [in_thread.start(cure) for cure in in_def]
        for cure, result in zip([*in_async, *in_def], app.results(runs), strict=True):
            assert isinstance(result, RunParked)
            assert cure in str(result)
    assert not one.done


def test_a_def_function_can_await_calls_in_its_own_event_loop(run_to_end_sync: RunToEnd) -> None:
    app = ritornello.sync.App()
    one = shop(app)

    @app.function
    def order() -> str:
        return asyncio.run(asyncio.run(one.pack.start("!")).result())

    assert run_to_end_sync(app, order) == "label!"


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # in the replay
def test_a_step_can_await_calls_of_its_def_function(run_to_end_sync: RunToEnd) -> None:
    app = ritornello.sync.App()
    own, other = app.aio.function(_double), ritornello.App().function(_double)

    def run_all(calls: list) -> list[int]:
        return [asyncio.run(one) for one in calls]

    @app.function
    def order() -> list[int]:
        found = [app.step(asyncio.run, own(1)), *app.step(run_all, [other(2), other(3)])]
        app.sleep("1d")
        return found

    assert run_to_end_sync(app, order) == [2, 4, 6]


async def _double(number: int) -> int:
    return 2 * number


def test_an_async_function_can_start_runs_of_another_app_without_await(
    ritornello_server: LocalServer,
) -> None:
    first, second = ritornello.sync.App(), ritornello.App()
    one = shop(first)

    @second.function
    async def order() -> None:
        one.label.start("!", key="order-1")
        await second.sleep("1h")

    with ritornello_server.run(first), ritornello_server.run(second.sync):
        order.sync.start().result()
        assert one.label.get("order-1").result() == "label!"


def test_def_code_in_a_step_of_an_async_function_can_publish_and_start(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.sync.App()
    one = shop(app)

    def work() -> None:
        app.publish("progress", 50)
        one.label.start("!")

    @app.aio.function
    async def order() -> None:
        await app.aio.step(work)

    with ritornello_server.run(app):
        assert order.sync.start().value("progress") == 50
    assert one.done == ["label"]


def test_open_runs_go_on_when_a_function_changes_its_style(ritornello_server: LocalServer) -> None:
    old, new, done = ritornello.sync.App(), ritornello.sync.App(), []

    @old.function(name="ship")
    def before() -> None:
        old.step(done.append, "pack")
        old.sleep("1d")
        old.step(done.append, "old")

    @new.aio.function(name="ship")
    async def after() -> None:
        await new.aio.step(done.append, "pack")
        await new.aio.sleep("1d")
        await new.aio.step(done.append, "new")

    with ritornello_server.run(old) as running:
        before.start(key="order-1")
        running.advance("1h")
    with ritornello_server.run(new):
        after.sync.get("order-1").result()
    assert done == ["pack", "new"]


async def test_failures_of_def_functions_stop_a_worker_with_an_event_loop(
    app: ritornello.App,
) -> None:
    @app.sync.function
    def ship() -> None:
        raise ConnectionError

    await ship.aio.start_many([(), ()])
    with pytest.raises(ritornello.TooManyFailures):
        await app.worker(options=ritornello.WorkerOptions(failures_max=2)).run()


async def test_a_worker_with_an_event_loop_replaces_a_thread_that_hangs(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.App(ritornello_server.url, options=ritornello.Options(close_s=0.2))
    release = threading.Event()

    @app.sync.function(timeout=0.5, repeat_ms="1h")
    def ship(hangs: bool) -> None:
        app.sync.step(release.wait, 60 * hangs)

    *_, last = await ship.aio.start_many([(True,), (False,)])
    working = asyncio.ensure_future(app.worker(1).run())
    try:
        await last.result(30)
    finally:
        release.set()
        working.cancel()
        await asyncio.wait([working])
    assert working.cancelled()


def test_both_styles_share_one_client(app: ritornello.App) -> None:
    ship = shop(app).ship
    asyncio.run(ship.aio.start("!"))
    connections_of(app).close()
    with pytest.raises(ClientClosed):
        asyncio.run(ship.aio.start("!"))
