"""A task is the same task in each replay."""

import asyncio
import contextvars
import gc
import json

import pytest

from ritornello.errors import RunParked
from ritornello.functions.backend.testing import VirtualTimeBackend
from tests.sdk.functions.timers import run_timers_only_if

pytestmark = pytest.mark.live


class Customer:
    def __init__(self, name):
        self.name = name

    def open_account(self) -> str:
        return f"account of {self.name}"


@pytest.mark.parametrize("kind", [list, tuple, dict.fromkeys])
async def test_as_completed_gives_each_task_its_own_results(app, run_to_end, kind):
    kept, names = [], "abcdefghijkl"

    @app.function(max_attempts=1)
    async def onboard_all() -> list[list[str]]:
        lock = asyncio.Lock()  # so the order in which the tasks begin counts too

        async def onboard(customer):
            async with lock:
                return [customer.name, await app.step(customer.open_account)]

        kept.append([onboard(Customer(one)) for one in names])  # new addresses in a replay
        found = [await one for one in asyncio.as_completed(kind(kept[-1]))]
        await app.sleep("1h")
        return found

    found = await run_to_end(app, onboard_all)
    assert found == [[one, f"account of {one}"] for one in names]


@pytest.mark.parametrize("kind", [set, iter])
@pytest.mark.parametrize("way", ["unnamed", "named", "steps"])
async def test_as_completed_without_an_order_needs_names(app, ritornello_server, kind, way):
    done = []

    async def onboard(name):
        step = app.step.options(name=name) if way == "named" else app.step
        return await step(done.append, name)

    @app.function
    async def onboard_all() -> None:
        calls = [app.step(done.append, one) if way == "steps" else onboard(one) for one in "abc"]
        for one in asyncio.as_completed(kind(calls)):
            await one
        await app.sleep("1h")

    async with ritornello_server.run(app):
        run = await onboard_all.start()
        if way == "unnamed":
            with pytest.raises(RunParked, match="give it a list"):
                await run.result()
        else:
            await run.result()
    assert sorted(done) == ([] if way == "unnamed" else [*"abc"])


def define_remind(app, done):
    async def helper(name):
        try:
            await app.step(done.append, f"ask {name}")
            await asyncio.gather(app.receive(name))
        finally:
            await app.step(done.append, f"close {name}")

    @app.function(max_attempts=2)
    async def remind() -> None:
        await asyncio.wait_for(helper("first"), 3600)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(helper("second"), 3600)
        await asyncio.gather(helper("third"))
        await app.step(done.append, "end")
        await app.sleep("1h")

    return remind


@pytest.mark.parametrize("way", ["task", "inline"])
@pytest.mark.parametrize("is_recorded", [True, False])
async def test_wait_for_goes_on_with_another_version_of_python(
    app, ritornello_server, way, is_recorded
):
    """Python 3.11 makes a task for `wait_for`. Earlier releases did not record which way counts."""
    done = []
    remind = define_remind(app, done)
    first = {"n": 1, "task": "1" if way == "task" else "", "step": "append", "value": None}
    chunks = {"function": "remind"}, first | ({"wait_for": way} if is_recorded else {})
    async with ritornello_server.client() as client:
        made = await client.new("remind", json.dumps(chunks[0]).encode(), key="a", after=1)
        await client.append(made.id, json.dumps(chunks[1]).encode())
        async with ritornello_server.run(app) as running:
            await remind.send("a", "first")
            await remind.send("a", "third")
            await running.advance("90m")
            records = [*map(json.loads, (await client.get(made.id)).chunks)]
            await (await remind.get("a")).result()
    assert done == ["close first", "ask second", "close second", "ask third", "close third", "end"]
    tasks = [one.get("task", "") for one in records if "value" in one]
    assert tasks == {"task": [*"112233", ""], "inline": ["", "", "", "", "3", "3", ""]}[way]


@pytest.mark.parametrize("before", ["nothing", "gather", "timeout", "between"])
async def test_a_step_shares_the_context_of_its_task(app, run_to_end, before):
    tenant, tokens = contextvars.ContextVar("tenant", default="none"), []

    async def enter() -> None:
        await asyncio.sleep(0)
        tokens.append(tenant.set("acme"))

    @app.function(max_attempts=1)
    async def report() -> list[str]:
        if before == "gather":
            await asyncio.gather(app.step(enter))
        async with asyncio.timeout(60 if before == "timeout" else None):
            found = [await app.step(tenant.get)]
            await app.step(enter)
            if before == "between":
                await asyncio.sleep(0.001)
            found += [await app.step(tenant.get), tenant.get()]
            await app.step(lambda: tenant.reset(tokens[-1]))
        return [*found, tenant.get()]

    assert await run_to_end(app, report) == ["none", "acme", "acme", "none"]


@pytest.mark.parametrize("way", ["wait_for", "timeout", "cancel"])
async def test_a_step_that_catches_its_cancellation_has_a_result(app, run_to_end, monkeypatch, way):
    timeout_s = 0.01
    begun = []
    run_timers_only_if(monkeypatch, lambda: begun)

    async def collect() -> list[str]:
        begun.append(True)
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            return ["so far"]
        return []

    async def until_begun() -> None:
        while not begun:  # noqa: ASYNC110 - no event of the function
            await asyncio.sleep(0.001)

    @app.function(max_attempts=1)
    async def search() -> list[str]:
        if way == "wait_for":
            found = await asyncio.wait_for(app.step(collect), timeout_s)
        elif way == "timeout":
            async with asyncio.timeout(timeout_s):
                found = await app.step(collect)
        else:
            task = asyncio.create_task(app.step(collect))
            await app.step(until_begun)
            task.cancel()
            found = await task
        await app.sleep("1h")
        return found

    assert await run_to_end(app, search) == ["so far"]
    assert begun == [True]


@pytest.mark.parametrize("caught", [asyncio.CancelledError, BaseException])
async def test_a_loop_that_catches_everything_costs_only_its_run(
    app, ritornello_server, monkeypatch, caught
):
    monkeypatch.setattr(
        VirtualTimeBackend, "pace", VirtualTimeBackend.pace._replace(patience_ms=50)
    )
    is_over = False

    @app.function
    async def listen() -> object:
        while not is_over:
            try:
                return await app.receive("x")
            except caught:
                pass
        return None

    async with ritornello_server.run(app) as running:
        run = await listen.start(key="a")
        await running.advance(0)
        await listen.send("a", "x", 5)
        assert await run.result() == 5
    is_over = True


async def test_a_task_that_is_left_behind_does_no_step_when_it_is_collected(app, ritornello_server):
    done = []

    async def hold() -> None:
        await app.step(done.append, "reserve")
        try:
            await asyncio.Event().wait()
        finally:
            await app.step(done.append, "release")

    @app.function
    async def book() -> None:
        task = asyncio.create_task(hold())
        await app.receive("paid")
        task.cancel()
        await asyncio.wait([task])

    async with ritornello_server.run(app) as running:
        run = await book.start(key="a")
        await running.advance(0)
        gc.collect()
        assert done == ["reserve"]
        await book.send("a", "paid")
        await run.result()
    assert done == ["reserve", "release"]


@pytest.mark.parametrize("is_handled", [False, True])
async def test_a_message_after_a_restart_counts_only_if_a_step_follows(
    app, ritornello_server, is_handled
):
    handled = []

    @app.function
    async def collect(is_first: bool) -> list[int | None]:
        if is_first:
            try:
                app.restart(False)  # noqa: FBT003
            finally:
                number = await app.receive("n")
                if is_handled:
                    await app.step(handled.append, number)
        return [await app.receive("n", timeout=0) for _ in range(2)]

    async with ritornello_server.run(app):
        run = await collect.start(True, key="a", after=1)  # noqa: FBT003
        for number in (1, 2):
            await collect.send("a", "n", number)
        assert (handled, await run.result()) == (([1], [2, None]) if is_handled else ([], [1, 2]))
