"""A cancel is a request: what it does to functions without any option."""

import asyncio
import threading
from contextlib import asynccontextmanager, suppress

import pytest

import ritornello
import ritornello.sync
from ritornello import Later, Park
from ritornello.errors import RunNotFound, RunParked, WrongPhase
from tests.sdk.functions.working import working
from tests.support.waiting import until, until_sync

pytestmark = pytest.mark.live


@pytest.mark.quick
@pytest.mark.parametrize("force", [False, True])
async def test_a_cancelled_run_cleans_up(ritornello_server, app, force):
    done = []

    @app.function
    async def hold() -> None:
        try:
            await app.step(done.append, "reserve")
            await app.receive("paid")
        finally:
            await app.step(done.append, "release")

    async with ritornello_server.run(app) as running:
        run = await hold.start()
        await running.advance("1m")
        await run.cancel(force=force)
        with pytest.raises(RunNotFound):
            await run.result()
    assert done == (["reserve"] if force else ["reserve", "release"])


@pytest.mark.parametrize("options", [{}, {"cancel_children": False}])
async def test_a_cancelled_order_does_not_ship(ritornello_server, app, options):
    done = []

    @app.function
    async def ship() -> None:
        await app.sleep("1h")
        await app.step(done.append, "ship")

    @app.function(**options)
    async def order() -> None:
        await (await ship.start()).result()

    async with ritornello_server.run(app) as running:
        run = await order.start()
        await running.advance("1m")
        await run.cancel()
        await running.advance("1d")
    assert done == (["ship"] if options else [])


@pytest.mark.parametrize("force", [False, True])
async def test_a_late_cancel_does_not_charge_twice(ritornello_server, app, force):
    charges = []

    @app.function
    async def pay() -> str:
        await app.step(charges.append, 100)
        return "paid"

    async with ritornello_server.run(app):
        run = await pay.start(key="order-1")
        await run.result()
        with pytest.raises(WrongPhase, match="has returned already"):
            await run.cancel(force=force)
        assert await (await pay.start(key="order-1")).result() == "paid"
    assert charges == [100]


async def test_a_run_that_is_gone_cannot_be_cancelled(ritornello_server, app):
    @app.function
    async def hold() -> None:
        await app.receive("paid")

    async with ritornello_server.run(app) as running:
        run = await hold.start()
        await running.advance("1m")
        await run.cancel(force=True)
        with pytest.raises(RunNotFound):
            await run.cancel()


def test_the_next_run_of_a_group_waits_for_a_blocking_step(ritornello_server):
    app = ritornello.sync.App()
    done = []
    has_begun, may_end = threading.Event(), threading.Event()

    def write(text: str) -> None:
        has_begun.set()
        if text == "first":
            assert may_end.wait(60)
        done.append(text)

    @app.function(in_order=True)
    def save(text: str) -> None:
        app.step(write, text)

    with ritornello_server.run(app):
        first, second = (save.start(text, group="ann") for text in ("first", "second"))
        assert has_begun.wait(60)
        first.cancel()
        assert (first.status().phase, second.status().phase) == ("running", "ready")
        may_end.set()
        second.result()
    assert done == ["first", "second"]


@pytest.mark.parametrize(
    "first", [None, ConnectionError(), Park("no address"), Later("1d")], ids=repr
)
@pytest.mark.parametrize("by_message", [False, True])
async def test_a_cancel_does_not_start_a_run_without_steps(
    ritornello_server, app, first, by_message
):
    calls = []

    @app.function(repeat_ms="1h")
    async def mail() -> None:
        calls.append("mail")
        if first is not None and len(calls) == 1:
            raise first

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await mail.start(after=0 if first else "7d")
        await running.advance("1m")
        calls_before = len(calls)
        if by_message:
            await client.send(run.id, "ritornello.cancel")
            if isinstance(first, Park):
                await run.unpark()
        else:
            await run.cancel()
        with pytest.raises(RunNotFound):
            await run.result()
    assert len(calls) == calls_before == bool(first)


@pytest.mark.parametrize("error", [ConnectionError(), Park("no seat"), Later("1d")], ids=repr)
async def test_a_first_step_without_a_result_is_undone(ritornello_server, app, error):
    done = []

    def reserve() -> None:
        raise error

    @app.function(repeat_ms="1h")
    async def hold() -> None:
        try:
            await app.step(reserve)
        finally:
            await app.step(done.append, "release")

    async with ritornello_server.run(app) as running:
        run = await hold.start()
        await running.advance("1m")
        await run.cancel()
        with pytest.raises(RunNotFound):
            await run.result()
    assert done == ["release"]


def test_a_cancel_ends_a_run_that_only_restarts(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def count(number: int) -> None:
        if number == 2:
            outsider.get("all").cancel()
        assert number < 9
        app.restart(number + 1)

    outsider = ritornello.sync.App(ritornello_server.url).function(name="count")(lambda _: None)
    with ritornello_server.run(app), pytest.raises(RunNotFound):
        count.start(0, key="all").result()


@pytest.mark.parametrize("is_redelivered", [False, True])
def test_a_cancel_just_before_a_restart_skips_no_cleanup(ritornello_server, is_redelivered):
    app = ritornello.sync.App()
    done = []

    def reserve() -> None:
        hold.get("a").cancel()
        until_sync(lambda: ritornello.current_run().is_cancelled)

    @app.function
    def hold(turn: int) -> None:
        try:
            if turn == 1:
                app.step(reserve)
                if is_redelivered and not done:
                    done.append("fail")
                    raise Later(0)
                app.restart(2)
            app.sleep("1d")
        except ritornello.Cancelled:
            app.step(done.append, "release")
            raise

    with ritornello_server.run(app), pytest.raises(RunNotFound):
        hold.start(1, key="a").result()
    assert done.count("release") == 1


def test_a_cleanup_needs_no_source_file(ritornello_server):
    app = ritornello.sync.App()
    done = []

    def reserve() -> None:
        hold.get("a").cancel()
        until_sync(lambda: ritornello.current_run().is_cancelled)

    source = """
def hold():
    try:
        app.step(reserve)
    finally:
        app.step(done.append, "release")
    app.step(done.append, "confirm")
"""
    names = {"app": app, "reserve": reserve, "done": done}
    exec(compile(source, "<no file>", "exec"), names)  # noqa: S102
    hold = app.function(names["hold"])
    with ritornello_server.run(app), pytest.raises(RunNotFound):
        hold.start(key="a").result()
    assert done == ["release"]


@pytest.mark.parametrize("waits_in", ["sleep", "receive", "result"])
async def test_a_cancel_does_not_interrupt_a_cleanup(ritornello_server, app, waits_in):
    done = []

    @app.function
    async def work(what: str, after: str) -> None:
        await app.sleep(after)
        await app.step(done.append, what)

    @app.function
    async def book() -> None:
        try:
            await work.start("ship", "30m")
        finally:
            refund = await work.start("refund", "1h")
            if waits_in == "sleep":
                await app.sleep("2h")
            elif waits_in == "receive":
                await app.receive("refunded", timeout="2h")
            else:
                await refund.result()
            await app.step(done.append, "apologise")
        await app.step(done.append, "confirm")

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance("1m")
        await run.cancel()
        with pytest.raises(RunNotFound):
            await run.result()
    assert done == ["refund", "apologise"]


async def test_a_cleanup_whose_step_is_rejected_parks_the_run(ritornello_server, app, caplog):
    def release() -> object:
        return object()  # cannot be stored

    @app.function
    async def book() -> None:
        try:
            await app.step(str, "reserve")
        finally:
            await app.step(release)
            await app.step(str, "apologise")

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance("1m")
        await run.cancel()
        with pytest.raises(RunParked):
            await run.result()
    assert "is cancelled, but stays parked" in caplog.text


async def test_a_cancel_cannot_be_forgotten(ritornello_server, app):
    @app.function
    async def hold() -> None:
        try:
            await app.receive("paid")
        finally:
            await app.sleep("1d")

    async with ritornello_server.run(app) as running:
        run = await hold.start()
        await running.advance("1m")
        await run.cancel()
        with pytest.raises(ValueError, match="cannot be taken back"):
            await run.forget(0)


@pytest.mark.parametrize("force", [False, True])
def test_a_cancel_ends_only_the_round_of_a_schedule(ritornello_server, force):
    app = ritornello.sync.App()
    done = []

    @app.function(every="1h")
    def report() -> None:
        try:
            app.sleep("30m")
            app.step(done.append, "report")
        finally:
            app.step(done.append, "tidy")

    with ritornello_server.run(app) as running:
        running.advance("10m")
        report.get("schedule").cancel(force=force)
        running.advance("1m")
        running.advance("1m")
        assert done == ([] if force else ["tidy"])

        done.clear()
        with pytest.raises(WrongPhase, match="ritornello themes pause report"):
            report.get("schedule").cancel(force=force)
        running.advance("95m")
        assert done == ["report", "tidy"]

    with ritornello_server.run(app) as running:  # a deployment
        running.advance("1h")
    assert done == ["report", "tidy"] * 2


def test_a_cancel_after_its_round_does_not_reach_the_next_one(ritornello_server):
    app = ritornello.sync.App()
    done = []

    @app.function(every="1h")
    def report() -> None:
        app.step(done.append, "report")

    with ritornello_server.run(app) as running, ritornello_server.sync_client() as client:
        running.advance("10m")
        client.send(("report", "schedule"), "ritornello.cancel")
        running.advance("2h")
    assert done == ["report"] * 3


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("how", ["change_runs", "cancel_all"])
async def test_all_busy_runs_are_cancelled(node, how, force):
    app, polled = ritornello.App(node.url), set()

    async def look(number: int) -> None:
        polled.add(number)

    @app.function
    async def poll(number: int) -> None:
        while True:
            await app.step(look, number)
            await app.sleep("1050ms")  # a shorter sleep stays on the worker

    async with working(app):
        runs = [await poll.start(number) for number in range(100)]
        await until(lambda: len(polled) == len(runs))
        if how == "cancel_all":
            assert await poll.cancel_all(force=force) == len(runs)
        else:
            done = await app.change_runs("cancel", "poll", force=force)
            assert (done.count, done.skipped) == (len(runs), {})
        ends = await asyncio.gather(*(one.result(60) for one in runs), return_exceptions=True)
    assert {type(one) for one in ends} == {ritornello.errors.RunNotFound}


@pytest.mark.parametrize("how", ["cancel", "cancel_all"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_descendants_stop_although_their_parent_has_no_worker(
    ritornello_server, app, how, restarts
):
    warehouse = ritornello.App(ritornello_server.url)
    done = []

    @warehouse.function
    async def pack() -> None:
        try:
            await warehouse.sleep("1h")
            await warehouse.step(done.append, "pack")
        finally:
            await warehouse.step(done.append, "clear the table")

    @warehouse.function
    async def ship() -> None:
        await pack.start()
        await warehouse.sleep("1h")
        await warehouse.step(done.append, "ship")

    @app.function
    async def order(turn: int = 1) -> None:
        if turn == 1:
            await ship.start()
        if turn == 1 and restarts:
            app.restart(2)
        await app.sleep("1d")

    async with ritornello_server.run(warehouse) as running:
        async with ritornello_server.run(app):
            run = await order.start()
            await running.advance("1m")
        await (run.cancel() if how == "cancel" else order.cancel_all())
        await running.advance("2h")
    assert done == ["clear the table"]


@pytest.mark.parametrize("child_delay", [0, "1h"])
async def test_a_parent_gets_its_cancel_before_its_childs_end(ritornello_server, app, child_delay):
    done = []

    @app.function
    async def ship() -> None:
        await app.sleep("1d")

    @app.function
    async def order() -> None:
        try:
            await app.results([await ship.options(after=child_delay).start()])
        except ritornello.Cancelled:
            await app.step(done.append, "refund")
            raise

    async with ritornello_server.run(app) as running:
        runs = [await order.start() for _ in range(10)]
        await running.advance("1m")
        for run in runs[:5]:
            await run.cancel()
    for run in runs[5:]:
        await run.cancel()
    async with ritornello_server.run(app) as running:
        await running.advance("1m")
    assert done == ["refund"] * 10


@pytest.mark.parametrize("repair", ["unpark", "cancel"])
@pytest.mark.parametrize("waits", ["alone", "gather", "group", "wrapped", "results"])
async def test_a_parked_child_causes_no_refund(ritornello_server, app, repair, waits):
    done = []
    stock = []

    def take() -> None:
        if not stock:
            raise Park("sold out")
        done.append("ship")

    @app.function
    async def ship() -> None:
        await app.step(take)

    async def wrapped(child) -> None:
        try:
            await child.result()
        except Exception as error:
            raise RuntimeError("no shipment") from error

    @app.function
    async def order() -> None:
        is_shipped = False
        try:
            child = await ship.start(key="1")
            if waits == "alone":
                await child.result()
            elif waits == "wrapped":
                await wrapped(child)
            elif waits == "results":
                raise (await app.results([child]))[0]
            elif waits == "gather":
                await asyncio.gather(child.result())
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(child.result())
            is_shipped = True
        finally:
            if not is_shipped:
                await app.step(done.append, "refund")

    async with ritornello_server.run(app) as running:
        run = await order.start()
        await running.advance("5m")
        assert done == []
        stock.append("a parcel")
        await ((await ship.get("1")).unpark() if repair == "unpark" else run.cancel())
        await running.advance("1h")
    assert done == (["ship"] if repair == "unpark" else ["refund"])


async def _within(run) -> None:
    async with asyncio.timeout(3600):
        await run.result()


async def _in_group(run) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(run.result(timeout="1h"))


_TIMED_WAITS = {
    "result": lambda _, run: run.result(timeout="1h"),
    "results": lambda app, run: app.results([run], timeout="1h"),
    "group": lambda _, run: _in_group(run),
    "timeout": lambda _, run: _within(run),
    "wait_for": lambda _, run: asyncio.wait_for(run.result(), 3600),
}


@pytest.mark.parametrize(
    ("wait", "is_cancelled"), [*((wait, False) for wait in _TIMED_WAITS), ("result", True)]
)
async def test_a_late_child_causes_no_refund(ritornello_server, app, wait, is_cancelled):
    done = []

    @app.function
    async def ship() -> None:
        await app.sleep("150m")
        await app.step(done.append, "ship")

    @app.function(max_attempts=3)  # enough only if each attempt waits again
    async def order() -> None:
        is_shipped = False
        try:
            await _TIMED_WAITS[wait](app, await ship.start())
            is_shipped = True
        finally:
            await app.step(done.append, "thank" if is_shipped else "refund")

    async with ritornello_server.run(app) as running:
        run = await order.start()
        await running.advance("90m")
        assert done == []
        if is_cancelled:
            await run.cancel()
        await running.advance("1d")
    assert done == (["refund"] if is_cancelled else ["ship", "thank"])


async def test_a_context_manager_waits_for_a_late_child_if_the_error_is_wrapped(
    ritornello_server, app
):
    done = []

    @app.function
    async def ship() -> None:
        await app.sleep("90m")
        await app.step(done.append, "ship")

    async def wrapped(child) -> None:
        try:
            await child.result(timeout="1h")
        except Exception as error:
            raise RuntimeError("no shipment") from error

    @asynccontextmanager
    async def paid():
        try:
            yield
        except BaseException:
            await app.step(done.append, "refund")
            raise

    @app.function(max_attempts=2)
    async def order() -> None:
        async with paid():
            await wrapped(await ship.start())

    async with ritornello_server.run(app):
        await (await order.start()).result()
    assert done == ["ship"]


@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("cancels_in", ["except", "finally"])
async def test_a_parent_that_cancels_a_late_child_cleans_up(
    ritornello_server, app, cancels_in, kills
):
    done = []

    @app.function
    async def ship() -> None:
        await app.sleep("2h")
        await app.step(done.append, "ship")

    @app.function(max_attempts=1)
    async def order() -> None:
        child = await ship.start()
        try:
            await child.result(timeout="1h")
        except TimeoutError:
            if cancels_in == "except":
                await child.cancel()
            raise
        finally:
            if cancels_in == "finally":
                await child.cancel()
            await app.step(done.append, "refund")

    async with ritornello_server.run(app) as running:
        if kills:
            running.kill()
        with pytest.raises(RunParked):
            await (await order.start()).result()
        await running.advance("1d")
    assert set(done) == {"refund"}


async def test_a_cleanup_that_has_begun_after_a_timeout_is_completed(ritornello_server, app):
    done = []

    async def wait_and_refund(child) -> None:
        try:
            await child.result(timeout="1h")
        finally:
            await app.step(done.append, "refund")
            await app.sleep("1h")
            await app.step(done.append, "apologise")

    async def catching(child) -> None:  # writes the journal that 0.11.0 did without `suppress`
        with suppress(TimeoutError):
            await wait_and_refund(child)

    @app.function
    async def ship() -> None:
        await app.sleep("7d")

    @app.function(max_attempts=1)
    async def order() -> None:
        await (wait_and_refund if done else catching)(await ship.start())

    async with ritornello_server.run(app):
        with pytest.raises(RunParked, match="DeadlineExceeded"):
            await (await order.start()).result()
    assert done == ["refund", "apologise"]


async def test_a_function_that_catches_a_parked_child_cleans_up(ritornello_server, app):
    done = []

    @app.function
    async def ship() -> None:
        raise Park("sold out")

    @app.function
    async def order() -> str:
        try:
            try:
                await (await ship.start()).result()
            finally:
                await app.step(done.append, "unlock")
        except RunParked:
            return "sorry"
        return "shipped"

    async with ritornello_server.run(app):
        assert await (await order.start()).result() == "sorry"
    assert done == ["unlock"]
