"""Starts whose key a cancelled run still has, and children that the journal does not name."""

import asyncio

import pytest

import ritornello
import ritornello.sync
from ritornello import Cancelled, Store
from ritornello.errors import KeyConflict
from ritornello.functions.backend.interface import Interrupted
from ritornello.functions.backend.testing import VirtualTimeBackend
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


def holding(app, *, returns=False):
    @app.function
    async def hold() -> str:
        try:
            await app.receive("paid")
        except Cancelled:
            await app.sleep("1h")
            if not returns:
                raise
            return "released"
        return "sold"

    return hold


@pytest.mark.quick
@pytest.mark.parametrize("returns", [False, True])
async def test_a_cancelled_run_holds_its_key_until_it_ends(app, ritornello_server, returns):
    hold = holding(app, returns=returns)
    async with ritornello_server.run(app) as running:
        run = await hold.start(key="14C")
        await running.advance("1m")
        await run.cancel()
        with pytest.raises(KeyConflict, match=f"session {run.id} is cancelled") as caught:
            await hold.start(key="14C")
        assert caught.value.phase == "cancelled"
        with pytest.raises(KeyConflict):
            await hold.start_many({"14B": (), "14C": ()})

        await running.advance("2h")
        assert (await hold.start(key="14C")).created
        if returns:
            assert await run.result() == "released"


async def test_the_command_line_refuses_the_key_of_a_cancelled_run(app, ritornello_server):
    hold = holding(app)
    async with ritornello_server.run(app) as running:
        run = await hold.start(key="14C")
        await running.advance("1m")
        await run.cancel()
        shell = Shell(ritornello_server.url)
        answer = await asyncio.to_thread(shell, "runs", "start", "hold", "--key", "14C")
    assert f"session {run.id} is cancelled" in answer.errors


@pytest.mark.parametrize("kills", [False, True])
async def test_a_start_in_a_function_waits_for_the_key(app, run_to_end, kills):
    hold = holding(app)

    @app.function(max_attempts=1)
    async def change_seat() -> str:
        first = await hold.start(key="14C")
        await app.sleep("1m")
        await first.cancel()
        second = await hold.start(key="14C")
        assert second.created
        await second.send("paid")
        return await second.result()

    assert await run_to_end(app, change_seat, kills=kills) == "sold"


@pytest.mark.parametrize("how", ["loop", "gather", "start_many"])
async def test_a_child_whose_start_was_not_recorded_runs_once(app, run_to_end, monkeypatch, how):
    done, deaths = [], [Interrupted(Store("1h", "the worker was killed", "failed"))]
    append = VirtualTimeBackend.append

    async def die(world, records):
        starts = [one for one in records if ".start" in (one.step or "")]
        if deaths and any((one.task, one.n) != ("", 1) for one in starts):
            raise deaths.pop()
        return await append(world, records)

    @app.function(keep=0)
    async def child(name: str) -> str:
        done.append(name)
        return name

    @app.function
    async def parent() -> list[str]:
        await (await child.start("before", key="a")).result()
        if how == "start_many":
            runs = await child.start_many({"a": ("a",), "b": ("b",)})
        elif how == "gather":
            runs = await asyncio.gather(*(child.start(name, key=name) for name in "ab"))
        else:
            runs = [await child.start(name, key=name) for name in "ab"]
        results = [await run.result() for run in runs if run.created]
        return [*results, await (await child.start("after", key="a")).result()]

    monkeypatch.setattr(VirtualTimeBackend, "append", die)
    assert await run_to_end(app, parent) == ["a", "b", "after"]
    assert (sorted(done), deaths) == (["a", "after", "b", "before"], [])


@pytest.mark.parametrize(("to", "restarts"), [(0, False), (1, False), (1, True)])
def test_a_cancel_reaches_a_child_whose_start_was_rewound(ritornello_server, to, restarts):
    app = ritornello.sync.App()
    keys = ["second", "first"]

    @app.function
    def child() -> str:
        try:
            return app.receive("never")
        except Cancelled:
            return "undone"

    @app.function
    def parent(restarts: bool) -> None:
        child.start(key="spared")
        if restarts:
            app.restart(restarts=False)
        child.start(key=app.step(keys.pop))
        app.receive("never")

    with ritornello_server.run(app) as running:
        if not restarts:
            child.start(key="spared")
        run = parent.start(restarts)
        running.advance("1m")
        run.rewind(to)
        running.advance("1m")
        spared, *others = map(child.get, ("spared", "first", "second"))
        run.cancel()
        assert [other.result("1m") for other in others] == ["undone"] * 2
        # The parent has created it only if it restarts.
        assert spared.status().phase == ("returned" if restarts else "waiting")


async def test_a_rewound_fan_out_gets_no_stale_results(app, ritornello_server, monkeypatch):
    monkeypatch.setattr("ritornello.runs.steps._ITEMS_MAX", 1)
    inputs = ["fixed", "wrong"]

    @app.function(keep=0)
    async def child(text: str) -> str:
        return text

    @app.function(max_attempts=1)
    async def parent() -> list[str]:
        await app.now()
        text = await app.step(inputs.pop)
        runs = await child.start_many({"a": (text,), "b": (text,)})
        assert text == "fixed"
        return await app.results(runs)

    async with ritornello_server.run(app) as running:
        run = await parent.start()
        await running.advance("1m")
        await run.rewind(1)
        assert await run.result() == ["fixed", "fixed"]
