"""Each message of a run is received, begins the next run, or is parked."""

import asyncio
import random

import pytest

import ritornello
from ritornello.errors import RunNotFound
from ritornello.functions.execution.context import within
from tests.sdk.functions.working import working
from tests.sdk.unreceived import parked
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
def parked_messages(ritornello_sync_client):
    """Read the parked messages, without blocking the test's event loop."""
    return lambda: asyncio.to_thread(parked, ritornello_sync_client)


@pytest.mark.parametrize(
    "how", [pytest.param("plain", marks=pytest.mark.quick), "killed", "retried", "sealed"]
)
async def test_a_start_during_the_last_step_begins_the_next_run(ritornello_server, shown, how):
    app = ritornello.App(secrets=["s" * 43 + "="] if how == "sealed" else None)
    indexed = []

    async def index(version: int) -> None:
        indexed.append(version)
        if len(indexed) == 1:
            await debounce.send("home", "changed", start=(2,))
            if how == "retried":
                raise OSError

    @app.function(sealed=how == "sealed")
    async def debounce(version: int) -> int:
        while await app.receive("changed", timeout="5m"):
            pass
        await app.step(index, version)
        return version

    async with ritornello_server.run(app) as running:
        if how == "killed":
            running.kill()
        for _ in range(3):
            await debounce.send("home", "changed", start=(1,))
        first = await debounce.get("home")
        await running.advance("1h")
        assert (await first.result(), await (await debounce.get("home")).result()) == (1, 2)
    assert indexed == ([1, 1, 2] if how == "retried" else [1, 2])
    assert not shown


@pytest.mark.parametrize("ignores", [False, True])
@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("wait", ["sleep", "timer", "timeout", "child", "sleep and restart"])
async def test_a_start_during_a_wait_begins_the_next_run_unless_it_is_received(
    ritornello_server, app, parked_messages, *, wait, kills, ignores
):
    alerts = []

    async def alert(level: int) -> None:
        alerts.append(level)
        if level == 0:
            await throttle.send("disk", "full", 9, start=())

    @app.function
    async def pause() -> None:
        await app.sleep("5m")

    @app.function
    async def throttle(level: int | None = None) -> None:
        if level is None:
            level = await app.receive("full")
            if wait == "timer":
                await asyncio.sleep(300)
            elif wait == "timeout":
                await app.receive("resolved", timeout="5m")
            elif wait == "child":
                await (await pause.start()).result()
            else:
                await app.sleep("5m")
            while ignores and await app.receive("full", timeout=0) is not None:
                pass
            if wait == "sleep and restart":
                app.restart(level)
        await app.step(alert, level)

    async with ritornello_server.run(app) as running:
        if kills:
            running.kill()
        for level in range(3):
            await throttle.send("disk", "full", level, start=())
            await running.advance("1m")
        await running.advance("1h")
    assert alerts == ([0, 9] if ignores else [0, 1, 2, 9])
    assert await parked_messages() == []


async def test_a_function_that_never_receives_runs_once_for_each_start(
    ritornello_server, app, parked_messages
):
    built = []

    @app.function
    async def build(version: int) -> None:
        await app.step(built.append, version)

    async with ritornello_server.run(app) as running:
        for version in range(3):
            await build.send("site", "poke", version, start=(version,))
        await running.advance("1m")
    assert built == [0, 1, 2]
    assert await parked_messages() == [("poke", b"0"), ("poke", b"1"), ("poke", b"2")]


@pytest.mark.quick
async def test_a_message_during_the_step_after_a_timeout_is_parked(
    ritornello_server, app, parked_messages
):
    async def remind() -> None:
        await order.send("o-1", "paid", 100)

    @app.function
    async def order() -> str:
        if await app.receive("paid", timeout="1h"):
            return "paid"
        await app.step(remind)
        return "expired"

    async with ritornello_server.run(app):
        assert await (await order.start(key="o-1")).result() == "expired"
    assert await parked_messages() == [("paid", b"100")]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_skipped_name_is_parked(ritornello_server, app, parked_messages, restarts):
    @app.function
    async def order(amount: int = 0) -> int:
        if not amount:
            amount = await app.receive("paid") + await app.receive("paid")
            if restarts:
                app.restart(amount)
        return amount

    async with ritornello_server.run(app):
        run = await order.start(key="o-1")
        for name, data in [("paid", 1), ("note", 0), ("paid", 2)]:
            await run.send(name, data)
        assert await run.result() == 3
    assert await parked_messages() == [("note", b"0")]


async def test_a_start_during_a_run_without_messages_begins_the_next_run(ritornello_server, app):
    async def greet(name: str) -> None:
        if name == "ann":
            await visit.send("door", "ring", start=("bob",))

    @app.function
    async def visit(name: str) -> str:
        await app.step(greet, name)
        return name

    async with ritornello_server.run(app):
        assert await (await visit.start("ann", key="door")).result() == "ann"
        assert await (await visit.get("door")).result() == "bob"


@pytest.mark.parametrize("has_callback", [False, True])
async def test_a_removal_at_the_deadline_parks_only_the_unreceived(
    ritornello_server, app, parked_messages, has_callback
):
    @app.function
    async def alert(_cause: ritornello.GivenUp) -> None:
        pass

    @app.function(deadline="1h", in_order=1, on_give_up=alert if has_callback else None)
    async def order() -> str:
        await app.receive("paid")
        return await app.receive("shipped")

    async with ritornello_server.run(app) as running:
        run = await order.start(key="o-1", group="ann")
        await run.send("paid", 1)
        await run.send("note", 2)
        await running.advance("2h")
    assert await parked_messages() == [("note", b"2")]


async def test_a_run_that_returns_after_cancelled_frees_its_key(ritornello_server, app):
    @app.function
    async def order(seconds: int) -> str:
        try:
            await app.sleep(seconds)
        except ritornello.Cancelled:
            return "cancelled"
        return "shipped"

    async with ritornello_server.run(app) as running:
        first = await order.start(3600, key="o-1")
        await running.advance("1m")
        await first.cancel()
        assert await first.result() == "cancelled"
        assert await (await order.start(1, key="o-1")).result() == "shipped"


async def test_an_entity_that_closes_gets_each_message_once_and_in_order(app, shown):
    chance = random.Random(1)
    booked = []

    async def book(number: int) -> None:
        booked.append(number)

    @app.function
    async def cart() -> None:
        name, number = await app.receive(["add", "close"])
        await app.step(book, number)
        if name == "add":
            app.restart()

    async with working(app):
        for number in range(60):
            await cart.send("ann", chance.choice(["add", "close"]), number, start=())
        await until(lambda: 59 in booked)
    assert booked == [*range(60)]
    assert not shown


async def test_only_a_start_after_a_cancellation_begins_the_next_run(
    ritornello_server, app, parked_messages
):
    async def refund() -> None:
        await order.send("o-1", "note")
        await order.send("o-1", "paid", start=("after",))

    @app.function
    async def order(when: str) -> str:
        try:
            await app.sleep("1d")
            await app.receive("paid")
        except ritornello.Cancelled:
            await app.step(refund)
            raise
        return when

    async with ritornello_server.run(app) as running:
        run = await order.start("first", key="o-1")
        await running.advance("1m")
        await order.send("o-1", "paid", start=("before",))
        await run.cancel()
        with pytest.raises(RunNotFound):
            await run.result()
        assert await (await order.get("o-1")).result() == "after"
    assert await parked_messages() == [("note", b"true")]


async def test_a_start_after_a_deadline_begins_the_next_run(
    ritornello_server, app, parked_messages
):
    @app.function(deadline="1h")
    async def order() -> str:
        try:
            return await app.receive("paid")
        except ritornello.Cancelled:
            await app.step(lambda: order.send("o-1", "paid", "late", start=()))
            return "expired"

    async with ritornello_server.run(app):
        await order.send("o-1", "note", start=())
        assert await (await order.get("o-1")).result() == "expired"
        assert await (await order.get("o-1")).result() == "late"
    assert await parked_messages() == [("note", b"true")]


async def test_a_clean_up_keeps_the_large_arguments_of_the_next_run(ritornello_server, tmp_path):
    app = ritornello.App(large_values=tmp_path)

    async def send_and_clean() -> None:
        await measure.send("a", "go", start=("x" * 2_000_000,))
        for _ in range(2):
            assert await app.clean_large_values(keep=0) == (1, 0, 0)

    @app.function(max_attempts=1)
    async def measure(text: str) -> int:
        await app.receive("go")
        if not text:
            await app.step(send_and_clean)
        return len(text)

    async with ritornello_server.run(app) as running:
        await measure.send("a", "go", start=("",))
        await running.advance("1m")
        assert await (await measure.get("a")).result() == 2_000_000


@pytest.mark.parametrize("delay_s", [0, 0.05])
async def test_a_message_during_a_last_await_is_received_or_parked(app, parked_messages, delay_s):
    sent = []

    @app.function
    async def collect(key: str) -> list[int]:
        found = []
        while (item := await app.receive("item", timeout=0)) is not None:
            found.append(item)
        if len(sent) < 3:  # as if another program sent a message right now
            sent.append(len(sent))
            with within(None):
                await collect.send(key, "item", sent[-1])
                await asyncio.sleep(delay_s)
        return found

    async with working(app):
        received = await (await collect.start("all", key="all")).result(timeout=60)
    assert received + [int(data) for _, data in await parked_messages()] == sent
