"""Messages, timers, results and a cancellation reach a function in the order of their times."""

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass

import pytest

import ritornello
import ritornello.sync
from ritornello import Cancelled, Later, Message, Park
from ritornello.errors import InvalidMessage, RunParked, SessionNotFound
from ritornello.functions.backend.cluster import ClusterBackend
from ritornello.testing import LocalServer
from tests.sdk.functions.working import RunToEnd, stored, until, working
from tests.suite.tiers import slow_except

pytestmark = pytest.mark.live


async def first_of(**calls):
    """Return the name and result of the call that ends first, and cancel the others."""
    tasks = {asyncio.create_task(call): name for name, call in calls.items()}
    (done,), others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for one in others:
        one.cancel()
    return tasks[done], done.result()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("happens", "winner"),
    [
        (["paid", "2h"], "paid"),
        (["2h", "paid"], "expired"),
        (["rejected", "paid", "2h"], "rejected"),
        (["paid", "rejected"], "paid"),
    ],
)
@pytest.mark.parametrize("timer", slow_except(["app", "asyncio"], "app"))
async def test_a_late_worker_sees_events_in_their_order(
    app: ritornello.App, ritornello_server: LocalServer, happens: list[str], winner: str, timer: str
) -> None:
    @app.function(max_attempts=1)
    async def collect() -> str:
        expired = app.sleep("1h") if timer == "app" else asyncio.sleep(3600)
        name, _ = await first_of(
            expired=expired, rejected=app.receive("rejected"), paid=app.receive("paid")
        )
        return name

    async with working(app):
        run = await collect.start(key="a")
        await stored(app, run)
    for one in happens:
        if one == "2h":
            ritornello_server.clock.advance(one)
        else:
            await collect.send("a", one)
    async with working(app):
        assert await run.result(timeout=60) == winner


async def test_the_loser_of_a_race_keeps_its_message_over_a_restart(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def account(balance: int = 0, left: int = 2) -> int:
        if not left:
            return balance
        name, cents = await first_of(paid=app.receive("deposit"), taken=app.receive("withdraw"))
        return app.restart(balance + (cents if name == "paid" else -cents), left - 1)

    await account.send("a", "deposit", 100, start=())
    await account.send("a", "withdraw", 30)
    async with ritornello_server.run(app):
        assert await (await account.get("a")).result() == 70


async def test_a_task_sleeps_while_another_waits_for_a_message(app: ritornello.App) -> None:
    @app.function
    async def remind() -> object:
        async def nudge() -> None:
            await asyncio.sleep(0.05)
            await remind.send("a", "nudged", 5)

        return (await asyncio.gather(app.receive("nudged"), nudge()))[0]

    async with working(app):
        assert await (await remind.start(key="a")).result(timeout=60) == 5


@pytest.mark.parametrize("kills", [False, True])
async def test_timeouts_of_asyncio_end_waits_without_a_worker(
    app: ritornello.App, ritornello_server: LocalServer, *, kills: bool
) -> None:
    @app.function(max_attempts=1)
    async def collect() -> list[int]:
        times = [await app.step(lambda: ritornello_server.clock.now_ms)]
        with suppress(TimeoutError):
            await asyncio.wait_for(app.receive("paid"), 2)
        times.append(await app.step(lambda: ritornello_server.clock.now_ms))
        with suppress(TimeoutError):
            async with asyncio.timeout(3600):
                while True:
                    await app.sleep("25m")
        await asyncio.sleep(86_400)
        times.append(await app.step(lambda: ritornello_server.clock.now_ms))
        return [round((one - times[0]) / 1000) for one in times]

    async with ritornello_server.run(app) as running:
        if kills:
            running.kill()
        assert await (await collect.start()).result() == [0, 2, 2 + 3600 + 86_400]


async def test_a_timeout_that_fails_the_attempt_begins_anew(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(max_attempts=2)
    async def collect() -> object:
        return await asyncio.wait_for(app.receive("paid"), 3600)

    async with ritornello_server.run(app) as running:
        run = await collect.start(key="a")
        await running.advance("90m")
        assert (await run.status()).phase == "waiting"
        await collect.send("a", "paid", 5)
        assert await run.result() == 5


async def test_timers_need_no_room_in_the_journal(app: ritornello.App) -> None:
    @app.function
    async def poll() -> None:
        for _ in range(20):
            async with asyncio.timeout(60):
                await asyncio.sleep(0.001)
                await app.step(str)
        await app.receive("never")

    async with working(app):
        view = await stored(app, await poll.start())
    assert len(view.chunks) <= 1 + 2 * 20 + 2


@pytest.mark.parametrize("seconds", [0.01, 5])
async def test_a_ticking_task_neither_keeps_the_worker_nor_fills_the_journal(
    app: ritornello.App,
    ritornello_server: LocalServer,
    seconds: float,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ritornello.functions.core.suspension._TICKS_MAX", 3)
    append, delays = ClusterBackend.append, iter([0.02] * 30)

    async def append_slowly(world, records):
        time.sleep(next(delays, 0))  # noqa: ASYNC251 - the next tick falls due during the write
        return await append(world, records)

    monkeypatch.setattr(ClusterBackend, "append", append_slowly)

    async def tick() -> None:
        while True:  # noqa: ASYNC110 - as a heartbeat does
            await asyncio.sleep(seconds)

    @app.function(max_attempts=1)
    async def collect() -> object:
        return (await first_of(ticked=tick(), paid=app.receive("paid")))[1]

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await collect.start(key="a")
        await running.advance("3h")
        assert len((await client.get(run.id)).chunks) < 25
        assert (await run.status()).summary.endswith("a loop of timers, which is slowed down")
        await collect.send("a", "paid", 5)
        assert await run.result() == 5


async def test_a_set_of_tasks_has_the_same_order_in_a_replay(
    app: ritornello.App, run_to_end: RunToEnd
) -> None:
    kept: list[object] = []  # so that new tasks get other addresses

    @app.function(max_attempts=1)
    async def ship() -> None:
        done, _ = await asyncio.wait([asyncio.create_task(app.step(int, n)) for n in range(8)])
        kept.append(done)
        for one in done:
            await app.step(str, one.result())
        await app.sleep("1h")

    await run_to_end(app, ship)


async def test_a_thread_keeps_its_place_in_a_replay(
    app: ritornello.App, run_to_end: RunToEnd
) -> None:
    @app.function(max_attempts=1)
    async def parse() -> list[str]:
        order: list[str] = []

        async def a() -> None:
            await app.step(str)
            await asyncio.to_thread(time.sleep, 0.02)
            order.append("a")

        async def b() -> None:
            await app.step(asyncio.sleep, 0.1)
            order.append("b")

        await asyncio.gather(a(), b())
        await app.step(str, "".join(order))
        await app.sleep("1h")
        return order

    assert await run_to_end(app, parse) == ["a", "b"]


@pytest.mark.parametrize("error", [Later(1), Park("no address")], ids=["later", "park"])
@pytest.mark.parametrize("front", [ritornello.App, ritornello.sync.App], ids=["tasks", "threads"])
async def test_a_function_cannot_catch_what_its_step_tells_the_worker(
    ritornello_server: LocalServer, error: Exception, front: type
) -> None:
    app, errors = front(), [error]

    def fetch() -> str:
        if errors:
            raise errors.pop()
        return "fetched"

    def blocking() -> str:
        with suppress(Exception):
            return app.step(fetch)
        return "gave up"

    async def waiting() -> str:
        with suppress(Exception):
            return await app.step(fetch)
        return "gave up"

    try:
        if front is ritornello.App:
            load = app.function(waiting)
            async with ritornello_server.run(app):
                found = await (await load.start()).result()
        else:
            load = app.function(blocking)
            with ritornello_server.run(app):
                found = load.start().result()
    except RunParked as parked:
        found = parked.error_text
    assert found == ("fetched" if isinstance(error, Later) else "no address")


@pytest.mark.parametrize("way", ["gather", "group"])
async def test_the_other_steps_end_before_a_failure_counts(
    app: ritornello.App, run_to_end: RunToEnd, way: str
) -> None:
    begun: list[str] = []

    async def work(name: str) -> None:
        begun.append(name)
        if begun.count("b") == 1 and name == "b":
            raise ConnectionError
        await asyncio.sleep(0.01)

    @app.function(max_attempts=2)
    async def ship() -> None:
        if way == "gather":
            await asyncio.gather(*(app.step(work, one) for one in "abc"))
            return
        async with asyncio.TaskGroup() as group:
            for one in "abc":
                group.create_task(app.step(work, one))

    await run_to_end(app, ship)
    assert begun == [*"abcb"]


async def test_tasks_go_on_after_another_has_caught_a_failure(
    app: ritornello.App, run_to_end: RunToEnd
) -> None:
    """The failed step blocks the others, so the next attempt must repeat it first."""
    begun: list[int] = []

    def work(number: int) -> None:
        begun.append(number)
        if begun == [0]:
            raise ConnectionError

    @app.function(max_attempts=2)
    async def ship() -> None:
        lock = asyncio.Lock()

        async def limited(number: int) -> None:
            async with lock:
                await app.step(work, number)

        for one in await asyncio.gather(*map(limited, range(3)), return_exceptions=True):
            if one is not None:
                raise one

    await run_to_end(app, ship)
    assert begun == [0, 1, 2, 0]


async def test_a_result_that_is_too_large_repeats_no_step_beside_it(
    app: ritornello.App, run_to_end: RunToEnd
) -> None:
    begun: list[int] = []

    def render(size: int) -> str:
        begun.append(size)
        return "x" * size

    @app.function
    async def spread() -> None:
        await asyncio.gather(*(app.step(render, one) for one in (2_000_000, 1, 2)))

    with pytest.raises(RunParked, match="render was done, but its result could not be stored"):
        await run_to_end(app, spread)
    assert begun == [2_000_000, 1, 2]


async def test_a_step_that_raises_cancelled_error_has_failed(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    async def fetch() -> None:
        raise asyncio.CancelledError

    @app.function(max_attempts=2)
    async def load(*, in_group: bool) -> None:
        async with asyncio.TaskGroup() as group:
            await (group.create_task(app.step(fetch)) if in_group else app.step(fetch))

    async with ritornello_server.run(app):
        for in_group in (False, True):
            with pytest.raises(RunParked, match="the step fetch has raised CancelledError"):
                await (await load.start(in_group=in_group)).result()


@pytest.mark.parametrize("way", ["gather", "wait", "except"])
async def test_a_cancellation_cannot_be_overlooked(
    app: ritornello.App, ritornello_server: LocalServer, way: str
) -> None:
    done: list[str] = []

    @app.function
    async def ship() -> str:
        try:
            if way == "gather":
                await asyncio.gather(app.sleep("1d"), app.receive("x"), return_exceptions=True)
            elif way == "wait":
                await asyncio.wait([asyncio.create_task(app.receive(one)) for one in "xy"])
            else:
                try:
                    int("x")
                except ValueError:
                    await app.receive("corrected")
        except Cancelled:
            await app.step(done.append, "undone")
            raise
        return "shipped"

    async with ritornello_server.run(app) as running:
        running.kill()
        run = await ship.start()
        await running.advance(0)
        await run.cancel()
        with pytest.raises(SessionNotFound):
            await run.result()
    assert done == ["undone"]


async def test_a_run_leaves_a_shared_lock_and_comes_back(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    lock = asyncio.Lock()

    @app.function
    async def ship() -> str:
        async def pack() -> str:
            async with lock:
                return await app.step(str, "packed")

        return (await first_of(packed=pack(), stopped=app.receive("stop")))[0]

    async with working(app):
        async with lock:
            run = await ship.start()
            await stored(app, run)
            ritornello_server.clock.advance(1.1)
            await until(app, run, lambda view: view.attempts > 1 and view.phase == "stored")
            summary = (await run.status()).summary
        assert summary.startswith("it waits for the message stop and waits at ")
        assert "test_event_scheduler.py:" in summary
        ritornello_server.clock.advance(10)
        assert await run.result(timeout=60) == "packed"


@dataclass
class Deposit:
    cents: int


def test_receive_takes_several_names_and_checks_types(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def account() -> list[str]:
        found: list[object] = [app.receive(["withdraw", "deposit"])]
        found += [app.receive({"deposit": Deposit, "withdraw": int}) for _ in range(2)]
        try:
            app.receive("deposit", type=Deposit)
        except InvalidMessage as error:
            found.append((error.name, error.number, error.detail))
        found.append(app.receive({"deposit", "withdraw"}, timeout="1d"))
        return [*map(repr, found)]

    with ritornello_server.run(app) as running:
        running.kill()
        run = account.start(key="a", after=1)
        for name, data in (("deposit", 1), ("withdraw", 2), ("deposit", {"cents": 3})):
            account.send("a", name, data)
        account.send("a", "deposit", {"cents": "4"})
        running.advance(2)
        assert [one.name for one in run.steps()][2:] == ["deposit"] * 2 + ["deposit or withdraw"]
        why = "message 3, named deposit, does not fit: Expected `int`, got `str` - at `$.cents`"
        received = [Message("deposit", 1), Message("withdraw", 2), Message("deposit", Deposit(3))]
        assert run.result() == [*map(repr, [*received, ("deposit", 3, why), None])]


@pytest.mark.parametrize("is_slow", [False, True])
async def test_a_large_gather_ends(
    app: ritornello.App, monkeypatch: pytest.MonkeyPatch, *, is_slow: bool
) -> None:
    """Notes about slow steps must not fill the journal."""
    monkeypatch.setattr("ritornello.functions.backend.slow_steps.SLOW_S", 0 if is_slow else 5)

    @app.function(max_attempts=1)
    async def spread() -> int:
        steps = [app.step(asyncio.sleep, 1.5 * is_slow, 1) for _ in range(7_000)]
        return sum(await asyncio.gather(*steps))

    async with working(app):
        assert await (await spread.start()).result(timeout=120) == 7_000


@pytest.mark.parametrize("kills", [False, True])
async def test_the_status_does_not_show_waits_that_the_function_has_cancelled(
    app: ritornello.App, ritornello_server: LocalServer, *, kills: bool
) -> None:
    @app.function
    async def order() -> str:
        with suppress(TimeoutError):
            await asyncio.wait_for(app.receive("coupon"), 60)
        await first_of(paid=app.receive("paid"), gone=app.receive("gone"), late=app.sleep("1d"))
        return await app.receive("shipped")

    async with ritornello_server.run(app) as running:
        if kills:
            running.kill()
        run = await order.start()
        await running.advance("2m")
        await run.send("paid")
        await running.advance("1h")

        status = await run.status()
        assert status.summary == "it waits for the message shipped"
        assert [wait.name for wait in status.waits_for] == ["shipped"]
        steps = await run.steps()
        cancelled = [step for step in steps if step.error == "cancelled by the function"]
        assert {step.name or step.kind for step in cancelled} == {"coupon", "gone", "sleep"}

        await run.send("shipped", "today")
        assert await run.result() == "today"


async def test_a_wrapper_that_is_cancelled_before_it_begins_lacks_no_await(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def order() -> str:
        asyncio.create_task(asyncio.wait_for(app.receive("paid"), 60)).cancel()
        return "free"

    async with ritornello_server.run(app):
        assert await (await order.start()).result() == "free"
