"""What a cancel does to the jobs of a run that has restarted, and to others who await its child."""

import pytest

import ritornello
from ritornello import Cancelled
from ritornello.errors import RunParked

pytestmark = pytest.mark.live


@pytest.fixture
def app():
    return ritornello.App()


@pytest.mark.parametrize("cancel_children", [True, False])
async def test_a_restart_does_not_change_which_jobs_follow(app, ritornello_server, cancel_children):
    @app.handler("ship")
    async def ship(_session, _number: int): ...

    @app.function(cancel_children=cancel_children)
    async def order(number: int):
        await ship.new(number, after="1d")
        await ship.new_many({f"chosen-{number}": number}, after="1d")
        await ship.new(0, key="existed", after="1d")
        await app.step(ship.new, number, key=f"step-{number}", after="1d")
        if number < 2:
            app.restart(number + 1)
        try:
            await app.receive("never")
        except Cancelled:
            await ship.new(number, key="cleanup", after="1d")
            await app.sleep("1h")
            raise

    async with ritornello_server.run(app) as running:
        await ship.new(0, key="existed", after="1d")
        run = await order.start(0)
        for _ in range(2):  # the second cancel finds the job of the cleanup
            await running.advance("1m")
            await run.cancel()
        keys = {job.key async for job in app.client().list("ship")}

    spared = {"existed", "step-0", "step-1", "step-2", "cleanup"}
    assert keys >= spared
    assert len(keys - spared) == (0 if cancel_children else 6)


@pytest.mark.parametrize("is_child", [True, False])
async def test_a_run_whose_awaited_run_is_gone_is_parked_at_once(app, ritornello_server, is_child):
    @app.function
    async def report() -> int:
        await app.sleep("1h")
        return 7

    async def start_report() -> None:
        await report.start(key="today")

    @app.function
    async def order() -> int:
        if is_child:
            return await (await report.start(key="today")).result()
        await app.step(start_report)
        return await (await report.get("today")).result()

    async with ritornello_server.run(app) as running:
        creator = await order.start()
        await running.advance("1m")
        other = await order.start()
        await running.advance("1m")
        await creator.cancel()
        await running.advance("1m")
        if is_child:
            assert (await other.status()).phase == "parked"
            with pytest.raises(RunParked, match="NotFound"):
                await other.result()
        else:
            assert await other.result() == 7
