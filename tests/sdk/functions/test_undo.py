"""Functions that undo their steps when their run is cancelled."""

import asyncio
import random
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello import Cancelled, Later
from ritornello.errors import RunParked, SessionNotFound, WrongPhase
from ritornello.testing import LocalServer
from tests.sdk.functions.working import in_a_task
from tests.support.profiles import SEED
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("waits_in", ["sleep", "receive"])
async def test_a_waiting_run_undoes_its_steps(
    app: ritornello.App, ritornello_server: LocalServer, waits_in: str, *, kills: bool
) -> None:
    done: list[str] = []

    @app.function
    async def book() -> None:
        await app.step(done.append, "reserve")
        try:
            await (app.sleep("30d") if waits_in == "sleep" else app.receive("paid"))
            await app.step(done.append, "confirm")
        except Cancelled:
            await app.step(done.append, "release")
            await app.sleep("40d")  # the first sleep would be over by now
            await app.step(done.append, "apologise")
            raise

    async with ritornello_server.run(app) as running:
        if kills:
            running.kill()
        run = await book.start()
        await running.advance(0)
        await run.cancel()
        await running.advance(0)
        assert done == ["reserve", "release"]
        errors = [one.error for one in await run.steps()]
        assert errors == ["", "the run was cancelled", "", ""]
        with pytest.raises(SessionNotFound, match="was cancelled"):
            await run.result()
    assert done == ["reserve", "release", "apologise"]


async def test_steps_in_progress_end_first_and_no_other_begins(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    begun, goes_on = asyncio.Barrier(3), asyncio.Event()

    async def reserve(what: str, seconds: float) -> None:
        await begun.wait()
        await goes_on.wait()
        await asyncio.sleep(seconds)
        del what

    @app.function
    async def book() -> list[str]:
        reserved: list[str] = []

        async def one(what: str, seconds: float) -> None:
            await app.step(reserve, what, seconds)
            reserved.append(what)
            await app.step(pytest.fail, "a step has begun after the cancellation")

        try:
            await asyncio.gather(one("car", 0), one("hotel", 0.1))
        except Cancelled:
            return await asyncio.gather(*[app.step(str.upper, what) for what in reserved])
        return []

    async with ritornello_server.run(app):
        run = await book.start()
        await begun.wait()
        await run.cancel()
        goes_on.set()
        assert await run.result() == ["CAR", "HOTEL"]


def test_a_function_without_an_event_loop_undoes_its_steps(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()
    done: list[str] = []

    @app.function
    def book(what: str) -> None:
        try:
            with suppress(Exception):
                app.sleep("1d")
            done.append("the cancellation was swallowed")
        except Cancelled:
            app.step(done.append, f"release {what}")
            raise

    with ritornello_server.run(app) as running:
        book.start("car")
        hotel = book.start("hotel")
        running.advance(0)
        hotel.cancel(force=True)
        assert book.cancel_all() == 1
        running.advance(0)
        assert book.cancel_all() == 0
    assert done == ["release car"]


async def test_a_function_cannot_ignore_its_cancellation(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function
    async def book() -> None:
        with suppress(Cancelled):
            await app.sleep("1d")
        await app.step(pytest.fail, "a step has begun after the cancellation")

    async with ritornello_server.run(app):
        run = await book.start()
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()


async def test_a_parked_run_undoes_its_steps(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function(max_attempts=1)
    async def book() -> str:
        try:
            return str(await app.step(divmod, 1, 0))
        except Cancelled:
            return await app.step(str, "undone")

    async with ritornello_server.run(app):
        run = await book.start()
        with pytest.raises(RunParked):
            await run.result()
        await run.cancel()
        assert await run.result() == "undone"
        with pytest.raises(WrongPhase, match="has returned already, so it cannot be cancelled"):
            await run.cancel()
        assert await run.result() == "undone"


async def test_a_run_that_waits_for_another_can_cancel_it(app: ritornello.App) -> None:
    waits = asyncio.Event()

    @app.function
    async def pack() -> None:
        waits.set()
        await app.receive("packed")

    @app.function
    async def ship() -> str:
        child = await pack.start(key="child")
        try:
            await child.result()
        except Cancelled:
            await child.cancel()
        return "stopped"

    async with in_a_task(app.worker()):
        run = await ship.start()
        await waits.wait()
        await run.cancel()
        assert await run.result(timeout=50) == "stopped"
        with pytest.raises(SessionNotFound):
            await pack.get("child")


def _plan(chance: random.Random, names: list[str], depth: int = 0) -> list[Any]:
    """A random function: steps with and without names, sleeps, waits, and concurrent parts."""
    plan: list[Any] = []
    for _ in range(chance.randint(1, 4)):
        kind = chance.choice(["step", "step", "named", "sleep", "receive", "gather", "group"])
        if kind in {"gather", "group"} and depth < 2:
            plan.append([kind, [_plan(chance, names, depth + 1) for _ in range(2)]])
        elif kind in {"sleep", "receive"}:
            plan.append([kind, chance.randint(1, 3) * 3600])
        else:
            names.append(f"seat {len(names)}")
            plan.append(["named" if kind == "named" else "step", names[-1]])
    return plan


@pytest.mark.parametrize(
    "seeds", [range(15), pytest.param(range(SEED + 15, SEED + 200), marks=pytest.mark.long)]
)
async def test_each_step_that_was_done_is_undone_once(
    app: ritornello.App, ritornello_server: LocalServer, seeds: range
) -> None:
    done: Counter[str] = Counter()
    undone: Counter[str] = Counter()

    async def do(name: str, key: str, last: str) -> None:
        done[name] += 1
        if name == last:
            await (await book.get(key)).cancel()
        await asyncio.sleep(random.Random(name + key).choice([0, 0.002]))

    @app.function(max_attempts=1)
    async def book(plan: list[Any], key: str, last: str) -> None:
        mine: list[str] = []

        async def follow(plan: list[Any]) -> None:
            for kind, what in plan:
                if kind == "gather":
                    await asyncio.gather(*map(follow, what))
                elif kind == "group":
                    async with asyncio.TaskGroup() as group:
                        for one in what:
                            group.create_task(follow(one))
                elif kind in {"sleep", "receive"}:
                    await (app.sleep(what) if kind == "sleep" else app.receive("none", what))
                else:
                    step = app.step.options(name=what) if kind == "named" else app.step
                    await step(do, what, key, last)
                    mine.append(what)

        try:
            await follow(plan)
            await app.receive("never")
        except* Cancelled:
            await asyncio.gather(*[app.step(undone.update, (name,)) for name in mine])
            await app.sleep("1d")

    async with ritornello_server.run(app) as running:
        running.kill()
        for seed in seeds:
            done.clear()
            undone.clear()
            chance, names = random.Random(seed), ["first"]
            plan = [["step", "first"], *_plan(chance, names)]
            run = await book.start(plan, str(seed), chance.choice(names), key=str(seed))
            await run.result()
            assert undone == done, f"seed {seed}"
            assert set(done.values()) == {1}, f"seed {seed}"


class Declined(Exception): ...


@pytest.mark.parametrize("error", [Declined(), ConnectionError(), Later("1d")], ids=repr)
async def test_a_step_that_fails_during_the_cancellation_does_not_delay_the_undoing(
    app: ritornello.App, ritornello_server: LocalServer, error: Exception
) -> None:
    done: list[str] = []

    async def deliver() -> None:
        await (await ship.get("a")).cancel()
        raise error

    @app.function(max_attempts=1, final=Declined)
    async def ship() -> None:
        try:
            await app.step(done.append, "charge")
            await app.step(deliver)
        except Declined, Cancelled:
            await asyncio.gather(app.step(done.append, "refund"))
            await app.step(done.append, "apologise")

    async with ritornello_server.run(app) as running:
        await ship.start(key="a")
        await running.advance(0)
    assert done == ["charge", "refund", "apologise"]


@pytest.mark.parametrize("way", ["schedule", "restart"])
async def test_an_endless_run_is_undone_once(ritornello_server: LocalServer, way: str) -> None:
    app = ritornello.App()
    done: list[str] = []

    @app.function(every="1h" if way == "schedule" else None)
    async def watch() -> None:
        try:
            await app.sleep("50m")
        except Cancelled:
            await app.step(done.append, "undone")
        if way == "restart":
            app.restart()

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        if way == "restart":
            await watch.start()
        await running.advance("10m")
        (found,) = [one async for one in client.list("watch")]
        await client.send(found.id, "ritornello.cancel")
        await running.advance("1d")
        assert len([one async for one in client.list("watch")]) == (way == "schedule")
    assert done == ["undone"]


def _park() -> None:
    raise ritornello.Park("no such address")


_CAUSES = [
    *("park", "final", "error", "park in step", "error in step", "final in step"),
    *("lost result of step", "lost result", "deadline", "parked child", "timeout"),
]


# The function stops before it can get `Cancelled`. An error runs `finally`, but no other handler.
_OWN_ERRORS = {"park", "final", "error", "final in step"}


@pytest.mark.parametrize("block", ["except", "finally", "none"])
@pytest.mark.parametrize("cause", _CAUSES)
def test_a_parked_run_is_cancelled_unless_that_would_skip_its_cleanup(
    ritornello_server: LocalServer, cause: str, block: str
) -> None:
    app = ritornello.sync.App(ritornello_server.url)
    undone: list[str] = []

    @app.function
    def child(*, parks: bool = False) -> None:
        app.step(_park) if parks else app.sleep("30d")

    ways = {
        "park": _park,
        "final": lambda: {}["x"],
        "error": lambda: int("x"),
        "park in step": lambda: app.step(_park),
        "error in step": lambda: app.step(int, "x"),
        "final in step": lambda: app.step({}.pop, "x"),
        "lost result of step": lambda: app.step(lambda: object()),  # noqa: PLW0108
        "lost result": object,
        "deadline": lambda: app.sleep("2d"),
        "parked child": lambda: child.start(parks=True).result(),
        "timeout": lambda: child.start().result(timeout=0),
    }

    def without_block() -> Any:
        child.start(key="a")
        return ways[cause]()

    def with_except() -> Any:
        try:
            return without_block()
        except Cancelled:
            app.step(undone.append, "undone")
            raise

    def with_finally() -> Any:
        try:
            return without_block()
        finally:
            app.step(undone.append, "undone")

    call = {"except": with_except, "finally": with_finally, "none": without_block}[block]
    parent = app.function(name="parent", max_attempts=2, final=KeyError, deadline="1d")(call)
    is_rejected = cause == "lost result of step" and block != "none"
    stays = is_rejected or (block == "except" and cause in _OWN_ERRORS)

    with ritornello_server.run(app):
        run = parent.start()
        with pytest.raises(RunParked):
            run.result()
    run.cancel()
    with ritornello_server.run(app) as running, ritornello_server.sync_client() as client:
        running.advance("1h")
        assert [view.phase for view in client.list("parent")] == ["parked"] * stays
        assert not [*client.list("child")]
    has_left_try = block == "except" and cause == "lost result"
    assert len(undone) == (block != "none" and not stays and not has_left_try)


@pytest.mark.parametrize("cause", ["error", "missing await", "arguments"])
async def test_a_parked_run_with_an_event_loop_is_cancelled(
    app: ritornello.App, ritornello_server: LocalServer, cause: str
) -> None:
    @app.function
    async def child() -> None:
        await app.sleep("30d")

    @app.function(max_attempts=2)
    async def parent(number: int) -> None:
        await asyncio.gather(child.start(), child.start())
        if cause == "error":
            raise ValueError(number)
        app.step(print)

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        args = b'["x"]' if cause == "arguments" else b"[1]"
        await client.new("parent", b'{"function":"parent","args":%b}' % args, key="a", after=0)
        run = await parent.get("a")
        with pytest.raises(RunParked):
            await run.result()
        await run.cancel()
        await running.advance(0)
        assert not [one async for one in client.list()]


@pytest.mark.parametrize("cause", ["handler", "step", "park in step", "changed code", "early"])
async def test_a_cancelled_run_is_parked_if_a_repair_lets_it_undo(
    app: ritornello.App, ritornello_server: LocalServer, cause: str
) -> None:
    broken = {cause} - {"changed code", "early"}

    def refund() -> str:
        if "park in step" in broken:
            _park()
        assert "step" not in broken
        return "refunded"

    @app.function(max_attempts=1, final=KeyError)
    async def book() -> str:
        assert "early" not in broken
        await app.step(repr if "changed code" in broken else str, "charge")
        try:
            await (app.step({}.pop, "x") if "step" in cause else app.sleep("30d"))
        except Cancelled, KeyError:
            assert "handler" not in broken
            return await app.step(refund)
        return "booked"

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await book.start()
        await running.advance(0)
        broken.add(cause)
        for _ in range(2):
            await run.cancel()
            with pytest.raises(RunParked):
                await run.result()
        broken.clear()
        await client.unpark(run.id)
        assert await run.result() == "refunded"


@pytest.mark.parametrize("kills", [False, True])
async def test_steps_in_finally_are_done_before_a_task_group_ends(app, run_to_end, caplog, kills):
    done = []

    async def cancel() -> None:
        await (await book.get(id=ritornello.current_run().id)).cancel()
        await until(lambda: ritornello.current_run().is_cancelled)

    def release(what: str) -> None:
        if ritornello.current_run().step_attempt == 1:
            raise ConnectionError
        done.append(what)

    async def clean_up(what: str) -> None:
        await app.now()
        await app.step.options(max_attempts=2)(release, what)

    async def hold() -> None:
        try:
            await app.step(cancel)
        finally:
            await clean_up("car")
            await asyncio.gather(clean_up("hotel"))
        await app.step(done.append, "confirm")

    @app.function
    async def book() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(app.sleep("1d"))
            group.create_task(hold())

    with pytest.raises(SessionNotFound):
        await run_to_end(app, book, kills=kills)
    assert done == ["car", "hotel"]
    assert "in a clean-up" not in caplog.text


async def _cancel_from_step(function: Any) -> None:
    await (await function.get(id=ritornello.current_run().id)).cancel()
    await until(lambda: ritornello.current_run().is_cancelled)


@pytest.mark.parametrize("way", ["exit", "start"])
async def test_exits_and_starts_are_part_of_a_cleanup(app, ritornello_server, way):
    done = []

    class Transaction:
        async def __aenter__(self): ...

        async def __aexit__(self, *_):
            await app.step(done.append, "commit")

    @app.function
    async def commit() -> None:
        await app.step(done.append, "commit")

    @app.function
    async def book() -> None:
        if way == "exit":
            async with Transaction():
                await app.step(_cancel_from_step, book)
        else:
            try:
                await app.step(_cancel_from_step, book)
            finally:
                await commit.start(after="1h")
        await app.step(done.append, "confirm")

    async with ritornello_server.run(app) as running:
        await book.start()
        await running.advance("2h")
    assert done == ["commit"]


@pytest.mark.parametrize("is_handled", [False, True])
async def test_a_message_whose_step_is_cancelled_is_named(
    app, ritornello_server, caplog, is_handled
):
    @app.function
    async def chat() -> None:
        text = await app.receive("said")
        await app.step.options(always=is_handled)(str, text)
        await app.step(print)

    async with ritornello_server.run(app) as running:
        run = await chat.start(key="a")
        await running.advance(0)
    await run.send("said")
    await run.cancel()
    async with ritornello_server.run(app) as running:
        await running.advance(0)
    assert ("run a of chat has received message 0 (said), but" in caplog.text) != is_handled


async def test_a_task_is_shielded_only_until_its_finally_block_ends(app, ritornello_server, caplog):
    done = []

    async def work(what: str) -> None:
        await app.step(done.append, what)

    @app.function
    async def copy() -> None:
        try:
            await app.step(_cancel_from_step, copy)
        finally:
            await asyncio.wait_for(work("release"), 60)  # a task in Python 3.11
            resumed = asyncio.create_task(work("copy the rest"))
        await resumed

    async with ritornello_server.run(app) as running:
        await copy.start()
        await running.advance(0)
    assert done == ["release"]
    assert "raises Cancelled in a clean-up" in caplog.text


def _cancel_own_run(function: Any) -> None:
    function.get(id=ritornello.current_run().id).cancel()
    while not ritornello.current_run().is_cancelled:
        time.sleep(0.01)


@pytest.mark.parametrize("cause", ["attempts", "final", "bug", "always"])
def test_a_clean_up_that_fails_after_the_cancel_parks_the_run(ritornello_server, caplog, cause):
    app = ritornello.sync.App()
    broken = {cause}

    def release() -> None:
        if broken - {"bug"}:
            raise Declined if cause == "final" else ConnectionError

    @app.function(max_attempts=2, final=Declined)
    def book() -> str:
        try:
            app.step(lambda: _cancel_own_run(book))
            if cause == "always":
                app.step.options(max_attempts=1, always=True)(release)
        finally:
            if cause != "always":
                app.step.options(max_attempts=2)(release)
            assert "bug" not in broken
        return "released"

    with ritornello_server.run(app) as running:
        repaired, forced = book.start(), book.start()
        running.advance("1h")
        repaired.unpark()
        running.advance("1h")
        assert repaired.status().phase == forced.status().phase == "parked"
        assert ("ritornello runs rewind" in caplog.text) == (cause != "bug")

        forced.cancel(force=True)
        with pytest.raises(SessionNotFound):
            forced.result()
        broken.clear()
        repaired.rewind("release")
        assert repaired.result() == "released"


def test_a_fallback_that_fails_after_the_cancel_parks_the_run(ritornello_server):
    app = ritornello.sync.App()

    def fallback() -> None:
        _cancel_own_run(book)
        raise ConnectionError

    @app.function
    def book() -> None:
        try:
            app.step.options(max_attempts=1)(int, "x")
        except ritornello.errors.StepFailed:
            app.step.options(max_attempts=2)(fallback)

    with ritornello_server.run(app), pytest.raises(RunParked):  # it may be a compensation
        book.start().result()


@pytest.mark.parametrize(("sleeps", "expected"), [(False, "booked"), (True, "undone")])
def test_a_cancel_that_only_finally_follows_is_logged(ritornello_server, caplog, sleeps, expected):
    app = ritornello.sync.App()

    @app.function
    def book() -> str:
        try:
            try:
                app.step(lambda: _cancel_own_run(book))
            finally:
                app.step(str)
            if sleeps:
                app.sleep(0)
        except ritornello.Cancelled:
            return "undone"
        return "booked"

    with ritornello_server.run(app):
        assert book.start().result() == expected
    assert ("call app.sleep(0) after" in caplog.text) != sleeps


@pytest.mark.parametrize(("fails", "end"), [("work", SessionNotFound), ("cleanup", RunParked)])
def test_a_cancel_removes_a_failed_run_only_after_its_cleanup(ritornello_server, fails, end):
    app = ritornello.sync.App()

    @app.function(final=ValueError)
    def book() -> None:
        try:
            app.step(int, "x" if fails == "work" else "1")
        finally:
            app.step(int, "x" if fails == "cleanup" else "1")

    with ritornello_server.run(app) as running:
        run = book.start()
        running.advance(0)
        run.cancel()
        with pytest.raises(end):
            run.result()


@pytest.mark.parametrize("cancel_in", ["step", "sleep"])
def test_finally_publishes_sends_and_starts_inside_a_step(ritornello_server, cancel_in):
    app = ritornello.sync.App()
    done = []

    @app.function
    def refund() -> None:
        app.step(done.append, app.receive("amount"))

    def start_refund() -> str:
        done.append("start")
        return refund.start(key=ritornello.step_key()).key

    @app.function
    def book() -> None:
        try:
            app.step(lambda: _cancel_own_run(book))
            if cancel_in == "sleep":
                app.sleep("1d")
        finally:
            app.publish("status", "cleaning")
            refund.send(app.step(start_refund), "amount", 5)
        app.step(done.append, "confirm")

    with ritornello_server.run(app) as running:
        running.kill()
        book.start()
        running.advance("1h")
    assert done == ["start", 5]


@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("has_other_step", [False, True])
def test_a_cancel_reaches_a_loop_around_finally(ritornello_server, has_other_step, kills):
    app = ritornello.sync.App()
    done = []

    def save(page: int) -> None:
        done.append(page)
        if page == 2:
            _cancel_own_run(copy)

    @app.function
    def copy() -> None:
        for page in range(9):
            try:
                if has_other_step:
                    app.step(save, page)
            finally:
                # This comprehension is no loop over steps.
                app.step(done.append if has_other_step else save, sum(1 for _ in "x" * page))

    with ritornello_server.run(app) as running:
        if kills:
            running.kill()
        with pytest.raises(SessionNotFound):
            copy.start().result()
    # Without a replay, the loop is noticed only in the first iteration after the cancellation.
    alone = [0, 1, 2] if kills else [0, 1, 2, 3]
    assert done == ([0, 0, 1, 1, 2, 2, 3] if has_other_step else alone)


def test_a_clean_up_finishes_its_own_loops(ritornello_server):
    app = ritornello.sync.App()
    done = []

    def release(seat: str) -> None:
        app.step(done.append, seat)

    @contextmanager
    def held(seat: str):
        try:
            yield
        finally:
            release(seat)

    @app.function
    def book() -> None:
        try:
            with ExitStack() as stack:
                for seat in "ba":
                    stack.enter_context(held(seat))
                app.step(lambda: _cancel_own_run(book))
        finally:
            for seat in "cd":
                release(seat)
            list(map(release, "ef"))

    with ritornello_server.run(app):
        book.start().result()
    assert done == [*"abcdef"]


@pytest.mark.parametrize(
    ("before", "after", "warnings"), [(0, 45, 1), (0, 20, 1), (0, 19, 0), (30, 3, 0)]
)
def test_a_long_loop_in_finally_warns_after_a_cancel(
    ritornello_server, caplog, before, after, warnings
):
    app = ritornello.sync.App()
    polls = []

    def is_gone() -> bool:
        if len(polls) == before:
            _cancel_own_run(book)
        polls.append(None)
        return len(polls) > before + after

    @app.function
    def book() -> str:
        try:
            return "booked"
        finally:
            while not app.step(is_gone):
                pass

    with ritornello_server.run(app):
        assert book.start().result() == "booked"
    assert caplog.text.count("has since begun 20 steps in a `finally` block") == warnings
