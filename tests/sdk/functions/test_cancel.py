"""The workers' code decides about undo too, and a cancellation reaches runs that are busy."""

import asyncio

import pytest

import ritornello
from tests.sdk.functions.working import working
from tests.support.waiting import until

pytestmark = pytest.mark.live


def booking(app, seats):
    @app.function(undo=True)
    async def hold(seat: str) -> str:
        await app.step(seats.append, seat)
        try:
            await app.receive("paid")
        except ritornello.Cancelled:
            await app.step(seats.remove, seat)
        return seat

    return hold


def copy_in(app):
    """`hold` as a caller may have it."""

    @app.function
    async def hold(seat: str) -> str: ...

    return hold


@pytest.mark.parametrize("how", ["cancel_all", "cancel_children", "def", "force"])
async def test_a_run_undoes_its_steps_although_the_callers_copy_cannot(node, how):
    seats = []
    app, shop = ritornello.App(node.url), ritornello.App(node.url)
    booking(app, seats)
    hold = copy_in(ritornello.App(node.url))

    @shop.function(cancel_children=True)
    async def trip() -> None:
        await (await hold.start("14C", key="a")).result()

    @shop.sync.function
    def change_seat() -> None:
        child = hold.sync.start("14C", key="a")
        shop.sync.receive("change")
        child.cancel()
        hold.sync.start("14C", key="a")

    async with working(app), working(shop):
        parent = await (change_seat.aio if how == "def" else trip).start()
        await until(lambda: seats)
        child = await hold.get("a")
        if how == "force":
            assert await hold.cancel_all(force=True) == 1
            with pytest.raises(ritornello.errors.RunNotFound):
                await child.result(30)
            assert seats == ["14C"]
            return
        if how == "cancel_all":
            assert await hold.cancel_all() == 1
        elif how == "cancel_children":
            await parent.cancel()
        else:
            await parent.send("change")
            await parent.result(30)
        assert (await child.result(30), seats) == ("14C", [])


@pytest.mark.parametrize("undo", [False, True])
@pytest.mark.parametrize("how", ["change_runs", "cancel_all"])
async def test_all_busy_runs_are_cancelled(node, how, undo):
    app, polled = ritornello.App(node.url), set()

    async def look(number: int) -> None:
        polled.add(number)

    @app.function(undo=undo)
    async def poll(number: int) -> None:
        while True:
            await app.step(look, number)
            await app.sleep("1050ms")  # a shorter sleep stays on the worker

    async with working(app):
        runs = [await poll.start(number) for number in range(100)]
        await until(lambda: len(polled) == len(runs))
        if how == "cancel_all":
            assert await poll.cancel_all() == len(runs)
        else:
            done = await app.change_runs("cancel", "poll")
            assert (done.count, done.skipped) == (len(runs), {})
        ends = await asyncio.gather(*(one.result(60) for one in runs), return_exceptions=True)
    assert {type(one) for one in ends} == {ritornello.errors.RunNotFound}
