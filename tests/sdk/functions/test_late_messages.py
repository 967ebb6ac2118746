"""Each message of a run is received, begins the next run, or is reported as dropped."""

import asyncio
import random

import pytest

import ritornello
from ritornello.errors import RunNotFound
from tests.sdk.functions.working import working
from tests.support.waiting import until

pytestmark = pytest.mark.live


def dropped(shown) -> str:
    (warning,) = shown
    assert warning.category is ritornello.UsageWarning  # which fails no strict test
    return str(warning.message)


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


@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("wait", ["sleep", "timer", "timeout", "child", "sleep and restart"])
async def test_a_function_can_wait_to_ignore_messages(ritornello_server, app, shown, wait, kills):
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
    assert alerts == [0, 9]
    assert "run disk of throttle has ended, and dropped 2 message(s)" in dropped(shown)


async def test_a_function_that_never_receives_runs_once(ritornello_server, app, shown):
    built = []

    @app.function
    async def build(key: str) -> None:
        await app.step(lambda: built.append(key) or build.send(key, "poke", start=(key,)))

    async with ritornello_server.run(app) as running:
        await build.start("a", key="a")
        await running.advance("1m")
        await build.send("b", "poke", start=("b",))
        await running.advance("1m")
    assert built == ["a", "b"]
    assert "dropped 1 message(s) that it had not received: poke" in dropped(shown)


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
    ritornello_server, app, shown, caplog
):
    async def refund() -> None:
        await order.send("o-1", "note")
        await order.send("o-1", "paid", start=("after",))

    @app.function(undo=True)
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
    assert "ends without receiving note, which came after its cancellation" in caplog.text
    assert "dropped 2 message(s)" in dropped(shown)


async def test_a_start_after_a_deadline_begins_the_next_run(ritornello_server, app, shown):
    @app.function(undo=True, deadline="1h")
    async def order() -> str:
        try:
            return await app.receive("paid")
        except ritornello.Cancelled:
            await app.step(lambda: order.send("o-1", "paid", "late", start=()))
            return "expired"

    async with ritornello_server.run(app):
        await order.send("o-1", "note", start=())
        await order.send("o-1", "note", start=())
        assert await (await order.get("o-1")).result() == "expired"
        assert await (await order.get("o-1")).result() == "late"
    assert "dropped 2 message(s)" in dropped(shown)


async def test_a_clean_up_keeps_the_large_arguments_of_the_next_run(ritornello_server, tmp_path):
    app = ritornello.App(large_values=tmp_path)

    async def send_and_clean() -> None:
        await measure.send("a", "go", start=("x" * 2_000_000,))
        for _ in range(2):
            assert await app.clean_large_values(keep=0) == (1, 0, 0)

    @app.function(attempts=1)
    async def measure(text: str) -> int:
        await app.receive("go")
        if not text:
            await app.step(send_and_clean)
        return len(text)

    async with ritornello_server.run(app) as running:
        await measure.send("a", "go", start=("",))
        await running.advance("1m")
        assert await (await measure.get("a")).result() == 2_000_000
