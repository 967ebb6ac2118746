"""A step that has ended is repeated only if its worker died, and then with the same key."""

import asyncio
import os
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import pytest

import ritornello
import ritornello.sync
from ritornello.errors import RunParked
from ritornello.functions.backend.cluster import ClusterBackend
from ritornello.functions.backend.stores import Folder
from ritornello.functions.core.waits import Pace
from ritornello.testing import LocalServer
from tests.sdk.functions.working import RunToEnd, ended, parked, until, working
from tests.suite.tiers import slow_except

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)

    def fill(self) -> None:
        self.items.append("tea")


def label(order: dict[str, Any]) -> None:
    order["label"] = "L-17"


class Provider:
    """Charges, and loses its first answer."""

    def __init__(self) -> None:
        self.keys: list[str] = []

    def charge(self, _: object = None) -> None:
        self.keys.append(ritornello.step_key())
        if len(self.keys) == 1:
            raise ConnectionError


# Keys


@pytest.mark.usefixtures("recwarn")
@pytest.mark.parametrize("how", ["argument", "closure", "method", "part", "time"])
def test_a_key_does_not_depend_on_what_earlier_steps_changed(
    run_to_end_sync: RunToEnd, how: str
) -> None:
    app, provider, clock = ritornello.sync.App(), Provider(), iter((1790000000.5, 1790000000.12345))

    @app.function
    def pay(order: dict[str, Any]) -> None:
        cart = Cart()
        what: Any = order
        if how == "argument":
            app.step(label, order)
        elif how == "closure":
            app.step(lambda: label(order))
        elif how == "method":
            app.step(cart.fill)
            what = cart
        elif how == "part":
            app.step(Cart.fill, cart)
            what = {"items": cart.items}
        else:
            what = {"at": next(clock), "text": "abcdefg" * 200}
        app.step(provider.charge, what)
        app.step(provider.charge, what)

    run_to_end_sync(app, pay, {"id": 1})
    first, again, second = provider.keys
    assert first == again != second


@pytest.mark.usefixtures("recwarn")
def test_a_changed_value_keeps_its_key_if_the_steps_change_their_order(
    run_to_end_sync: RunToEnd,
) -> None:
    app, provider = ritornello.sync.App(), Provider()

    @app.function
    def pay() -> None:
        orders: list[dict[str, Any]] = [{"id": 1}, {"id": 2}]
        for one in orders:
            app.step(label, one)
        for one in reversed(orders) if provider.keys else orders:
            app.step(provider.charge, one)

    run_to_end_sync(app, pay)
    first, second, again = provider.keys
    assert first == again != second


@pytest.mark.usefixtures("recwarn")
def test_after_a_rewind_a_changed_value_gets_another_key_only_if_it_is_corrected(
    ritornello_server: LocalServer,
) -> None:
    app, prices, keys = ritornello.sync.App(), [10.5, 10.5, 12.5], []

    @app.function
    def pay() -> None:
        order = {"price": app.step(prices.pop, 0), "at": time.time()}
        app.step(lambda: label(order))
        app.step(lambda _: keys.append(ritornello.step_key()), order)
        if prices:
            raise ritornello.Park("look")

    with ritornello_server.run(app):
        run = pay.start()
        for _ in range(2):
            with pytest.raises(RunParked):
                run.result()
            run.rewind(to=0)
        run.result()
    first, again, corrected = keys
    assert first == again != corrected


def test_a_step_may_leave_its_argument_unreadable(run_to_end_sync: RunToEnd) -> None:
    app, calls = ritornello.sync.App(), []

    @dataclass
    class Row:  # like one of SQLAlchemy, which loads its fields again after a commit
        name: str

        def __getattr__(self, name: str) -> Any:
            if name == "name":
                calls.append("load")
                raise ConnectionError
            raise AttributeError(name)

    def save(row: Row) -> None:
        calls.append("save")
        del row.name

    @app.function(max_attempts=2)
    def register() -> None:
        app.step(save, Row("anna"))

    run_to_end_sync(app, register)
    assert calls == ["save"]


KEY_OF_A_SET = """
from ritornello.functions.values.arguments import Known, arguments_of
to = {f"customer-{one}@example.com" for one in range(60)}
print(arguments_of((to,), {}, Known()).data, arguments_of(({"to": [to]},), {}, Known()).data)
"""
KEY_AFTER_A_REWIND = """
from ritornello.functions.values.arguments import Known
from ritornello.functions.values.exact import exact_checksums
to = {f"customer-{one}" for one in range(200)}
print(exact_checksums((to, dict.fromkeys(to), {frozenset(to), None}), [], Known()))
"""


@pytest.mark.parametrize("program", [KEY_OF_A_SET, KEY_AFTER_A_REWIND], ids=["first", "rewound"])
def test_a_large_set_has_the_same_key_in_each_process(program: str) -> None:
    command = [sys.executable, "-c", program]
    one, other = (
        subprocess.check_output(command, env={**os.environ, "PYTHONHASHSEED": seed})  # noqa: S603
        for seed in "12"
    )
    assert one == other


def test_a_key_that_changes_with_the_arguments_is_logged(
    run_to_end_sync: RunToEnd, caplog: pytest.LogCaptureFixture
) -> None:
    app, provider = ritornello.sync.App(), Provider()

    @app.function
    def pay() -> None:
        app.step(provider.charge, {"attempt": ritornello.current_run().attempt})

    run_to_end_sync(app, pay)
    assert "the step charge of run 1 has other arguments than in its failed attempt" in caplog.text


# Stops, timeouts and cancellations


@pytest.mark.quick
@pytest.mark.parametrize("width", slow_except([1, 3], 3))
async def test_a_run_leaves_a_stopping_worker_between_two_steps(
    ritornello_server: LocalServer, width: int
) -> None:
    app, done = ritornello.App(ritornello_server.url), []
    worker = app.worker()

    async def work(number: int) -> None:
        await asyncio.sleep(0.01 * (number % width))
        done.append(number)
        if number == 3:
            worker.stop()

    async def lane(first: int) -> None:
        for one in range(first, 12, width):
            await app.step(work, one)

    @app.function(max_attempts=1)
    async def long() -> None:
        await (lane(0) if width == 1 else asyncio.gather(*map(lane, range(width))))

    run = await long.start()
    await worker.run()
    assert len(done) <= 3 + width
    assert (await run.status()).failures == 0
    async with working(app):
        await run.result()
    assert sorted(done) == [*range(12)]


def test_a_timeout_lets_the_step_in_progress_end(ritornello_server: LocalServer) -> None:
    app, done = ritornello.sync.App(), []

    def work(number: int) -> None:
        time.sleep(0.15)
        done.append(number)

    @app.function(timeout=0.4, max_attempts=1)
    def long() -> None:
        for one in range(9):
            app.step(work, one)

    with ritornello_server.run(app):
        run = long.start()
        with pytest.raises(RunParked, match=r"not done within 0\.4 s"):
            run.result()
        assert [one.name for one in run.steps()] == ["work"] * len(done)


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("front", [ritornello, ritornello.sync])
async def test_a_cancelled_run_makes_no_further_attempt(
    ritornello_server: LocalServer, front: Any, *, force: bool
) -> None:
    app, calls, is_over = front.App(ritornello_server.url), [], threading.Event()
    step = app.step.options(max_attempts=5, repeat_ms="50s")

    def charge() -> None:
        calls.append("charge")
        raise ConnectionError

    async def with_loop() -> None:
        try:
            await step(charge)
        finally:
            is_over.set()

    def without() -> None:
        try:
            step(charge)
        finally:
            is_over.set()

    app.function(name="pay")(with_loop if front is ritornello else without)
    caller = ritornello.App(ritornello_server.url)
    run = await caller.function(name="pay")(with_loop).start()
    worker = app.worker()
    running = asyncio.ensure_future(
        worker.run() if front is ritornello else asyncio.to_thread(worker.run)
    )
    await until(caller, run, lambda _: bool(calls))
    await run.cancel(force=force)
    await until(caller, run, lambda _: is_over.is_set(), 20)
    await ended(caller, run)
    worker.stop()
    await running
    assert calls == ["charge"]


async def test_a_step_that_pauses_does_not_keep_a_stopping_worker(
    ritornello_server: LocalServer,
) -> None:
    app, provider = ritornello.App(ritornello_server.url), Provider()

    @app.function(max_attempts=1)
    async def pay() -> None:
        await app.step.options(max_attempts=2000, repeat_ms="1h")(provider.charge)

    run = await pay.start()
    for times in (1, 2):
        async with asyncio.timeout(20), working(app):
            await until(app, run, lambda _, times=times: len(provider.keys) == times)
    await run.result()
    assert len(set(provider.keys)) == 1


async def test_a_step_that_has_ended_survives_a_failure_of_another_task(
    run_to_end: RunToEnd,
) -> None:
    app, done = ritornello.App(), []

    async def check() -> None:
        await app.step(str, "look")
        if ritornello.current_run().attempt == 1 and not failed:
            failed.append(True)
            raise ValueError

    failed: list[bool] = []

    @app.function
    async def both() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(check())
            group.create_task(app.step(lambda: done.append("charge")))

    await run_to_end(app, both)
    assert (failed, done) == ([True], ["charge"])


# Stores


@pytest.mark.parametrize("refusals", [2, 1000])
async def test_only_the_write_is_repeated_if_the_store_refuses(
    ritornello_server: LocalServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    app, calls, put = (
        ritornello.App(ritornello_server.url, large_values=tmp_path, errors="message"),
        [],
        Folder.put,
    )

    def refusing(*args: Any) -> None:
        calls.append("put")
        if calls.count("put") <= refusals:
            raise OSError("disk full")
        put(*args)

    def render() -> str:
        calls.append("render")
        return "x" * 2_000_000

    @app.function
    async def report() -> int:
        return len(await app.step(render))

    monkeypatch.setattr(Folder, "put", refusing)
    monkeypatch.setattr(ClusterBackend, "pace", Pace(store_ms=60_000 if refusals == 2 else 100))
    async with working(app):
        run = await report.start()
        if refusals == 2:
            assert await run.result() == 2_000_000
        else:
            view = await parked(app, run)
            assert "was done, but its result could not be stored" in view.history[-1].reason
            assert "OSError: disk full" in view.history[-1].reason
    assert calls.count("render") == 1


@pytest.mark.parametrize("room_bytes", [None, 100_000])
async def test_results_go_to_the_store_before_the_run_is_full(
    ritornello_server: LocalServer, tmp_path: Path, room_bytes: int | None
) -> None:
    app, size = ritornello.App(large_values=tmp_path), 30_000 if room_bytes else 900_000

    @app.function(max_attempts=1)
    async def pages() -> int:
        found = [await app.step(str.ljust, str(one), size) for one in range(22)]
        await app.sleep("1h")
        return sum(map(len, found))

    if room_bytes:
        limits = {"session_bytes": room_bytes, "chunk_bytes": room_bytes}
        async with aiohttp.ClientSession(ritornello_server.url) as http:
            await http.patch("/v1/cluster/limits", json=limits, raise_for_status=True)
    async with ritornello_server.run(app):
        assert await (await pages.start()).result() == 22 * size


# Failures


async def test_progress_begins_the_count_of_failures_anew(ritornello_server: LocalServer) -> None:
    app, tried = ritornello.App(), []

    def flaky(number: int) -> None:
        tried.append(number)
        if tried.count(number) == 1:
            raise ConnectionError

    @app.function(max_attempts=2)
    async def long() -> None:
        for one in range(8):
            await app.step(flaky, one)

    async with ritornello_server.run(app):
        begun_ms = ritornello_server.clock.now_ms
        await (await long.start()).result()
        assert ritornello_server.clock.now_ms - begun_ms < 8 * 15_000  # the pauses do not grow


async def test_progress_of_another_task_does_not_excuse_a_step_that_keeps_failing(
    run_to_end: RunToEnd,
) -> None:
    app, calls = ritornello.App(), []

    async def charge() -> None:
        calls.append("charge")
        await asyncio.sleep(0.01)
        if len(calls) < 8:
            raise ConnectionError

    async def report() -> None:
        for one in range(10):
            await app.step(str, one)
            await app.sleep("5s")

    @app.function(max_attempts=3)
    async def pay() -> None:
        await asyncio.gather(report(), app.step(charge))

    with pytest.raises(RunParked, match="3 failures in a row"):
        await run_to_end(app, pay)
    assert len(calls) == 3


async def test_a_step_can_have_thousands_of_attempts(run_to_end: RunToEnd) -> None:
    app, calls = ritornello.App(), []

    def down() -> None:
        calls.append(None)
        raise ConnectionError

    @app.function(max_attempts=1)
    async def patient() -> None:
        await app.step.options(max_attempts=1100)(down)

    with pytest.raises(RunParked, match="has failed 1100 times"):
        await run_to_end(app, patient)
    assert len(calls) == 1100
