"""Durable functions without an event loop."""

import os
import threading
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

import pytest

import ritornello.sync
from ritornello.errors import SessionNotFound
from ritornello.sync import App, Run
from ritornello.testing import LocalServer
from tests.sdk.functions.working import in_background
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.fixture
def app(ritornello_server: LocalServer) -> App:
    return App(ritornello_server.url, errors="message")


def working(app: App) -> AbstractContextManager[None]:
    return in_background(app.worker(concurrency=2))


def wait_for_phase(app: App, run: Run[None], phase: str) -> ritornello.SessionView:
    until_sync(lambda: app.client().get(run.id).phase == phase)
    return app.client().get(run.id)


def test_a_function_continues_after_hours(app: App, ritornello_server: LocalServer) -> None:
    done: list[str] = []

    def label_for(address: str) -> tuple[str, int]:
        done.append("label")
        return address, len(address)

    @app.function
    def ship(address: str) -> None:
        label = app.step(label_for, address)
        try:
            app.sleep("2h")
        except Exception:  # noqa: BLE001 - a sleep raises none
            done.append("caught")
        app.step(done.append, f"handed over {label}")
        app.step(done.append, app.receive("paid"))

    with working(app):
        run = ship.start("Berlin", key="order-1")
        assert ship.start("Berlin", key="order-1") == run
        wait_for_phase(app, run, "stored")
        ritornello_server.clock.advance(7_200)
        ship.send("order-1", "paid", "999 cents")
        assert run.result(timeout=60) is None
    assert done == ["label", "handed over ('Berlin', 6)", "999 cents"]


def test_a_run_can_restart(app: App) -> None:
    @app.function(max_attempts=1)
    def count(total: int) -> int:
        number = app.receive("number", timeout=0)
        if number is not None:
            app.restart(total + number)
        return total

    for number in (1, 20, 300):
        count.send("all", "number", number, start=(0,))
    with working(app):
        assert count.start(0, key="all").result(timeout=60) == 321


def test_waiting_runs_make_room_if_no_thread_can_start(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = threading.Thread.start

    def start_two(thread: threading.Thread) -> None:
        if thread.name == "ritornello-worker-2":
            raise RuntimeError("can't start new thread")
        start(thread)

    @app.function
    def child(number: int) -> int:
        return number

    @app.function(max_attempts=1)
    def parent(number: int) -> int:
        (one,) = app.as_completed([child.start(number)])
        return one.result() + 1

    monkeypatch.setattr(threading.Thread, "start", start_two)
    with working(app):
        runs = parent.start_many([(1,), (2,), (3,)])
        assert [one.result(timeout=60) for one in runs] == [2, 3, 4]


def test_runs_that_wait_for_others_leave_room_for_them(app: App) -> None:
    @app.function
    def count(depth: int) -> int:
        return count.start(depth - 1).result() + 1 if depth else 0

    with working(app):
        assert count.start(5).result(timeout=60) == 5


def test_a_run_is_parked_after_its_last_attempt(app: App, ritornello_server: LocalServer) -> None:
    @app.function(max_attempts=2)
    def pay() -> None:
        raise ConnectionError

    with working(app):
        run = pay.start()
        wait_for_phase(app, run, "stored")
        ritornello_server.clock.advance(20)
        view = wait_for_phase(app, run, "parked")
    assert view.history[-1].reason == "2 failures in a row, the last with ConnectionError"


def test_a_run_can_be_read_and_repaired(app: App) -> None:
    done: list[str] = []

    @app.function(max_attempts=1, keep_steps=True)
    def pay() -> int:
        app.step.options(name="first")(done.append, "begin")
        return 100 // app.receive("cents")

    with working(app):
        run = pay.start(key="order-1")
        pay.send("order-1", "cents", 0)
        wait_for_phase(app, run, "parked")
        assert run.status().error.startswith("ZeroDivisionError: ")
        assert [one.label or one.value for one in run.steps()] == ["first", 0]
        run.forget(0)
        pay.send("order-1", "cents", 5)
        run.rewind(to=0)
        assert run.result(timeout=60) == 20
        assert [one.label or one.value for one in run.steps()] == ["first", 5]
    assert done == ["begin", "begin"]


def test_a_handler_can_raise_park(app: App) -> None:
    client = app.client()
    worker = ritornello.sync.Worker(client)

    @worker.handler("bytes")
    def handle(_session: ritornello.sync.Session) -> ritornello.Verdict:
        worker.stop()
        raise ritornello.Park("no such address")

    client.new("bytes", key="order-1", after=0)
    worker.run()
    assert client.get(("bytes", "order-1")).history[-1].reason == "no such address"


def test_a_run_can_be_cancelled(app: App) -> None:
    begun = threading.Event()

    @app.function
    def ship() -> None:
        app.step(begun.set)
        app.sleep("1h")

    with working(app):
        run = ship.start()
        begun.wait(60)
        run.cancel()
        with pytest.raises(SessionNotFound):
            run.result(timeout=60)


@pytest.mark.usefixtures("shown")
def test_the_reason_of_a_parked_run_names_the_mistake(app: App) -> None:
    async def label_for() -> str:
        return "label"

    def leave() -> None:
        raise SystemExit(3)

    def in_a_thread() -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(app.step, len, "").result()

    mistakes = {
        "is an `async def`": lambda: app.step(label_for),
        "the last with RuntimeError": lambda: app.step(leave),
        "1 failure in a row": in_a_thread,
    }

    @app.function(max_attempts=1)
    def ship(mistake: str) -> None:
        mistakes[mistake]()

    with working(app):
        for reason in mistakes:
            assert reason in wait_for_phase(app, ship.start(reason), "parked").history[-1].reason


def test_a_plain_call_needs_no_server() -> None:
    app = App("http://127.0.0.1:9")

    @app.function
    def double(number: int) -> int:
        return app.step(lambda: 2 * number)

    assert double(21) == 42


def test_threads_and_forks_can_share_an_app(app: App) -> None:
    @app.function
    def ship(number: int) -> None: ...

    threads = [threading.Thread(target=ship.start, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    child = in_a_fork(lambda: ship.start(8))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert len(list(app.client().list("ship"))) == 9


def in_a_fork(call: Callable[[], object]) -> int:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # warns about threads
        child = os.fork()
    if child:
        return child
    status = 1
    try:
        call()
        status = 0
    finally:
        os._exit(status)
