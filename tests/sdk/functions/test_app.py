"""Durable functions as users write them."""

import asyncio
import gc
import logging
import subprocess
import sys
import time
import weakref
from contextlib import suppress
from dataclasses import dataclass

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import DeadlineExceeded, RunParked, SessionNotFound, WrongPhase
from ritornello.functions.execution.context import current, within
from ritornello.testing import LocalServer
from tests.sdk.functions.working import (
    ended,
    parked,
    stored,
    stored_run,
    until,
    why_parked,
    working,
)
from tests.support import waiting

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]


@dataclass
class Order:
    number: int
    address: str


@dataclass
class Label:
    text: str


@dataclass
class Closed(Exception):
    until: str


async def test_a_function_continues_after_hours(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    done: list[object] = []

    async def label_for(address: str) -> Label:
        done.append(address)
        return Label(f"to {address}")

    @app.function
    async def ship(order: Order, *, express: bool = False) -> None:
        label = await app.step(label_for, order.address)
        await app.sleep("2h")
        await app.step(done.append, (label, express))

    async with working(app):
        run = await ship.start(Order(1, "Berlin"), key="order-1", express=True)
        assert await ship.start(Order(1, "Berlin"), key="order-1", express=True) == run
        await stored(app, run)
        await until(app, run, lambda found: found is not None and found.theme_name == "ship")
        assert done == ["Berlin"]
        ritornello_server.clock.advance(7_200)
        await ended(app, run)
    assert done == ["Berlin", (Label("to Berlin"), True)]


async def test_a_failed_run_is_retried_and_repeats_no_step(
    app: ritornello.App, ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    done: list[str] = []

    @app.function(max_attempts=3)
    async def pay(cents: int) -> None:
        await app.step(done.append, f"reserve {cents}")
        raise ConnectionError("the bank is closed")

    async with working(app):
        run = await pay.start(999, key="order-1")
        for after_s in (10, 20):
            view = await stored(app, run)
            assert view.due_ms is not None
            left_s = (view.due_ms - view.history[-1].last_ms) / 1000
            assert left_s == pytest.approx(after_s, rel=0.2)
            ritornello_server.clock.advance(left_s)
        view = await parked(app, run)
    assert done == ["reserve 999"]
    assert view.history[-1].reason == (
        "3 failures in a row, the last with ConnectionError: the bank is closed"
    )
    assert caplog.text.count("Traceback") == 3
    assert "run order-1 of pay failed, and will be retried; this was attempt 2 of 3" in caplog.text
    assert "run order-1 of pay failed, and is parked; this was attempt 3 of 3" in caplog.text
    levels = [one.levelno for one in caplog.records if "of pay failed" in one.getMessage()]
    assert levels == [logging.WARNING, logging.WARNING, logging.ERROR]
    assert "in pay" in caplog.text
    assert "sdk/ritornello" not in caplog.text


async def test_a_failure_is_logged_if_attempts_are_unlimited(
    app: ritornello.App, caplog: pytest.LogCaptureFixture
) -> None:
    @app.function(max_attempts=0)
    async def pay() -> None:
        raise ConnectionError

    async with working(app):
        await stored(app, await pay.start())
    assert "this was attempt 1 of inf" in caplog.text


async def test_failed_runs_are_retried_as_the_policy_says(app: ritornello.App) -> None:
    @app.function
    async def pay() -> None:
        raise ConnectionError

    policy = {"repeat_ms": 60_000, "jitter_permille": 0}
    await (await app._opened()).set_policy("pay", **policy)  # type: ignore[arg-type]
    async with working(app):
        view = await stored(app, await pay.start())
        assert view.due_ms == view.history[-1].last_ms + 60_000


async def test_a_traceback_includes_the_client_if_the_client_has_failed(
    app: ritornello.App, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("ritornello.functions.definition.encode")

    @app.function
    async def pay() -> None:
        await app.step(len, "")

    async with working(app):
        await stored(app, await pay.start())
    assert "execution/results.py" in caplog.text


async def test_a_function_that_returns_a_verdict_is_parked(
    app: ritornello.App,
) -> None:
    @app.function
    async def ship() -> ritornello.Park:
        return ritornello.Park("no such address")

    assert "raise Park() to park the run" in await why_parked(app, ship)


async def test_a_run_with_a_missing_await_is_parked_and_can_continue(app: ritornello.App) -> None:
    done: list[str] = []
    is_mended = False

    @app.function
    async def ship() -> None:
        charging = app.step(done.append, "charged")
        if is_mended:
            await charging
        await app.step(done.append, "shipped")

    async with working(app):
        run = await ship.start()
        view = await parked(app, run)
        assert "`await` is missing before app.step" in view.history[-1].reason
        is_mended = True
        await (await app._opened()).unpark(run.id)
        await run.result(timeout=60)
    assert done == ["shipped", "charged"]


async def test_no_step_follows_a_dropped_call(app: ritornello.App) -> None:
    done: list[str] = []

    @app.function
    async def pay() -> None:
        try:
            await asyncio.gather(app.step(int), app.step(int, done[0]))
        except IndexError:
            await app.step(done.append, "cleaned up")
        if bool(app.receive("approved")):
            await app.step(done.append, "paid")

    assert "`await` is missing before app.receive" in await why_parked(app, pay)
    assert done == ["cleaned up"]


async def test_a_missing_await_is_also_detected_before_other_functions(app: ritornello.App) -> None:
    @app.function
    async def pay() -> None: ...

    run = await pay.start(key="order-1")
    forgotten = {
        "pay": pay,
        "pay.start": pay.start,
        "pay.send": lambda: pay.send("order-1", "paid"),
        "run.cancel": run.cancel,
    }

    @app.function
    async def ship(name: str) -> None:
        forgotten[name]()

    async with working(app):
        for name in forgotten:
            view = await parked(app, await ship.start(name))
            assert f"`await` is missing before {name}(" in view.history[-1].reason


async def test_a_call_in_place_of_a_function_is_not_repeated(app: ritornello.App) -> None:
    done: list[int] = []

    @app.function
    async def pay(cents: int) -> None:
        await app.step(done.append(cents))  # type: ignore[func-returns-value, arg-type]

    assert "not app.step(charge(order))" in await why_parked(app, pay, 999)
    assert done == [999]


async def test_a_function_that_exits_fails_and_its_worker_continues(
    app: ritornello.App, caplog: pytest.LogCaptureFixture
) -> None:
    @app.function(max_attempts=1)
    async def ship() -> None:
        await app.step(sys.exit, 3)

    async with working(app):
        await parked(app, await ship.start())
    assert "must not call exit(3)" in caplog.text


async def test_a_missing_worker_is_logged_once(
    app: ritornello.App, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    @app.function
    async def ship() -> None: ...

    monkeypatch.setattr("ritornello.functions.calling.job.WAIT_S", 0.01)
    for key in ("order-1", "order-2"):
        with pytest.raises(DeadlineExceeded):
            await (await ship.start(key=key)).result(timeout=0.1)
    assert caplog.text.count("still waits for a worker") == 1


async def test_a_run_behind_another_waits_for_its_group(app, monkeypatch, caplog):
    @app.function(in_order=True)
    async def ship() -> None: ...

    monkeypatch.setattr("ritornello.functions.calling.job.WAIT_S", 0.01)
    monkeypatch.setattr("ritornello.functions.calling.job.LATE_S", 60)
    await (await app._opened()).set_policy("ship", in_order=1)  # as a worker would
    await ship.start(group="ann", after="1h")
    behind = await ship.start(group="ann")
    result = asyncio.ensure_future(behind.result())
    await waiting.until(lambda: "waits for its group" in caplog.text)
    result.cancel()
    assert "waits for a worker" not in caplog.text
    with pytest.raises(DeadlineExceeded, match=r"it waits for its group$"):
        await behind.result(timeout=0)
    with pytest.raises(DeadlineExceeded, match="no worker has taken it yet"):
        await (await ship.start(group="bob")).result(timeout=0)


async def test_a_run_says_that_its_function_is_paused(app, monkeypatch, caplog):
    @app.function
    async def ship() -> None: ...

    monkeypatch.setattr("ritornello.functions.calling.job.WAIT_S", 0.01)
    await (await app._opened()).pause_theme("ship")
    run = await ship.start()
    status = await run.status()
    assert (status.held_back, status.summary) == ("paused", "its function is paused")

    result = asyncio.ensure_future(run.result())
    await waiting.until(lambda: "its function is paused" in caplog.text)
    result.cancel()
    with pytest.raises(DeadlineExceeded, match=r"its function is paused$"):
        await run.result(timeout=0)


async def test_a_timeout_says_what_the_run_waits_for(app: ritornello.App) -> None:
    @app.function
    async def pay() -> None:
        raise Closed("9:00")

    run = await pay.start()
    with pytest.raises(DeadlineExceeded, match="no worker has taken it yet"):
        await run.result(timeout=0)
    async with working(app):
        await stored(app, run)
        with pytest.raises(DeadlineExceeded, match="failed with Closed: 9:00, and will be retried"):
            await run.result(timeout=0)


async def test_a_run_that_crashes_its_workers_is_parked(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    done: list[str] = []

    @app.function(max_attempts=2)
    async def crash() -> None:
        done.append("crashed")

    run = await crash.start()
    client = await app._opened()
    for _ in range(2):
        held = await client.acquire("crash", wait=5)
        ritornello_server.clock.advance(31, heartbeats=False)
        assert (await client.get(run.id)).history[-1].cause == "stale"
        assert held.is_lost
        ritornello_server.clock.advance(20)
    async with working(app):
        view = await parked(app, run)
    assert view.history[-1].reason == "2 failures in a row, the last with the loss of its worker"
    assert not done


async def test_runs_of_a_missing_function_are_logged(
    ritornello_server: LocalServer,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ritornello.models._UNTAKEN_S", 0)
    caplog.set_level("INFO")
    for name, after in (("ship", 0), ("remind", "2d"), ("send", 0)):
        app = ritornello.App(ritornello_server.url)

        @app.function(name=name)
        async def ship() -> None: ...

        run = await ship.start(after=after)
    async with working(app):
        await ended(app, run)
        await waiting.until(lambda: "no worker takes the due runs of ship (1)" in caplog.text)
    assert "no function for the sleeping runs of remind (1)" in caplog.text
    assert caplog.text.count("A theme without a function needs a handler") == 2
    assert "send" not in caplog.text


async def test_a_step_that_blocks_the_event_loop_is_logged(
    app: ritornello.App, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ritornello.functions.event_loop.tasks._BLOCKED_S", 0.2)

    @app.function
    async def ship() -> None:
        await app.step(asyncio.sleep, 0.25)
        await app.step(time.sleep, 0.25)

    async with working(app):
        await (await ship.start()).result(timeout=60)
    (told,) = [one.getMessage() for one in caplog.records if one.name == "ritornello.functions"]
    assert told.startswith("the step sleep has blocked all runs of this worker")


async def test_a_plain_call_needs_no_server() -> None:
    app = ritornello.App("http://127.0.0.1:9")

    @app.function
    async def double(number: int) -> int:
        return await app.step(lambda: 2 * number)

    assert await double(21) == 42


async def test_tasks_may_overtake_each_other(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    """After the sleep, the replay gets all results at once, so tasks may run in another order."""
    done: list[tuple[int, str]] = []

    async def weigh(item: int) -> str:
        await asyncio.sleep(0.03 / item)
        return f"{item} kg"

    async def pack(item: int) -> None:
        weight = await app.step(weigh, item)
        await app.step(done.append, (item, weight))
        await app.sleep("1h")
        await app.step(done.append, (item, weight))

    @app.function
    async def ship() -> None:
        async with asyncio.TaskGroup() as group:
            for item in (1, 2, 3):
                group.create_task(pack(item))

    async with stored_run(app, ship) as run:
        assert done == [(3, "3 kg"), (2, "2 kg"), (1, "1 kg")]
        ritornello_server.clock.advance(3_600)
        await ended(app, run)
    assert sorted(done[3:]) == [(1, "1 kg"), (2, "2 kg"), (3, "3 kg")]


async def test_a_function_cannot_continue_after_a_failed_step(app: ritornello.App) -> None:
    """In the next attempt, the step may succeed. Then any later records would not fit."""

    def charge() -> None:
        raise ConnectionError

    done: list[str] = []

    @app.function(max_attempts=1)
    async def pay() -> None:
        for _ in range(3):
            with suppress(Exception):
                await app.step(charge)
        await app.step(done.append, "paid")

    assert "ConnectionError" in await why_parked(app, pay)
    assert done == []


async def test_an_error_in_a_task_group_is_recorded(app: ritornello.App) -> None:
    def charge() -> None:
        raise ConnectionError("the bank is closed")

    @app.function(max_attempts=1)
    async def pay() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(app.step(charge))

    assert (await why_parked(app, pay)).endswith("with ConnectionError: the bank is closed")


async def test_a_run_with_a_failed_step_does_not_wait_for_messages(app: ritornello.App) -> None:
    async def weigh() -> None:
        await asyncio.sleep(0.01)
        raise ConnectionError

    @app.function(max_attempts=1)
    async def ship() -> None:
        await asyncio.gather(app.step(weigh), app.receive("packed"), return_exceptions=True)

    assert "ConnectionError" in await why_parked(app, ship)


async def test_a_cancelled_step_is_not_a_failure(app: ritornello.App) -> None:
    begun = asyncio.Event()

    async def ask() -> None:
        begun.set()
        await asyncio.sleep(60)

    @app.function(max_attempts=1)
    async def quote() -> object:
        asking = asyncio.create_task(app.step(ask))
        offer = asyncio.create_task(app.receive("offer"))
        await begun.wait()
        asking.cancel()
        return await offer

    async with working(app):
        run = await quote.start(key="order-1")
        view = await stored(app, run)
        assert [one.cause for one in view.history] == ["requested"]
        await quote.send("order-1", "offer", 999)
        assert await run.result(timeout=60) == 999


async def test_a_run_waits_for_all_its_steps(app: ritornello.App) -> None:
    tasks: list[asyncio.Task[None]] = []

    async def tell() -> None:
        await asyncio.sleep(0.01)
        raise ConnectionError

    @app.function(max_attempts=1)
    async def ship() -> None:
        tasks.append(asyncio.create_task(app.step(tell)))
        await asyncio.sleep(0)

    assert "ConnectionError" in await why_parked(app, ship)
    with suppress(ConnectionError):
        await tasks[0]


async def test_an_outage_repeats_no_step(ritornello_server: LocalServer) -> None:
    app = ritornello.App(ritornello_server.url, options=ritornello.Options(timeout_s=0.1))
    done: list[str] = []

    def charge() -> None:
        done.append("charged")
        fault = ritornello_server.faults.refuse()
        ritornello_server.faults.cut()
        asyncio.get_running_loop().call_later(0.3, fault.end)

    async def pay() -> str:
        await app.step(charge)
        return "paid"

    app.function(pay)
    patient = ritornello.App(ritornello_server.url).function(pay)
    async with working(app):
        assert await (await patient.start()).result(timeout=60) == "paid"
    assert done == ["charged"]


async def test_a_run_is_retried_until_a_worker_has_code_that_fits(
    ritornello_server: LocalServer,
) -> None:
    def one() -> None: ...
    def other() -> None: ...

    def app_with(step):
        app = ritornello.App(ritornello_server.url)

        @app.function
        async def ship() -> str:
            await app.step(step)
            await app.sleep("1h")
            return step.__name__

        return app, ship

    old, ship = app_with(one)
    async with working(old):
        run = await ship.start()
        await stored(old, run)
    new, _ = app_with(other)
    ritornello_server.clock.advance("1h")
    async with working(new):
        view = await until(new, run, lambda found: found is not None and len(found.history) > 1)
    assert view is not None
    assert "operation 1 was the step one, and is now the step other" in view.history[-1].reason
    ritornello_server.clock.advance("1m")
    async with working(old):
        assert await run.result(timeout=60) == "one"


async def test_a_step_is_not_repeated_if_its_result_cannot_be_recorded(app: ritornello.App) -> None:
    charged: list[int] = []

    def charge():
        charged.append(1)
        return Label("untold")

    @app.function
    async def pay() -> None:
        await app.step(charge)

    assert "annotate it as Label" in await why_parked(app, pay)
    assert charged == [1]


async def test_a_lambda_is_not_told_to_annotate_its_result(app: ritornello.App) -> None:
    @app.function
    async def pay() -> None:
        await app.step(lambda: Label("untold"))

    assert "no annotation, so write app.step(function, *args)" in await why_parked(app, pay)


async def test_wrong_arguments_are_refused_at_once(app: ritornello.App) -> None:
    @app.function
    async def ship(order: Order, count: int = 1) -> None: ...

    with pytest.raises(TypeError, match="ship: missing a required argument: 'order'"):
        await ship.start()
    with pytest.raises(TypeError, match="ship: argument order: Expected `object`, got `str`"):
        await ship.start("order-1")
    with pytest.raises(TypeError, match=r"ship: argument count: Expected `int`, got `str`"):
        await ship.start(Order(1, "Berlin"), "2")


async def test_names_of_functions_must_be_valid_and_unique(app: ritornello.App) -> None:
    @app.function
    async def ship() -> None: ...

    with pytest.raises(ValueError, match="two functions have the name ship"):
        app.function(ship.__wrapped__)
    with pytest.raises(ValueError, match=r"choose another with function\(name=...\)"):
        app.function(name="to ship")(ship.__wrapped__)
    assert app.function(name="shop.ship")(ship.__wrapped__).__name__ == "shop.ship"


async def test_a_lost_run_is_logged_and_retried(
    app: ritornello.App, ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    begun = asyncio.Event()
    attempts: list[int] = []

    async def wait() -> None:
        attempts.append(1)
        begun.set()
        await asyncio.sleep(60 if len(attempts) == 1 else 0)

    @app.function
    async def ship() -> None:
        await app.step(wait)

    async with working(app):
        run = await ship.start(key="order-1")
        await begun.wait()
        ritornello_server.clock.advance(31, heartbeats=False)
        await ended(app, run)
    assert (
        "this worker has lost run order-1 of ship, which will continue on any worker" in caplog.text
    )
    assert not [one for one in caplog.records if one.levelno >= logging.ERROR]


def test_event_loops_share_a_client(ritornello_server: LocalServer) -> None:
    """Everything is closed at exit, so Python prints no `ResourceWarning`."""
    program = f"""
import asyncio, ritornello
app = ritornello.App({ritornello_server.url!r})
@app.function
async def ship(number: int) -> None: ...
for number in (1, 2):
    asyncio.run(ship.start(number))
import threading
assert threading.active_count() == 2
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=20)  # noqa: S603 - our own text


async def test_a_result_is_available_until_it_expires(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(keep="1h")
    async def label_for(order: Order) -> Label:
        await app.sleep("1s")
        return Label(order.address)

    async with working(app):
        run = await label_for.start(Order(1, "Berlin"), key="order-1")
        with pytest.raises(DeadlineExceeded):
            await run.result(timeout=0.01)
        assert await run.result(timeout=60) == Label("Berlin")
        assert await label_for.start(Order(1, "Berlin"), key="order-1") == run
        ritornello_server.clock.advance(3_601)
        advice = 'has expired: label_for has keep="1h" in this program. To keep results longer,'
        for call in (run.result, run.cancel, lambda: label_for.get("order-1")):
            with pytest.raises(SessionNotFound, match=advice):
                await call()


async def test_a_forced_cancel_stops_a_run_at_once(app: ritornello.App) -> None:
    begun, cancelled = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        begun.set()
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            cancelled.set()
            raise

    @app.function
    async def ship() -> None:
        await app.step(wait)

    async with working(app):
        run = await ship.start()
        await begun.wait()
        await run.cancel(force=True)
        await asyncio.wait_for(cancelled.wait(), 60)
        with pytest.raises(SessionNotFound, match=f"<run {run.id} of ship> was cancelled"):
            await run.result()


async def test_a_parked_run_has_no_result(app: ritornello.App) -> None:
    @app.function
    async def ship() -> None:
        raise ritornello.Park("no such address")

    async with working(app):
        run = await ship.start(key="order-1")
        with pytest.raises(RunParked, match=r"order-1 of ship.*no such address") as raised:
            await run.result(timeout=60)
    assert "After a fix, continue it with `run.unpark()`" in raised.value.__notes__[0]


async def test_a_result_stays_when_a_message_takes_its_key(app: ritornello.App) -> None:
    @app.function
    async def echo() -> str:
        return await app.receive("said", type=str)

    async with working(app):
        run = await echo.start(key="ann")
        await run.send("said", "hi")
        assert await run.result(timeout=60) == "hi"
        await echo.send("ann", "said", "again", start=())
        assert await run.result(timeout=60) == "hi"


async def test_a_run_gets_messages_in_order(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def ship(_order: str) -> list[object]:
        found = [await app.receive("paid", timeout="3d"), await app.receive("packed")]
        return [*found, await app.receive("paid", timeout="3d")]

    async with working(app):
        await ship.send("order-1", "paid", {"cents": 999}, start=("order-1",))
        run = await ship.start("order-1", key="order-1")
        await stored(app, run)
        await ship.send("order-1", "packed")
        await asyncio.sleep(0.05)
        await stored(app, run)
        ritornello_server.clock.advance(3 * 86_400)
        assert await run.result(timeout=60) == [{"cents": 999}, True, None]
        with pytest.raises(WrongPhase, match="order-1 of ship has returned already"):
            await ship.send("order-1", "paid")


async def test_an_invalid_timeout_fails_even_if_a_message_is_there(app: ritornello.App) -> None:
    @app.function(max_attempts=1)
    async def ship() -> None:
        await app.receive("paid", timeout="5 months")

    async with working(app):
        await ship.send("order-1", "paid", start=())
        with pytest.raises(RunParked, match="not a time"):
            await (await ship.get("order-1")).result(timeout=60)


async def test_plain_text_is_a_message_too(app: ritornello.App) -> None:
    @app.function
    async def note() -> object:
        return await app.receive("said")

    run = await note.start(key="a")
    client = await app._opened()
    await client.send(("note", "a"), "said", "thank you")  # as `curl -d 'thank you'` does
    async with working(app):
        assert await run.result(timeout=60) == "thank you"


async def test_a_message_that_arrives_as_a_run_ends_is_not_lost(app: ritornello.App) -> None:
    sent: list[int] = []

    @app.function
    async def collect(key: str) -> list[int]:
        found: list[int] = []
        while (item := await app.receive("item", timeout=0)) is not None:
            found.append(item)
        if len(sent) < 3:  # as if another program sent a message right now
            sent.append(len(sent))
            with within(None):  # without an `await`, after which the message may be parked
                collect.sync.send(key, "item", sent[-1])
        return found

    async with working(app):
        run = await collect.start("all", key="all")
        assert await run.result(timeout=60) == [0, 1, 2]


async def test_a_message_that_arrives_during_a_run_is_received(app: ritornello.App) -> None:
    @app.function
    async def work(key: str) -> int:
        days = 0
        while not await app.receive("stop", timeout=0):
            days += 1
            if days == 3:
                await work.send(key, "stop")
        return days

    async with working(app):
        assert await (await work.start("all", key="all")).result(timeout=60) == 3


async def test_a_step_begins_after_the_results_before_it_are_recorded(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    times_s: list[float] = []

    def note() -> None:
        times_s.append(time.monotonic())

    @app.function
    async def ship() -> None:
        is_asked = asyncio.Event()

        async def ask() -> object:
            found = await app.receive("stop", timeout=0)
            note()
            is_asked.set()
            return found

        async def weigh() -> None:
            await is_asked.wait()
            await app.step(str)

        async with asyncio.TaskGroup() as group:
            group.create_task(weigh())
            if await group.create_task(ask()) is None:
                await app.step(note)

    async with working(app):
        with ritornello_server.faults.delay(0.1, of="append"):
            await (await ship.start()).result(timeout=60)
    assert times_s[1] - times_s[0] > 0.09


@pytest.mark.parametrize("lost", ["new", "send", "append", "store", "finish", "get"])
async def test_lost_responses_change_nothing(
    app: ritornello.App, ritornello_server: LocalServer, lost: str
) -> None:
    done: list[str] = []

    @app.function
    async def ship(order: str) -> str:
        await app.step(done.append, order)
        await app.sleep("1h")
        return str(await app.receive("paid"))

    with ritornello_server.faults.drop(of=lost, answers=1) as fault:
        async with working(app):
            run = await ship.start("order-1", key="order-1")
            await ship.send("order-1", "paid", 999)
            await stored(app, run)
            ritornello_server.clock.advance(3_600)
            assert await run.result(timeout=60) == "999"
    assert done == ["order-1"]
    assert fault.happened == 1


async def test_a_restarted_run_keeps_the_messages_that_it_has_not_received(
    app: ritornello.App,
) -> None:
    done: list[int] = []

    @app.function(max_attempts=1)
    async def count(total: int = 0, *, times: int = 0) -> int:
        await app.step(done.append, times)
        if times < 3:
            number = await app.receive("number")
            app.restart(total + number, times=times + 1)
        await app.receive("stop")
        return total

    for number in (1, 20, 300, 4000):
        await count.send("all", "number", number, start=())
    async with working(app):
        run = await count.start(key="all")
        view = await stored(app, run)
        assert [one.number for one in view.messages] == [3]
        await count.send("all", "stop")
        assert await run.result(timeout=60) == 321
        await waiting.until(lambda: len(done) == 5)  # the last number begins the next run
    assert done == [0, 1, 2, 3, 0]
    with pytest.raises(RuntimeError, match="only a run"):
        await count(0)


async def test_a_restart_can_be_the_only_operation(app: ritornello.App) -> None:
    @app.function
    async def count(left: int) -> str:
        return app.restart(left - 1) if left else "done"

    async with working(app):
        assert await (await count.start(2)).result(timeout=60) == "done"


async def test_a_scheduled_run_can_restart(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    pages: asyncio.Queue[int] = asyncio.Queue()

    @app.function(every="1h", missed="skip")
    async def clean_up(page: int = 0) -> None:
        await app.step(pages.put_nowait, page)
        if page < 2:
            app.restart(page + 1)

    async with working(app):
        for _ in range(2):
            async with asyncio.timeout(60):
                assert [await pages.get() for _ in range(3)] == [0, 1, 2]
            await stored(app, await clean_up.get("schedule"))
            ritornello_server.clock.advance(3_600)


async def test_another_program_can_get_a_run_by_its_key(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def double(number: int) -> int:
        return 2 * number

    await double.start(21, key="order-1")
    elsewhere = ritornello.App(ritornello_server.url).function(double.__wrapped__)
    run = await elsewhere.get("order-1")
    async with working(app):
        assert await run.result(timeout=60) == 42
    await run.delete()
    with pytest.raises(SessionNotFound, match="there is no run order-1 of"):
        await elsewhere.get("order-1")


class Declined(Exception):
    def __init__(self, code: int, why: str) -> None:
        super().__init__(why)
        self.code = code


class Expired(Declined): ...


async def test_a_function_can_continue_after_a_final_error(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    done: list[str] = []

    def charge(card: str) -> None:
        done.append(card)
        raise Expired(7, f"{card} has expired") if card == "old" else ConnectionError

    @app.function(final=Declined)
    async def pay(card: str) -> list[object]:
        found: list[object] = []
        try:
            await app.step(charge, card)
        except Expired as error:
            found += [error.code, str(error)]
        await app.sleep("1h")
        await app.step(done.append, "told")
        return found

    async with stored_run(app, pay, "old") as run:
        ritornello_server.clock.advance(3600)
        assert await run.result(timeout=60) == [7, "old has expired"]
        assert done == ["old", "told"]
        await stored(app, await pay.start("lost"))  # retried, as after any other error


async def test_a_final_error_has_the_same_text_on_another_worker(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    class HTTPError(OSError):  # like `requests.HTTPError`
        def __init__(self, *args: object, response: object) -> None:
            super().__init__(*args)
            self.response = response
            self.status = 404
            self.page = "not found " * 200_000

    def fetch() -> None:
        raise HTTPError("404 Not Found", response=object())

    said: list[object] = []

    @app.function(final=OSError)
    async def load() -> None:
        try:
            await app.step(fetch)
        except OSError as error:
            said.append((str(error), vars(error)))
        await app.sleep("1h")

    async with stored_run(app, load) as run:
        HTTPError.__qualname__ = "not imported there"
        ritornello_server.clock.advance(3600)
        await run.result(timeout=60)
    assert said == [("404 Not Found", {"status": 404})] * 2


def test_only_types_of_errors_can_be_final(app: ritornello.App) -> None:
    async def pay() -> None: ...

    with pytest.raises(TypeError, match="an exception class, or a tuple of them"):
        app.function(final=[Declined])(pay)  # type: ignore[call-overload]


async def test_a_run_that_ends_with_a_final_error_is_parked(app: ritornello.App) -> None:
    @app.function(final=(Declined, KeyError))
    async def pay() -> None:
        raise Expired(7, "no funds")

    assert await why_parked(app, pay) == "Expired: no funds"


async def test_a_blocking_step_does_not_keep_back_the_records_of_other_runs(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    begun, recorded = list[int](), list[int]()

    def block_as_the_last(number: int) -> None:
        begun.append(number)
        if len(begun) == len(runs):
            with ritornello.sync.Client(ritornello_server.url) as client:
                end_s = time.monotonic() + 20
                for other in begun[:-1]:
                    while len(client.get(runs[other].id).chunks) == 1 and time.monotonic() < end_s:
                        time.sleep(0.01)
                    recorded.append(len(client.get(runs[other].id).chunks) - 1)

    @app.function
    async def ship(number: int) -> None:
        await app.step(block_as_the_last, number)

    runs = await ship.start_many([(number,) for number in range(3)])
    async with working(app):
        for run in runs:
            await run.result()
    assert recorded == [1, 1]


async def test_a_woken_run_reads_only_later_messages(app: ritornello.App) -> None:
    @app.function
    async def order() -> bool:
        activation = current.get().activation
        must_read = activation.run_backend.has_mail
        await app.receive("paid")

        async def hear_of_another() -> None:
            await order.send("a", "packed")
            await until(app, run, lambda _: "packed" in activation.heard)

        await app.step(hear_of_another)
        return must_read

    async with working(app):
        run = await order.start(key="a")
        await until(app, run, lambda found: found.epoch > 0 and found.phase != "active")
        await order.send("a", "paid")
        assert await run.result() is False


async def test_a_finished_run_is_freed_without_the_garbage_collector(app: ritornello.App) -> None:
    kept: list[weakref.ref[object]] = []

    def print_label() -> Label:
        return Label("large")

    @app.function
    async def ship() -> Label:
        label = await app.step(print_label)
        kept.extend((weakref.ref(label), weakref.ref(current.get().activation.run_backend.session)))
        return label

    gc.disable()
    try:
        async with working(app):
            await (await ship.start()).result()
    finally:
        alive = [one() for one in kept]
        gc.enable()
    assert alive == [None, None]
