"""A cancellation reaches the function wherever it waits, and no clean-up is skipped in silence."""

import asyncio
import gc
import logging
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from itertools import product

import anyio
import pytest

import ritornello.sync
from ritornello import Cancelled
from ritornello.errors import RunParked, SessionNotFound
from tests.suite.tiers import slow_except

pytestmark = pytest.mark.live


DAY_S = 86_400


async def listening(app, wait):
    """Wait beside a task that listens, so that the run leaves its worker."""
    listener = asyncio.create_task(app.receive("never"))
    try:
        await wait
    finally:
        listener.cancel()


async def in_group(*calls):
    async with asyncio.TaskGroup() as group:
        for one in calls:
            group.create_task(one)


async def in_body_of_group(app):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(DAY_S))
        await app.receive("never")


async def race(*calls):
    tasks = [*map(asyncio.create_task, calls)]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for one in tasks:
        one.cancel()


async def race_and_go_on(app):
    await race(app.receive("paid"), app.sleep("1d"))
    await app.step(str, "ship")


async def in_anyio_group():
    try:
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep, DAY_S)
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def each_completed(*calls):
    for one in asyncio.as_completed(calls):
        await one


WAITS = {
    "event": lambda app: listening(app, asyncio.Event().wait()),
    "queue": lambda app: listening(app, asyncio.Queue().get()),
    "semaphore": lambda app: listening(app, asyncio.Semaphore(0).acquire()),
    "anyio event": lambda app: listening(app, anyio.Event().wait()),
    "nap": lambda _: asyncio.sleep(DAY_S),
    "gather": lambda _: asyncio.gather(asyncio.sleep(DAY_S), return_exceptions=True),
    "wait_for": lambda _: asyncio.wait_for(asyncio.sleep(DAY_S), 2 * DAY_S),
    "shield": lambda _: asyncio.shield(asyncio.sleep(DAY_S)),
    "group": lambda app: in_group(app.receive("never"), app.sleep("1d")),
    "group of naps": lambda _: in_group(asyncio.sleep(DAY_S), asyncio.Event().wait()),
    "body of a group": in_body_of_group,
    "anyio group": lambda _: in_anyio_group(),
    "race": lambda app: race(app.receive("paid"), app.sleep("1d")),
    "race of naps": lambda _: race(asyncio.sleep(DAY_S), asyncio.sleep(2 * DAY_S)),
    "race and go on": race_and_go_on,
    "as_completed": lambda _: each_completed(asyncio.sleep(DAY_S)),
}


@pytest.mark.quick
@pytest.mark.parametrize("way", slow_except(WAITS, "event", "group"))
@pytest.mark.parametrize("cause", ["cancel", "deadline"])
async def test_a_cancellation_reaches_each_wait(app, ritornello_server, way, cause):
    done = []

    @app.function(max_attempts=1, **({} if cause == "cancel" else {"deadline": "1h"}))
    async def book() -> None:
        await app.step(done.append, "reserve")
        try:
            await WAITS[way](app)
        except Cancelled:
            await asyncio.sleep(120)  # the undoing is replayed, and is not interrupted
            await app.step(done.append, "release")
            await app.sleep("1m")
            raise

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance("30m")
        if cause == "cancel":
            await run.cancel()
        await running.advance("34m")
        assert done == ["reserve", "release"]
        with pytest.raises(SessionNotFound if cause == "cancel" else RunParked) as raised:
            await run.result(timeout=0)
    assert cause == "cancel" or "deadline" in str(raised.value)


@pytest.mark.parametrize("way", ["event", "future"])
async def test_a_cancellation_reaches_a_run_that_stays_on_its_worker(
    app, ritornello_server, monkeypatch, way
):
    monkeypatch.setattr("ritornello.functions.core.event_scheduler._IO_MS", 0)
    has_begun, done = asyncio.Event(), []

    @app.function
    async def book() -> None:
        await app.step(has_begun.set)
        try:
            await (asyncio.Event().wait() if way == "event" else asyncio.Future())
        finally:
            await app.step(done.append, "release")

    async with ritornello_server.run(app):
        run = await book.start()
        await has_begun.wait()
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["release"]


async def test_a_deadline_reaches_a_function_without_any_operation(app, run_to_end):
    @app.function(deadline=0.05)
    async def wait() -> None:
        await asyncio.Event().wait()

    with pytest.raises(RunParked, match="parked"):
        await run_to_end(app, wait)


async def test_a_cancelled_run_leaves_a_shared_lock_to_the_others(app, ritornello_server):
    lock, waiting = asyncio.Lock(), asyncio.Queue()

    @app.function
    async def pack() -> str:
        await app.step(waiting.put_nowait, None)
        async with lock:
            return "packed"

    async with ritornello_server.run(app), lock, ritornello_server.client() as client:
        runs = []
        for _ in range(2):
            runs.append(await pack.start())
            await waiting.get()
        await runs[0].cancel()
        with suppress(SessionNotFound):
            await client.get(runs[0].id, wait=30)
        lock.release()
        assert await runs[1].result() == "packed"
        await lock.acquire()


@pytest.mark.parametrize("way", ["receive", "nap"])
@pytest.mark.parametrize("together", [asyncio.gather, in_group, race])
async def test_each_task_undoes_its_steps_before_the_run_ends(
    app, ritornello_server, way, together
):
    done = []

    async def seat(name):
        await app.step(done.append, f"reserve {name}")
        try:
            await (app.receive("paid") if way == "receive" else asyncio.sleep(DAY_S))
        except Cancelled:
            await app.sleep({"a": "1m", "b": "2m"}[name])
            await app.step(done.append, f"release {name}")
            raise

    @app.function(max_attempts=1)
    async def book() -> None:
        await together(app.receive("never"), seat("a"), seat("b"))

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["reserve a", "reserve b", "release a", "release b"]


def gather_quietly(tasks):
    return asyncio.gather(*tasks, return_exceptions=True)


def in_another_task(wait):
    async def go(tasks):
        await wait(tasks)

    return lambda _, tasks: asyncio.create_task(go(tasks))


async def in_two_waits(audit, tasks):
    await asyncio.wait(tasks[:1])
    await audit()
    await asyncio.wait(tasks[1:])


async def one_by_one(audit, tasks):
    while tasks:
        _, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await audit()


def after_their_end(wait):
    async def go(audit, tasks):
        with suppress(Cancelled):
            await asyncio.Event().wait()
        while not all(task.done() for task in tasks):
            await audit()
        await wait(tasks)

    return go


# These waits ignore the results of their tasks.
HIDING = {
    "wait": lambda _, tasks: asyncio.wait(tasks),
    "gather": lambda _, tasks: gather_quietly(tasks),
    "wait in another task": in_another_task(asyncio.wait),
    "gather in another task": in_another_task(gather_quietly),
    "two waits": in_two_waits,
    "one by one": one_by_one,
    "wait for a gather": lambda _, tasks: asyncio.wait([gather_quietly(tasks)]),
    "gather of shields": lambda _, tasks: gather_quietly(map(asyncio.shield, tasks)),
    "wait for shields": lambda _, tasks: asyncio.wait([*map(asyncio.shield, tasks)]),
    "late wait": after_their_end(asyncio.wait),
    "late gather": after_their_end(gather_quietly),
}


@pytest.mark.parametrize("way", HIDING)
async def test_a_wait_does_not_hide_the_cancellation_of_its_tasks(app, ritornello_server, way):
    done = []

    async def audit():
        await app.step.options(always=True)(str, "audit")

    async def seat():
        tasks = [asyncio.create_task(app.receive(one)) for one in "ab"]
        try:
            await HIDING[way](audit, tasks)
        except Cancelled:
            await app.sleep("1m")  # the rest is a replay
            await app.step(done.append, "release the seat")
            raise
        await app.step(done.append, "confirm")

    @app.function(max_attempts=1)
    async def book() -> None:
        try:
            await seat()
        except Cancelled:
            await app.step(done.append, "refund")
            raise

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["release the seat", "refund"]


WRAPPERS = {
    "gather": asyncio.gather,
    "quiet": lambda *futures: gather_quietly(futures),
    "shield": lambda future, *_: asyncio.shield(future),
}
LATE_WAITS = {
    "await": lambda future: future,
    "wait": lambda future: asyncio.wait([future]),
    "gather": lambda future: gather_quietly([future]),
}


@pytest.mark.parametrize("wrappers", [*WRAPPERS, *map(" ".join, product(WRAPPERS, repeat=2))])
@pytest.mark.parametrize("way", LATE_WAITS)
@pytest.mark.parametrize("ended_tasks", [1, 2])
async def test_a_late_wait_for_wrapped_tasks_raises_only_outside_a_cleanup(
    app, ritornello_server, wrappers, way, ended_tasks
):
    done = []
    # The await of a finished shield cannot be seen. It returns the errors as results.
    returns = (wrappers, way, ended_tasks) == ("quiet shield", "await", 2)

    async def audit():
        await app.step.options(always=True)(str, "audit")

    async def listen(undo_steps):
        try:
            await app.receive("paid")
        finally:
            for _ in range(undo_steps):
                await audit()

    @app.function(max_attempts=1)
    async def book() -> None:
        tasks = [asyncio.create_task(listen(undo_steps)) for undo_steps in (0, 8)]
        futures = tasks
        for name in wrappers.split():
            futures = [WRAPPERS[name](*futures)]

        with suppress(Cancelled):
            await asyncio.Event().wait()
        while not all(task.done() for task in tasks[:ended_tasks]):
            await audit()
        await audit()

        try:
            await LATE_WAITS[way](*futures)
        except Cancelled:
            if way != "await" or wrappers.endswith("quiet"):
                await LATE_WAITS[way](*futures)
            await app.sleep("1m")  # the rest is a replay
            await app.step(done.append, "release")
            raise
        done.append("returned")
        await app.step(done.append, "confirm")

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["returned" if returns else "release"]


@pytest.mark.parametrize("way", ["wait", "gather"])
@pytest.mark.parametrize("block", ["except", "finally"])
async def test_a_cleanup_can_wait_for_cancelled_tasks(app, ritornello_server, way, block):
    done = []

    async def seat(name):
        try:
            await app.receive("paid")
        finally:
            await app.sleep("1m")
            await app.step(done.append, f"release {name}")

    async def clean_up(tasks):
        await HIDING[way](None, tasks)
        await app.sleep("1m")
        await app.step(done.append, "refund")

    @app.function(max_attempts=1)
    async def book() -> None:
        tasks = [asyncio.create_task(seat(name)) for name in "ab"]
        try:
            await app.receive("never")
        except Cancelled:
            if block == "except":
                await clean_up(tasks)
            raise
        finally:
            if block == "finally":
                await clean_up(tasks)

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["release a", "release b", "refund"]


@pytest.mark.parametrize("way", ["wait", "gather"])
@pytest.mark.parametrize(("begun", "expected"), [("before", "refund"), ("inside", "release")])
async def test_an_except_block_is_interrupted_only_by_its_own_tasks(
    app, ritornello_server, way, begun, expected
):
    done = []

    @app.function(max_attempts=1)
    async def book() -> None:
        tasks = [asyncio.create_task(app.receive("paid"))] if begun == "before" else []
        try:
            try:
                int("declined")
            except ValueError:
                await HIDING[way](None, tasks or [asyncio.create_task(app.receive("corrected"))])
                await app.step(done.append, "refund")
        except Cancelled:
            await app.step(done.append, "release")

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with suppress(SessionNotFound):
            await run.result()
    assert done == [expected]


@pytest.mark.parametrize("way", ["step", "wait", "new task", "other error"])
async def test_a_cancellation_is_raised_again_after_its_except_block(app, ritornello_server, way):
    done = []

    async def helper():
        try:
            await app.receive("paid")
        except Cancelled:
            await app.step(done.append, "release")

    async def ship():
        await app.step(done.append, "ship")

    @app.function(max_attempts=1)
    async def book() -> None:
        listener = asyncio.create_task(app.receive("never"))
        await helper()
        if way == "wait":
            await asyncio.wait([listener])
            done.append("waited")
        if way == "other error":
            try:
                int("declined")
            except ValueError:
                await app.receive("corrected")
        await (asyncio.create_task(ship()) if way == "new task" else ship())

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["release"]


async def test_a_cleanup_can_await_the_gather_that_was_interrupted(app, ritornello_server):
    done = []

    @app.function(max_attempts=1)
    async def book() -> None:
        replies = gather_quietly([app.receive("paid"), app.receive("signed")])
        try:
            await replies
        finally:
            await replies
            await app.step(done.append, "release")

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["release"]


@pytest.mark.parametrize("depth", [1, 2])
async def test_a_gather_raises_before_its_other_tasks_have_cleaned_up(
    app, ritornello_server, depth
):
    done = []

    async def seat():
        try:
            await app.receive("signed")
        finally:
            await app.sleep("1h")
            await app.step(done.append, "release")

    @app.function(max_attempts=1)
    async def book() -> None:
        try:
            async with asyncio.timeout(1800):
                replies = gather_quietly([app.receive("paid"), seat()])
                await (replies if depth == 1 else gather_quietly([replies]))
        except Cancelled:
            await app.step(done.append, "refund")
            raise

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["refund", "release"]


JOINS = {
    "plain gather": lambda _, tasks: asyncio.gather(*tasks),
    **{way: HIDING[way] for way in ("gather", "wait", "gather of shields", "wait for a gather")},
}


@pytest.mark.parametrize("way", JOINS)
@pytest.mark.parametrize("failure", ["step", "final step", "raise", "caught"])
@pytest.mark.parametrize("returns", [False, True])
async def test_a_failed_cleanup_in_a_task_parks_the_run(
    app, ritornello_server, way, failure, returns
):
    def refund():
        raise (LookupError if failure == "final step" else ConnectionError)("no refund")

    async def pay():
        try:
            await app.receive("paid")
        finally:
            await app.sleep("1m")
            if "step" in failure:
                await app.step(refund)
            else:
                refund()

    @app.function(max_attempts=2, final=LookupError)
    async def book() -> None:
        tasks = [asyncio.create_task(app.receive("signed")), asyncio.create_task(pay())]
        try:
            await JOINS[way](None, tasks)
        except Cancelled:
            if not returns or failure == "caught":
                raise
        finally:
            if failure == "caught":
                with suppress(ConnectionError):
                    await tasks[1]

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        expected = (SessionNotFound, "cancelled") if failure == "caught" else (RunParked, "refund")
        with pytest.raises(expected[0], match=expected[1]):
            await run.result()


async def test_a_gather_keeps_its_error_from_before_the_cancellation(app, ritornello_server):
    async def decline():
        raise ValueError("declined")

    @app.function(max_attempts=1)
    async def book() -> str:
        replies = asyncio.gather(decline(), listener := asyncio.create_task(app.receive("paid")))
        with suppress(Cancelled):
            await listener
        try:
            await replies
        except ValueError as error:
            return str(error)

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        assert await run.result() == "declined"


@pytest.mark.parametrize("is_early", [False, True])
async def test_a_cancelled_gather_beside_a_cleanup_logs_nothing(
    app, ritornello_server, caplog, is_early
):
    gc.collect()  # the tasks of earlier tests may log their errors
    caplog.clear()

    @app.function
    async def book() -> None:
        try:
            sleeps = asyncio.gather(app.sleep("1d"), app.sleep("1d"))
            if is_early:
                await app.sleep("2d")
            await sleeps
        finally:
            await app.step(str, "release")

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance("1h")
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    gc.collect()
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_a_cleanup_that_awaits_a_cancelled_task_gets_a_warning(
    app, ritornello_server, caplog
):
    @app.function
    async def book() -> None:
        audit = asyncio.create_task(app.sleep("1d"))
        try:
            await app.sleep("1m")
        finally:
            await audit

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance("1h")
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert "raises Cancelled in a clean-up" in caplog.text


async def test_a_gather_does_not_raise_the_cancellation_of_other_tasks(app, ritornello_server):
    async def pay():
        try:
            return await app.receive("paid")
        except Cancelled:
            await app.sleep("1m")
            return "refunded"

    @app.function
    async def book() -> list[str]:
        gather_quietly([app.receive("never")])
        return await asyncio.gather(pay())

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        assert await run.result() == ["refunded"]


async def test_a_refund_in_an_except_block_is_not_interrupted(app, run_to_end):
    done = []

    @app.function(deadline="1h")
    async def book() -> None:
        try:
            int("declined")
        except ValueError:
            await asyncio.sleep(2 * 3600)
            await app.step(done.append, "refund")

    await run_to_end(app, book)
    assert done == ["refund"]


async def test_a_group_keeps_its_other_errors(app, ritornello_server):
    async def seat():
        try:
            await app.receive("paid")
        finally:
            int("the undoing has a bug")

    @app.function(max_attempts=1)
    async def book() -> None:
        await in_group(app.receive("never"), seat())

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(RunParked, match="the undoing has a bug"):
            await run.result()


async def test_a_cancellation_in_an_exception_group_is_logged(app, ritornello_server, caplog):
    @app.function
    async def book() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(lambda: app.receive("paid"))

    async with ritornello_server.run(app):
        run = await book.start()
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert "write `except*`" in caplog.text


@pytest.mark.parametrize("always", [False, True])
@pytest.mark.parametrize("way", ["async with", "with", "finally"])
async def test_a_clean_up_after_the_last_step_is_done(app, ritornello_server, caplog, way, always):
    done, blocking = [], app.sync

    def cancel_own_run() -> None:
        run = ritornello.current_run()
        with ritornello_server.sync_client() as client:
            client.send(run.id, "ritornello.cancel")
        while way != "async with" and not run.is_cancelled:
            pass

    async def last_step() -> None:
        await asyncio.to_thread(cancel_own_run)
        while not ritornello.current_run().is_cancelled:  # noqa: ASYNC110 - as the manual says
            await asyncio.sleep(0.001)

    @asynccontextmanager
    async def machine():
        try:
            yield
        finally:
            await asyncio.sleep(0.001)  # as a connection does when it closes
            await asyncio.gather(app.step.options(always=always)(done.append, "delete vm"))

    @contextmanager
    def blocking_machine():
        yield
        blocking.step.options(always=always)(done.append, "delete vm")

    @app.function
    async def build() -> None:
        async with machine():
            await app.step(last_step)
        await app.step(done.append, "publish")

    @blocking.function
    def build_blocking() -> None:
        if way == "with":
            with blocking_machine():
                blocking.step(cancel_own_run)
        else:
            try:
                blocking.step(cancel_own_run)
            finally:
                blocking.step.options(always=always)(done.append, "delete vm")
        blocking.step(done.append, "publish")

    async with ritornello_server.run(app):
        run = await (build if way == "async with" else build_blocking.aio).start()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["delete vm"]
    assert "in a clean-up" not in caplog.text


async def test_a_cancellation_reaches_each_task_in_a_condition(app, ritornello_server):
    undone = []

    async def wait(condition, number):
        try:
            async with condition:
                await condition.wait()
        except Cancelled:
            await app.sleep("1m")
            await app.step(undone.append, number)
            raise

    @app.function(max_attempts=1)
    async def book() -> None:
        condition = asyncio.Condition()
        await listening(app, in_group(*(wait(condition, one) for one in range(3))))

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance("30m")
        await run.cancel()
        await running.advance("30m")
    assert sorted(undone) == [0, 1, 2]


@pytest.mark.parametrize("needs", ["lock", "event"])
@pytest.mark.parametrize("place", ["main task", "other task"])
async def test_a_gathered_cleanup_that_needs_its_parent_does_not_stall_a_suspension(
    app, ritornello_server, caplog, needs, place
):
    undone = []

    async def pay(lock, left):
        try:
            await app.receive("paid")
        finally:
            await asyncio.sleep(0)
            if needs == "event":
                await left.wait()
            async with lock:
                pass

    async def collect():
        lock, left = asyncio.Lock(), asyncio.Event()
        try:
            async with lock if needs == "lock" else nullcontext():
                await asyncio.gather(pay(lock, left), app.sleep("1d"), return_exceptions=True)
        finally:
            left.set()

    @app.function(max_attempts=1)
    async def book() -> None:
        try:
            await (collect() if place == "main task" else asyncio.create_task(collect()))
        except Cancelled:
            await app.step(undone.append, "booking")
            raise

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound, match="cancelled"):
            await run.result()
    assert undone == ["booking"]
    assert "must not catch" not in caplog.text


@pytest.mark.parametrize("way", ["sleep", "shield", "lock"])
async def test_a_suspension_waits_for_slow_gathered_cleanups(app, ritornello_server, way):
    ended = []
    total_s = 2.4  # beyond two checks for a deadlock
    lock = asyncio.Lock()

    async def pay():
        try:
            await app.receive("paid")
        finally:
            if way == "lock":
                async with lock:
                    await asyncio.sleep(total_s / 2)
            elif way == "shield":
                await asyncio.shield(asyncio.sleep(total_s))
            else:
                await asyncio.sleep(total_s)
            ended.append("task")

    @app.function
    async def book() -> None:
        try:
            await asyncio.gather(pay(), pay(), return_exceptions=True)
        finally:
            ended.append("parent")

    async with ritornello_server.run(app) as running:
        await book.start()
        await running.advance(0)
    assert ended[:3] == ["task", "task", "parent"]


async def catching_from_group(signed, paid):
    with suppress(ConnectionError):  # like `except*`
        await in_group(signed, paid)


async def reading_the_error(signed, paid):
    task = asyncio.create_task(paid)
    try:
        await signed
    finally:
        await asyncio.wait([task])
        assert isinstance(task.exception(), ConnectionError)


async def gathering_in_anyio(signed, paid):
    async with anyio.create_task_group():
        await asyncio.gather(signed, paid)


async def gathering_a_group(signed, paid):
    await asyncio.gather(signed, in_group(paid))


async def gathering_a_cleanup_with_a_group(signed, paid):
    async def clean_up_in_group():
        try:
            await signed
        finally:
            await in_group(fail())

    async def fail():
        raise ConnectionError("no refund")

    async def ignore_error():
        with suppress(ConnectionError):
            await paid

    await asyncio.gather(ignore_error(), clean_up_in_group(), return_exceptions=True)


@pytest.mark.parametrize(
    ("join", "is_handled"),
    [
        (catching_from_group, True),
        (reading_the_error, True),
        (gathering_in_anyio, False),
        (gathering_a_group, False),
        (gathering_a_cleanup_with_a_group, False),
    ],
)
@pytest.mark.parametrize("is_step", [False, True])
async def test_a_failed_cleanup_parks_the_run_only_if_nothing_handles_its_error(
    app, ritornello_server, join, is_handled, is_step
):
    def refund():
        raise ConnectionError("no refund")

    async def pay():
        try:
            await app.receive("paid")
        finally:
            await app.sleep("1m")
            if is_step:
                await app.step(refund)
            else:
                refund()

    @app.function(max_attempts=2, final=ConnectionError)
    async def book() -> None:
        await join(app.receive("signed"), pay())
        await app.sleep(0)

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        expected = (SessionNotFound, "cancelled") if is_handled else (RunParked, "refund")
        with pytest.raises(expected[0], match=expected[1]):
            await run.result()


@pytest.mark.parametrize("way", [*JOINS, "task group"])
# The retries of a step do not wait for a sleep, but an unpark continues such a run.
@pytest.mark.parametrize(
    ("failure", "sleeps"), [("step", False), *product(["final step", "raise"], [False, True])]
)
async def test_a_failed_cleanup_lets_the_other_tasks_finish_theirs(
    app, ritornello_server, way, failure, sleeps
):
    released = []

    def refund():
        raise (LookupError if failure == "final step" else ConnectionError)("no refund")

    async def pay():
        try:
            await app.receive("paid")
        finally:
            if "step" in failure:
                await app.step(refund)
            else:
                refund()

    async def reserve():
        try:
            await app.receive("signed")
        finally:
            await app.step(released.append, "car")
            if sleeps:
                await app.sleep("1h")
            await app.step(released.append, "hotel")

    @app.function(max_attempts=2, final=LookupError)
    async def book() -> None:
        if way == "task group":
            await in_group(pay(), reserve())
        else:
            await JOINS[way](None, [asyncio.create_task(pay()), asyncio.create_task(reserve())])

    async with ritornello_server.run(app) as running:
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(RunParked, match="refund"):
            await run.result()
    assert released == ["car", "hotel"]
