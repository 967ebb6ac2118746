"""Whoever sees that a cancellation or a deadline leaves something behind says so."""

import asyncio
import threading
import time
from contextlib import asynccontextmanager

import pytest

import ritornello
from ritornello.errors import NotConnected, RunNotFound, RunParked
from tests.sdk.functions.working import stored, working
from tests.support.waiting import until

pytestmark = pytest.mark.live

SKIPPED = "the step release at test_leftovers.py:"


def release() -> None: ...


def texts(shown) -> list[str]:
    assert all(warning.category is ritornello.UsageWarning for warning in shown)
    assert all(warning.filename == __file__ for warning in shown)
    return [str(warning.message) for warning in shown]


def shop(app, **options):
    @app.function(undo=True)
    async def pack() -> None:
        try:
            await app.receive("packed")
        except ritornello.Cancelled:
            await app.sleep("9d")

    @asynccontextmanager
    async def seat():
        try:
            yield
        finally:
            await app.step(release)

    @app.function(**options)
    async def order(children: int = 0, then: str = "wait") -> None:
        runs = await pack.start_many([()] * children)
        async with seat():
            if then == "cancel":
                await runs[0].cancel()
            if then == "fail":
                await app.step(int, "no number")
            await (runs[0].result() if then == "result" else app.receive("paid"))
        await app.receive("shipped")

    return order


@pytest.mark.parametrize(
    ("children", "then", "count"),
    [
        (1, "result", "1 child goes"),
        (3, "cancel", "2 children go"),
        (2, "fail", "2 children go"),
        (102, "wait", "at least 101 children go"),
    ],
)
async def test_the_canceller_is_told(ritornello_server, app, shown, children, then, count):
    order = shop(app)
    async with ritornello_server.run(app) as running:
        run = await order.start(children, then)
        await running.advance(1)
        assert ("of pack" in (await run.status()).summary) == (then == "result")
        assert not shown
        await run.cancel()
        with pytest.raises(RunNotFound, match=r"of order> was cancelled(?!,)"):
            await run.result()
    skipped, going_on = texts(shown)
    assert skipped.startswith(SKIPPED)
    assert going_on.startswith(f"{count} on (pack)")


@pytest.mark.parametrize("case", ["force", "no guard", "cancel_children"])
async def test_a_deliberate_cancel_is_quiet(ritornello_server, shown, case):
    app = ritornello.App(guard=case != "no guard")
    order = shop(app, cancel_children=case == "cancel_children")
    async with ritornello_server.run(app) as running:
        run, _ = await order.start_many([(1,), (1,)])
        await running.advance(1)
        await run.cancel(force=case == "force")
        await order.cancel_all(force=case == "force")
        await running.advance(1)
    assert not shown


async def test_a_cancel_after_the_block_is_quiet(app, shown):
    order = shop(app)
    async with working(app):  # unlike in the test kit, the function stays for its next message
        run = await order.start()
        await stored(app, run)
        await run.send("paid")
        await stored(app, run)
        await run.cancel()
    assert not shown


async def test_a_clean_up_for_the_cancellation_of_asyncio_is_named(ritornello_server, app, shown):
    @app.function
    async def rent() -> None:
        try:
            await app.receive("done")
        except asyncio.CancelledError:
            await app.step(release)

    async with ritornello_server.run(app) as running:
        run = await rent.start()
        await running.advance(1)
        await run.cancel()
    assert texts(shown)[0].startswith(SKIPPED)


async def test_a_clean_up_that_is_done_is_not_named(ritornello_server, app, shown):
    @app.function
    async def rent() -> None:
        for _ in "ab":
            try:
                await app.receive("done")
            finally:
                await app.step(release)

    async with ritornello_server.run(app) as running:
        rewound, in_second_round = await rent.start_many([(), ()])
        await running.advance(1)
        await rewound.send("done")
        await in_second_round.send("done")
        await running.advance(1)
        await (await app._opened()).pause_theme("rent")
        await rewound.rewind(2)
        await rewound.cancel()
        assert not shown
        await in_second_round.cancel()
    assert texts(shown)[0].startswith(SKIPPED)


@pytest.mark.parametrize("method", ["cancel_all", "change_runs"])
async def test_many_cancels_are_summed_up(ritornello_server, app, shown, method):
    order = shop(app)
    async with ritornello_server.run(app) as running:
        await order.start_many([(2,)] * 3)
        await running.advance(1)
        parents = await app.change_runs("cancel", "order", dry_run=True)
        assert {"pack": 6} in parents.effects.values()
        families = await app.change_runs("cancel", phase="waiting", dry_run=True)
        assert "go on" not in str(families.effects)
        if method == "cancel_all":
            assert await order.cancel_all() == 3
        else:
            assert (await app.change_runs("cancel", "order")).count == 3
    skipped, going_on = texts(shown)
    assert "(3 times) is skipped" in skipped
    assert going_on.startswith("6 children go on")


async def test_a_failed_look_up_hides_no_clean_up(ritornello_server, app, shown, monkeypatch):
    def fail(*_):
        raise NotConnected("no node answers")

    order = shop(app)
    async with ritornello_server.run(app) as running:
        run = await order.start(1)
        await running.advance(1)
        monkeypatch.setattr(ritornello.Client, "_when_ended", fail)
        await run.cancel()
    (skipped,) = texts(shown)
    assert skipped.startswith(SKIPPED)


async def test_the_worker_counts_children_after_a_deadline(ritornello_server, app, shown):
    order = shop(app, deadline="1h")
    async with ritornello_server.run(app):
        run = await order.start(3, "cancel")
        with pytest.raises(RunParked):
            await run.result()
        (going_on,) = texts(shown)
        assert going_on.startswith("2 children go on")
        assert going_on in (await run.status()).warnings[0]
        await run.cancel()
    assert SKIPPED not in str(texts(shown)), "the deadline has let the function clean up"


async def test_children_are_counted_if_the_late_function_returns(ritornello_server, app, shown):
    order = shop(app)

    @app.function(deadline="1h")
    async def buy() -> str | None:
        try:
            return await (await order.start()).result()
        except ritornello.Cancelled:
            return "refunded"

    async with ritornello_server.run(app):
        assert await (await buy.start()).result() == "refunded"
    assert texts(shown)[0].startswith("1 child goes on (order)")


@pytest.mark.parametrize("style", ["def", "thread", "async"])
async def test_the_worker_tells_of_a_run_that_it_holds(app, shown, style):
    begun = threading.Event()

    def block() -> None:
        begun.set()
        while not ritornello.current_run().is_cancelled:
            time.sleep(0.01)

    async def wait() -> None:
        begun.set()
        await asyncio.Event().wait()

    def blocking() -> None:
        try:
            app.sync.step(block)
        finally:
            app.sync.step(release)

    async def waiting() -> None:
        try:
            await app.step.options(thread=True)(block if style == "thread" else wait)
        finally:
            await app.step(release)

    styled, body = (app.sync, blocking) if style == "def" else (app, waiting)
    order = styled.function(max_active=1)(body)
    async with working(app):
        run = await order.aio.start()
        await until(begun.is_set)
        await run.cancel()
        await until(lambda: shown)
    skipped, *overlaps = texts(shown)
    assert skipped.startswith(SKIPPED)
    assert ["despite max_active" in text for text in overlaps] == [True] * (style != "async")


async def test_a_deleted_result_is_named(ritornello_server, app, shown):
    @app.function
    async def pack() -> None: ...

    @app.function
    async def order() -> None:
        for _ in range(2):
            child = await pack.start(key="box")
            await child.result()
            await child.cancel()

    async with ritornello_server.run(app):
        run = await order.start()
        await run.result()
        await run.cancel()
    (text,) = texts(shown)
    assert text.startswith("a run of order had returned already")


async def test_bring_forward_passes_over_a_cancelled_sleep(ritornello_server, app):
    @app.function
    async def remind() -> None:
        timer = asyncio.create_task(app.sleep("1h"))
        await app.receive("paid")
        timer.cancel()
        await app.sleep("1d")

    async with ritornello_server.run(app) as running:
        run = await remind.start()
        await running.advance(1)
        await run.send("paid")
        await running.advance(1)
        await run.bring_forward()
        await run.result(timeout=1)


@pytest.mark.long
async def test_notes_do_not_use_up_the_limit_of_records(ritornello_server, app):
    done = []

    @app.function
    async def order() -> None:
        try:
            await app.sleep("1h")
        finally:
            await app.step(release)
        for number in range(10_000):
            await app.step(note, number)

    async def note(number: int) -> None:
        done[:] = [number + 1]

    async with ritornello_server.run(app) as running:
        run = await order.start()
        await running.advance(0)
        # On a busy machine, the steps take longer than `result` waits in a test.
        ritornello_server.clock.advance("1h")
        while (await app.client().get(run.id, wait=50)).phase not in {"parked", "done"}:
            pass
        with pytest.raises(RunParked, match="was not done"):
            await run.result()
    assert done == [10_000 - 3]  # the call, the sleep and `release` count too


async def test_a_task_left_on_purpose_fails_no_strict_test(app, run_to_end, shown):
    async def remind() -> None:
        await app.sleep("1d")

    @app.function
    async def order() -> None:
        asyncio.create_task(remind())  # noqa: RUF006
        await app.sleep("1h")

    await run_to_end(app, order)
    assert "returns before its task remind" in texts(shown)[0]
