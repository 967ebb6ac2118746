"""Starts whose key a cancelled run still has, and children that the journal does not name."""

import asyncio

import pytest

import ritornello
import ritornello.sync
from ritornello import Cancelled, Store
from ritornello.functions.backend.interface import Interrupted
from ritornello.functions.backend.testing import VirtualTimeBackend
from ritornello.functions.calling import creation
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.working import stored, working

pytestmark = pytest.mark.live

IGNORED = "was cancelled, but still had the key"


def holding(app, *, returns=False, **options):
    @app.function(**options)
    async def hold() -> str:
        try:
            await app.receive("paid")
        except Cancelled:
            await app.step(asyncio.sleep, 0.01)
            if not returns:
                raise
            return "released"
        return "sold"

    return hold


async def test_a_start_waits_for_the_cancelled_run_with_its_key(app, ritornello_server, caplog):
    holding(app, undo=True)
    hold = holding(ritornello.App(ritornello_server.url))  # the caller's copy lacks the option
    async with working(app):
        run = await hold.start(key="14C")
        await stored(app, run)
        for _ in range(20):
            await run.cancel()
            run = await hold.start(key="14C")
            assert run.created
        assert not (await hold.start(key="14C")).created
        await run.send("paid")
        assert await run.result() == "sold"
    assert IGNORED not in caplog.text


@pytest.mark.parametrize("returns", [False, True])
async def test_a_cancelled_run_that_returns_keeps_its_key(app, ritornello_server, caplog, returns):
    hold = holding(app, returns=returns, undo=True)
    async with ritornello_server.run(app):
        await (await hold.start(key="14C")).cancel()
        assert (await hold.start(key="14C")).created != returns
        await hold.start(key="14C")
    assert caplog.text.count(IGNORED) == 2 * returns


def test_each_caller_learns_of_an_ignored_start(ritornello_server, caplog, monkeypatch):
    monkeypatch.setattr(creation, "_UNDO_S", 0.01)
    app = ritornello.sync.App(ritornello_server.url)
    without_worker = ritornello.sync.App(ritornello_server.url)

    @without_worker.function(undo=True)
    def hold() -> None: ...

    @app.function
    def parent() -> bool:
        return hold.start(key="14C").created

    def command():
        return Shell(ritornello_server.url)("runs", "start", "hold", "--key", "14C").errors

    run = hold.start(key="14C")
    run.cancel()
    assert hold.start(key="14C") == run
    assert hold.start_many({"14B": (), "14C": ()})[1] == run
    with app.working():
        assert not parent.start().result()
    assert caplog.text.count(f"run {run.id} of hold {IGNORED}") == 3
    assert IGNORED in command()

    run.forget(0)  # takes the cancellation back
    assert IGNORED not in command()


async def test_a_cancelled_run_ends_in_the_same_batch_as_a_start(app, ritornello_server):
    hold = holding(app, undo=True)
    async with ritornello_server.run(app):
        pass  # declares the function
    run = await hold.start(key="14C")
    await run.cancel()
    client = await app._opened()
    txn = client.txn()
    txn.new("hold", key="14C", on_conflict="return_existing")
    txn.remove(await client.take(run.id))
    await txn.commit()
    assert txn._cancelled == {run.id}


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

    @app.function(undo=True)
    def child() -> str:
        try:
            return app.receive("never")
        except Cancelled:
            return "undone"

    @app.function(cancel_children=True)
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
        run.cancel()
        assert [child.get(key).result("1m") for key in ("first", "second")] == ["undone"] * 2
        assert child.get("spared").status().phase == "waiting"


async def test_a_rewound_fan_out_gets_no_stale_results(app, ritornello_server, monkeypatch):
    monkeypatch.setattr("ritornello.runs.steps._ITEMS_MAX", 1)
    inputs = ["fixed", "wrong"]

    @app.function(keep=0)
    async def child(text: str) -> str:
        return text

    @app.function(attempts=1)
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
