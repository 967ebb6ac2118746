"""`def` steps of `async def` functions in threads."""

import asyncio
import threading
from contextlib import contextmanager, suppress

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import StepFailed
from ritornello.functions.event_loop.thread_steps import THREADS_PER_RUN
from tests.sdk.functions.working import until, working
from tests.support import waiting

pytestmark = pytest.mark.live


@pytest.fixture
async def app(ritornello_server):
    made = ritornello.App(ritornello_server.url, thread_steps=True)
    async with await made._opened():
        yield made


class Gate:
    """A step that blocks until the test opens it."""

    def __init__(self) -> None:
        self.is_open = threading.Event()
        self.notes = []

    def block(self) -> None:
        self.notes.append("begun")
        assert self.is_open.wait(60)
        self.notes.append("ended")


@pytest.mark.quick
async def test_a_blocking_step_holds_up_no_other_run(app):
    count = 40  # more than asyncio's own threads
    all_there = threading.Barrier(count, timeout=60)

    @app.function(max_attempts=1)
    async def job() -> int:
        return await app.step(all_there.wait)

    worker = app.worker(concurrency=count)
    running = asyncio.ensure_future(worker.run())
    assert sorted(await app.results(await job.start_many([()] * count))) == [*range(count)]
    worker.stop()
    await running
    await waiting.until(lambda: not any("def-step" in str(it) for it in threading.enumerate()))


@pytest.mark.parametrize(
    ("make", "default"),
    [
        (ritornello.App, False),
        (lambda: ritornello.App(thread_steps=True), True),
        (lambda: ritornello.sync.App().aio, True),
        (lambda: ritornello.sync.App(thread_steps=False).aio, False),
    ],
    ids=["async", "async on", "sync", "sync off"],
)
async def test_the_app_and_the_step_choose_the_thread(ritornello_server, make, default):
    app = make()

    @app.function
    async def job() -> list[bool]:
        options = {}, {"max_attempts": 2}, {"thread": True}, {"thread": False}
        steps = app.step, *(app.step.options(**one) for one in options)
        return [await one(threading.get_ident) != threading.get_ident() for one in steps]

    async with ritornello_server.run(app):
        assert await (await job.start()).result() == await job() == [default] * 3 + [True, False]
    with pytest.raises(TypeError, match="True or False"):
        app.step.options(thread="false")


async def test_hooks_surround_each_try_in_its_thread(run_to_end):
    notes = []

    class Noting(ritornello.Hooks):
        @contextmanager
        def step(self, *_):
            try:
                yield
            finally:
                notes.append(threading.get_ident())

    app = ritornello.App(hooks=[Noting()], thread_steps=True, errors="message")

    async def late() -> str:
        await asyncio.sleep(0)
        assert not notes
        return ritornello.step_key()

    @app.function(max_attempts=1)
    async def job() -> int:
        assert await app.step(lambda: late())  # noqa: PLW0108 - a `def` that returns a coroutine
        with pytest.raises(StepFailed, match="StopIteration"):
            await app.step.options(max_attempts=2)(lambda: next(iter(())))
        return await app.step(threading.get_ident)

    assert await run_to_end(app, job) == notes[3]
    assert len(notes) == 4
    assert threading.get_ident() not in notes


async def test_a_step_in_a_thread_uses_the_app_without_await(app):
    @app.function
    async def child() -> int:
        return 1

    def work() -> int:
        app.sync.publish("state", "begun")
        return child.sync.start().result(timeout=60)

    @app.function(max_attempts=1)
    async def job() -> int:
        return await app.step(work)

    async with working(app):
        run = await job.start()
        assert (await run.result(timeout=60), await run.value("state")) == (1, "begun")


async def test_a_cancelled_step_ends_before_its_function_goes_on(app):
    gate = Gate()

    @app.function(max_attempts=1)
    async def job() -> None:
        steps = [
            asyncio.ensure_future(app.step(one)) for one in (gate.block, lambda: asyncio.sleep(99))
        ]
        await app.step(waiting.until, lambda: gate.notes)
        for one in steps:
            one.cancel()
        threading.Timer(0.1, gate.is_open.set).start()
        for one in steps:
            with suppress(asyncio.CancelledError):
                await one
        await app.step(gate.notes.append, "next")

    async with working(app):
        await (await job.start()).result(timeout=60)
    assert gate.notes == ["begun", "ended", "next"]


async def test_a_stop_records_the_steps_in_threads_and_begins_no_others(app):
    gate, count = Gate(), THREADS_PER_RUN + 3

    @app.function(max_attempts=1)
    async def job() -> None:
        await asyncio.gather(*(app.step(gate.block) for _ in range(count)))

    async with working(app):
        run = await job.start()
        await waiting.until(lambda: len(gate.notes) == THREADS_PER_RUN)
        asyncio.get_running_loop().call_soon(gate.is_open.set)  # after the stop
    assert gate.notes.count("ended") == THREADS_PER_RUN
    async with working(app):
        await run.result(timeout=60)
    assert gate.notes.count("ended") == count


async def test_a_worker_does_not_begin_a_step_beside_the_thread_of_a_lost_run(app, caplog):
    gate = Gate()

    @app.function
    async def job() -> None:
        await app.step(gate.block)

    async with working(app):
        run = await job.start()
        await waiting.until(lambda: gate.notes)
        await run.rewind(0)
        await waiting.until(lambda: "cannot be interrupted" in caplog.text)
        assert "this worker does not continue the run" in caplog.text
        await until(app, run, lambda view: view.phase == "active")
        await asyncio.sleep(0.1)
        gate.is_open.set()
        await run.result(timeout=60)
    assert gate.notes == ["begun", "ended"] * 2


async def test_the_log_says_that_a_thread_outlives_its_cancelled_run(app, caplog):
    gate = Gate()

    @app.function
    async def job() -> None:
        await app.step(gate.block)

    async with working(app):
        run = await job.start()
        await waiting.until(lambda: gate.notes)
        await run.cancel(force=True)
        await waiting.until(lambda: "cannot be interrupted" in caplog.text)
        gate.is_open.set()
    assert "current_run().is_cancelled" in caplog.text
    assert "another worker" not in caplog.text
