"""Durable functions with real workers and servers of the last release before format 6."""

import asyncio
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import ritornello
import ritornello.testing
from ritornello.errors import RunParked
from ritornello.testing import LocalServer
from tests.crash.test_upgrades import source
from tests.sdk.functions.working import stored, until, working

pytestmark = pytest.mark.needs("history")

EARLIER = "d4861e5"  # 0.6.0, with level 5

SHOP = """
import asyncio, sys
import ritornello

def define(url, release):
    app = ritornello.App(url)
    if release == "new":
        class Tenants(ritornello.Hooks):
            def carry(self):
                return {"tenant": "acme"}

        app.add_hooks(Tenants())

    def work(what):
        return f"{what} by {release}"

    @app.function
    async def label():
        return await app.receive("text")

    @app.function
    async def ship():
        found = [await app.step(work, "pack")]
        run = await label.start(key="a")
        found += [await run.result(), await app.step(work, "weigh")]
        return [*found, await app.receive("paid"), await app.step(work, "send")]

    @app.function
    async def remind():
        try:
            await asyncio.wait_for(app.receive("paid"), 86_400)
        except TimeoutError:
            return "too late"
        return await app.step(work, "thank")

    return app, label, ship, remind

if __name__ == "__main__":
    asyncio.run(define(sys.argv[1], "old")[0].worker().run())
"""

# One question times out, and one is answered.
REFUND = """
import asyncio, os, sys
import ritornello

app = ritornello.App(sys.argv[1])

@app.function(keep_steps=True, attempts=1)
async def refund():
    return [await app.ask("Soon?", timeout=0.1), await app.ask("Refund?")]

async def main():
    working = asyncio.ensure_future(app.worker().run())
    run, client = await refund.start(), await app.opened()
    while [one.text for one in await client.questions()] != ["Refund?"]:
        await asyncio.sleep(0.02)
    await client.answer((await client.questions())[0].id, "no")
    assert await run.result() == [None, "no"]
    print(*(one.name for one in await run.steps()), flush=True)
    os._exit(0)

asyncio.run(main())
"""

# One function has no schedule yet, and one has its old time.
NIGHTLY = """
import asyncio, sys
import ritornello

app = ritornello.App(sys.argv[1])

@app.function
async def added():
    return "old"

@app.function(cron="0 0 1 1 *")
async def changed():
    pass

asyncio.run(app.worker().run())
"""


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The `PYTHONPATH` of the earlier release."""
    root = source(EARLIER, tmp_path_factory.mktemp("earlier"))
    return os.pathsep.join(str(root / one) for one in ("api", "cluster", "sdk", "state"))


async def test_an_earlier_worker_continues_a_run_or_hands_it_back(
    ritornello_server: LocalServer, earlier: str, tmp_path: Path
) -> None:
    names: dict[str, Any] = {"__name__": "shop"}
    exec(SHOP, names)  # noqa: S102 - our own
    app, label, ship, remind = names["define"](ritornello_server.url, "new")
    shipping, reminding = await ship.start(key="a"), await remind.start(key="a")
    async with ritornello_server.run(app) as running:
        await running.advance(0)

    command = sys.executable, "-c", SHOP, ritornello_server.url
    env = {**os.environ, "PYTHONPATH": earlier}
    old = await asyncio.create_subprocess_exec(*command, env=env, cwd=tmp_path)
    try:
        await label.send("a", "text", "fragile")
        await remind.send("a", "paid")
        await until(app, shipping, lambda view: view is not None and b'"paid"' in view.data)
        await stored(app, shipping)
        await until(
            app, reminding, lambda view: view is not None and view.history[-1].cause == "failed"
        )
    finally:
        old.kill()
        await old.wait()

    ritornello_server.clock.advance(60, heartbeats=False)  # the killed worker may hold a run
    await ship.send("a", "paid", 99)
    async with ritornello_server.run(app):
        assert await shipping.result() == [
            "pack by new",
            "fragile",
            "weigh by old",
            99,
            "send by new",
        ]
        assert await reminding.result() == "thank by new"


async def test_a_schedule_outlasts_earlier_workers(
    ritornello_server: LocalServer, earlier: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ritornello_api.routes.functions.workers.WORKER_RENEWS_MS", 100)
    app, clock = ritornello.App(ritornello_server.url), ritornello_server.clock
    runs: asyncio.Queue[Any] = asyncio.Queue()
    is_free = asyncio.Event()

    @app.function(every="1d")
    async def added() -> None:
        await app.step(runs.put_nowait, ritornello.current_run().scheduled)

    @app.function(cron="0 0 1 7 *")
    async def changed() -> None: ...

    @app.function
    async def block() -> None:
        runs.put_nowait(None)
        await is_free.wait()

    async def replanned() -> None:
        planned = await changed.get("schedule")
        await until(app, planned, lambda view: view is not None and view.revision > revision)
        await until(app, planned, lambda view: view is not None and view.json() == july)

    worker = app.worker(concurrency=1)
    running = asyncio.ensure_future(worker.run())
    async with await app.opened() as client, asyncio.timeout(100):
        first = await runs.get()
        view = await client.get(("changed", "schedule"))
        july, revision = view.json(), view.revision
        await block.start()  # so that the earlier worker gets the next run
        await runs.get()
        command = sys.executable, "-c", NIGHTLY, ritornello_server.url
        env = {**os.environ, "PYTHONPATH": earlier}
        old = await asyncio.create_subprocess_exec(*command, env=env, cwd=tmp_path)
        try:
            await replanned()
            schedule = await added.get("schedule")
            clock.advance("1d")
            await until(app, schedule, lambda view: view is None)
            is_free.set()
            assert await runs.get() == first + timedelta(days=1)
        finally:
            old.kill()
            await old.wait()
            is_free.set()
            worker.stop()
            await running


async def refund(url: str, **env: str) -> None:
    command = sys.executable, "-c", REFUND, url
    done = await asyncio.to_thread(
        subprocess.run, command, env=os.environ | env, capture_output=True, text=True, timeout=60
    )
    assert done.stdout.split().count("app.ask") == 2, done.stderr
    assert "app.ask.close" in done.stdout


async def test_an_earlier_program_asks_and_answers(
    ritornello_server: LocalServer, earlier: str
) -> None:
    await refund(ritornello_server.url, PYTHONPATH=earlier)


async def use_functions(url: str) -> None:
    """Use what needs no level 6, and check the error of `publish`."""
    app = ritornello.App(url)
    undone = asyncio.Event()

    @app.function(attempts=1)
    async def label(text: str) -> str:
        await app.sleep(0.1)
        return text[0]

    @app.function(undo=True)
    async def watch() -> None:
        try:
            await app.receive("never")
        finally:
            await app.step(undone.set)

    @app.function(attempts=1, cancel_children=True)
    async def ship() -> list[Any]:
        runs = [await label.start("book"), *await label.start_many([("pen",), ("",)])]
        found: list[Any] = [len([one async for one in app.as_completed(runs)])]
        found += [getattr(one, "error_type", one) for one in await app.results(runs)]
        found += await app.receive(["paid", "packed"])
        await watch.start(key=ritornello.current_run().id)
        try:
            await app.receive("never")
        except ritornello.Cancelled:
            return found
        return []

    @app.function(attempts=1)
    async def report() -> None:
        await app.publish("state", 1)

    async with working(app), asyncio.timeout(30):
        run = await ship.start(key=os.urandom(4).hex())
        await ship.send(run.key or "", "paid", 99)
        await until(app, run, lambda view: view is not None and b'"never"' in view.data)
        await stored(app, await watch.get(run.id))
        await run.cancel()
        assert await run.result() == [3, "b", "p", "IndexError", "paid", 99]
        await undone.wait()
        reporting = await report.start()
        with pytest.raises(RunParked, match=r"newer server|all its nodes are upgraded"):
            await reporting.result()


async def test_functions_work_below_level_6(earlier: str, monkeypatch: pytest.MonkeyPatch) -> None:
    child = [sys.executable, "-m", "ritornello_api.commands.child", str(os.getpid())]
    command = ["/usr/bin/env", f"PYTHONPATH={earlier}", *child]
    monkeypatch.setattr("ritornello_api.dev.local_cluster.server_command", command.copy)
    with ritornello.testing.Cluster(1) as cluster:
        await use_functions(cluster.urls[0])
        await refund(cluster.urls[0])
        command[1] = "RITORNELLO_NODE_HOLD_LEVEL=true"  # with this release
        await asyncio.to_thread(cluster.stop_node, 0)
        await asyncio.to_thread(cluster.restart, 0)
        await use_functions(cluster.urls[0])
