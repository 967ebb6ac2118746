"""Open runs meet code that has changed."""

import asyncio

import pytest

import ritornello
from ritornello import Cancelled
from ritornello.errors import RunParked
from ritornello.testing import LocalServer

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]


@pytest.mark.parametrize("way", ["return", "restart"])
async def test_code_that_ends_before_recorded_steps_is_refused(
    ritornello_server: LocalServer, way: str
) -> None:
    app, is_new = ritornello.App(), False

    @app.function(max_attempts=1)
    async def sell() -> str:
        if is_new:
            return "refused" if way == "return" else app.restart()
        await app.step(str, "charged")
        await app.sleep("1h")
        return await app.step(str, "shipped")

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await sell.start()
        await running.advance(0)
        is_new = True
        with pytest.raises(RunParked, match="operation 1 was the step str, and is missing now"):
            await run.result()
        is_new = False
        await client.unpark(run.id)
        assert await run.result() == "shipped"


async def test_another_argument_may_mean_changed_code(ritornello_server: LocalServer) -> None:
    app, cents = ritornello.App(), 100

    @app.function(max_attempts=1)
    async def sell() -> None:
        await app.step(str, cents)
        await app.sleep("1h")

    async with ritornello_server.run(app) as running:
        run = await sell.start()
        await running.advance(0)
        cents = 200
        with pytest.raises(RunParked, match="from a step; if the code has changed"):
            await run.result()


async def test_a_removed_named_step_changes_nothing_else(ritornello_server: LocalServer) -> None:
    app, is_new = ritornello.App(), False

    @app.function
    async def sell() -> list[object]:
        if not is_new:
            await app.step.options(name="audit")(str)
        await app.sleep("1h")
        app.emit("awake")
        found: list[object] = [app.patched("new")]
        try:
            await app.step.options(name="stop")(stop)
            await app.step.options(name="ship")(pytest.fail, "the run was cancelled")
        except Cancelled:
            found.append("cancelled")
        return found

    async def stop() -> None:
        await run.cancel()

    async with ritornello_server.run(app) as running:
        run = await sell.start()
        await running.advance(0)
        is_new = True
        assert await run.result() == [True, "cancelled"]
        assert [one async for one in run.follow()] == ["awake"]


async def test_patched_has_one_value_in_a_function_and_its_steps(
    ritornello_server: LocalServer,
) -> None:
    app, is_new = ritornello.App(), False

    @app.function
    async def sell() -> list[bool]:
        before = is_new and app.patched("x")
        await app.sleep("1h")
        return [before, await app.step(app.patched, "x")]

    async with ritornello_server.run(app) as running:
        old = await sell.start()
        await running.advance(0)
        is_new = True
        new = await sell.start()
        assert [await old.result(), await new.result()] == [[False, False], [True, True]]


async def test_a_loop_over_a_set_goes_on_once_all_its_steps_have_names(
    ritornello_server: LocalServer,
) -> None:
    app, done = ritornello.App(), []
    order, named = "ab", set()

    def ship(item: str) -> None:
        done.append(f"ship {item}")

    def pack(item: str) -> None:
        if len(done) == 1 and not named:
            raise ConnectionError
        done.append(f"pack {item}")

    @app.function(max_attempts=1)
    async def deliver() -> None:
        for item in order:
            for step in (ship, pack):
                name = f"{step.__name__} {item}" if step in named else None
                await app.step.options(name=name)(step, item)

    async with ritornello_server.run(app), ritornello_server.client() as client:
        run = await deliver.start()
        with pytest.raises(RunParked, match="ConnectionError"):
            await run.result()
        order, named = "ba", {ship}
        await client.unpark(run.id)
        with pytest.raises(RunParked, match="was the step ship, and is now the step pack"):
            await run.result()
        order, named = "ab", set()
        await client.unpark(run.id)
        with pytest.raises(RunParked, match="which was done with the name 'ship b'"):
            await run.result()
        order, named = "ba", {ship, pack}
        await client.unpark(run.id)
        await run.result()
    assert done == ["ship a", "ship b", "pack a", "pack b"]


@pytest.mark.parametrize("repair", ["earlier code", "name"])
async def test_a_lambda_does_not_get_the_result_of_another(
    ritornello_server: LocalServer, repair: str
) -> None:
    app, code = ritornello.App(), "earlier code"

    def is_in_stock() -> bool:
        return True

    def is_honest() -> bool:
        return False

    @app.function(max_attempts=1)
    async def sell() -> str:
        step = app.step.options(name="check") if code == "name" else app.step
        if code == "earlier code":
            may_pay = await step(lambda: bool(is_in_stock()))
        else:
            may_pay = await step(lambda: bool(is_honest()))
        await app.sleep("1h")
        return "paid" if may_pay else "refused"

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await sell.start()
        await running.advance(0)
        code = "new code"
        with pytest.raises(RunParked, match="operation 1 was another lambda"):
            await run.result()
        code = repair
        await client.unpark(run.id)
        assert await run.result() == "paid"


async def test_a_lambda_may_name_a_variable_without_a_value(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function(max_attempts=1)
    async def price(coupon: str) -> int:
        if coupon:
            discount = len(coupon)
        return await app.step(lambda: 100 - discount if coupon else 100)

    async with ritornello_server.run(app):
        assert await (await price.start("")).result() == 100


async def test_a_run_does_not_go_on_after_a_reaction_to_a_failure_that_is_gone(
    ritornello_server: LocalServer,
) -> None:
    app, errors, done = ritornello.App(), [OSError()], []

    def charge() -> None:
        if errors:
            raise errors.pop()

    async def watch(charging: asyncio.Task[None]) -> None:
        await asyncio.wait([charging])
        if charging.exception():
            await app.step(done.append, "refund")

    @app.function(max_attempts=3)
    async def sell() -> None:
        charging = asyncio.create_task(app.step(charge))
        await asyncio.create_task(watch(charging))
        await charging
        await app.step(done.append, "ship")

    async with ritornello_server.run(app):
        run = await sell.start()
        with pytest.raises(RunParked, match="is missing now: it followed a failed step"):
            await run.result()
    assert done == ["refund"]
