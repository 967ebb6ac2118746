"""Workers with different code: a run goes to a worker that fits, and fails only if none lives."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import aiohttp
import pytest

import ritornello
from ritornello.functions.backend.cluster import ClusterBackend
from ritornello.sessions import rest_calls
from ritornello.testing import LocalServer
from ritornello.transport.rest import Ask
from tests.api.servers import Running
from tests.sdk.functions.generator.rollouts import play
from tests.sdk.functions.working import WAITS, until, working
from tests.support import waiting

pytestmark = pytest.mark.live


NONE_FITS = "(no live worker has code that fits)"

done: list[tuple[str, str]] = []  # steps, and their runs


@pytest.fixture(autouse=True)
def _forget() -> None:
    done.clear()


def note(step: str, order: str) -> None:
    done.append((step, order))


def orders_with(step: str) -> set[str]:
    return {order for name, order in done if name == step}


def release(url: str | None, *, is_new: bool, sleep: Any = 1.2, **options: Any) -> Any:
    """The function of the manual, before and after its patch."""
    app = ritornello.App(url)

    @app.function(**options)
    async def refund(order: str) -> None:
        if is_new and app.patched("fraud-check"):
            await app.step(note, "check", order)
        await app.step(note, "reserve", order)
        await app.sleep(sleep)
        await app.step(note, "pay", order)

    return app, refund


@asynccontextmanager
async def absent(server: LocalServer) -> AsyncIterator[None]:
    """A live worker of `refund` that takes no run, as if it were full."""
    declaration = {"parameters": [], "attempts": 1, "keep_ms": 0}
    async with server.client() as client:
        ask = Ask("PUT", "/v1/workers/full", fields={"functions": {"refund": declaration}})
        await asyncio.wrap_future(client._core.rest(ask, dict, 10))
        yield
        await asyncio.wrap_future(client._core.rest(rest_calls.remove_worker("full"), dict, 10))


async def test_a_canary_on_a_follower_gets_its_runs_and_none_fails(nodes: list[Running]) -> None:
    leader = next(one for one in nodes if one.front.gateway.leader == one.node_id)
    follower = next(one for one in nodes if one is not leader)
    canary, refund = release(follower.url, is_new=True, max_attempts=1)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(working(canary))
        runs = [await refund.start(f"{number}") for number in range(50)]
        await waiting.until(lambda: orders_with("check"))
        for _ in range(3):
            old, _ = release(leader.url, is_new=False, max_attempts=1)
            await stack.enter_async_context(working(old))
        # The old workers start in the background, so continue until one has begun a run.
        async with asyncio.timeout(waiting.PATIENCE_S):
            while len(runs) < 100 or orders_with("reserve") <= orders_with("check"):
                runs.append(await refund.start(f"{len(runs)}"))
        await asyncio.gather(*(one.result(timeout=40) for one in runs))
    assert max(Counter(done).values()) == 1
    assert 0 < len(orders_with("check")) < len(runs)


@pytest.mark.quick
async def test_a_run_fails_only_when_no_live_worker_may_fit(ritornello_server: LocalServer) -> None:
    new, refund = release(None, is_new=True, sleep="1m")
    async with ritornello_server.run(new) as running:
        id = (await refund.start("1")).id
        await running.advance(0)
    old, refund = release(None, is_new=False, sleep="1m", repeat_ms="10s")
    async with ritornello_server.run(old) as running, ritornello_server.client() as client:
        run = await refund.get(id=id)
        await running.advance(60)
        status = await run.status()
        assert (status.phase, status.failures) == ("failing", 1)
        assert NONE_FITS in status.summary
        before = await client.get(id)
        async with absent(ritornello_server):
            await running.advance(60)
            status, view = await run.status(), await client.get(id)
            assert (status.phase, status.failures, status.summary) == ("ready", 1, WAITS)
            assert (view.chunks, len(view.history)) == (before.chunks, len(before.history) + 1)
        await running.advance(5)
        assert (await run.status()).failures == 2
    assert done == [("check", "1"), ("reserve", "1")]


@pytest.mark.parametrize("has_died", [True, False])
async def test_a_hand_back_is_logged_once_and_only_after_a_death(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture, has_died: bool
) -> None:
    app, refund = release(None, is_new=False)
    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        session = await client.new("refund", '{"function":"refund","args":["1"]}')
        await session.append('{"n":1,"step":"audit"}')
        if has_died:
            await session.store(1, cause="failed", reason="the worker's process died")
        else:
            await session.store(1, cause="shutdown")

        async with absent(ritornello_server):
            await running.advance(20)
            assert (await (await refund.get(id=session.id)).status()).summary == WAITS
    assert caplog.text.count("a killed worker still counts as live") == has_died
    assert ("was the step audit" in caplog.text) == has_died


@pytest.mark.parametrize(
    "chunks",
    [
        ['{"function":"refund","args":["1","express"]}'],
        ['{"function":"refund","args":[1]}'],
        ['{"function":"refund","args":["1"]}', '{"n":"format 99"}'],
    ],
    ids=["argument", "type", "format"],
)
async def test_a_run_that_the_code_cannot_begin_is_handed_back(
    ritornello_server: LocalServer, chunks: list[str]
) -> None:
    old, refund = release(None, is_new=False)
    async with ritornello_server.run(old) as running, ritornello_server.client() as client:
        async with absent(ritornello_server):
            id = (await client.new("refund", chunks[0], after=1)).id
            for one in chunks[1:]:
                await client._ask_all([{"op": "append", "id": id, "data": one.encode()}])
            await running.advance(1)
            assert (await (await refund.get(id=id)).status()).summary == WAITS
        await running.advance(5)
        assert NONE_FITS in (await (await refund.get(id=id)).status()).summary


@pytest.mark.parametrize("limit", ["pause", "max_active", "max_active_per_group"])
async def test_a_run_is_not_given_to_another_worker_against_a_limit(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    options = {} if limit == "pause" else {limit: 1}
    new, refund = release(None, is_new=True, sleep="1m", **options)
    old, _ = release(None, is_new=False, sleep="1m", **options)
    has_declined, may_go_on, decline = asyncio.Event(), asyncio.Event(), ClusterBackend.decline

    async def slowly(*arguments: Any) -> int | None:
        has_declined.set()
        await may_go_on.wait()
        return await decline(*arguments)

    monkeypatch.setattr(ClusterBackend, "decline", slowly)
    async with ritornello_server.run(new) as running:
        id = (await refund.options(group="anna").start("1")).id
        await running.advance(0)
    async with ritornello_server.run(old), ritornello_server.client() as client:
        await asyncio.to_thread(ritornello_server.clock.advance, 60)
        await has_declined.wait()
        async with ritornello_server.run(new):
            await client.pause_theme("refund")
            may_go_on.set()
            run = await refund.get(id=id)
            await until(new, run, lambda view: bool(view and view.history[-1].reason == WAITS))
            if options:
                other = await client.new("refund", group="anna")
                await client.resume_theme("refund")
            await asyncio.sleep(0.1)
            assert (await run.status()).summary == WAITS
            await (other.remove() if options else client.resume_theme("refund"))
            await waiting.until(lambda: ("pay", "1") in done)  # the clock stands still


async def test_the_clock_of_a_test_waits_for_the_worker_that_is_offered_a_run(ritornello_server):
    new, refund = release(None, is_new=True, sleep="1m")
    old, old_refund = release(None, is_new=False, sleep="1m")
    async with ritornello_server.run(new) as running:
        id = (await refund.start("1")).id
        await running.advance(0)
        due_ms = ritornello_server.clock.now_ms + 60_000

    async with (
        ritornello_server.run(old) as running,
        absent(ritornello_server),
        aiohttp.ClientSession(ritornello_server.url, headers={"Ritornello-Worker": "full"}) as http,
        http.ws_connect("/v1/operate", protocols=["ritornello.json.v1"]) as slow_worker,
    ):

        async def ask(answer, **request):
            await slow_worker.send_json(request)
            while answer not in await slow_worker.receive_str():
                pass

        await ask('"seq"', op="credit", seq=1, themes=["refund"], count=0)
        advancing = asyncio.ensure_future(running.advance("2m"))
        run = await old_refund.get(id=id)
        await until(old, run, lambda view: view.history[-1].reason == WAITS)
        await asyncio.sleep(0.1)
        assert ritornello_server.clock.now_ms == due_ms

        await ask('"session"', op="credit", seq=2, themes=["refund"], count=1)
        await run.cancel(force=True)
        await advancing


async def test_a_reason_of_a_user_is_no_hand_back(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function
    async def refund() -> None:
        raise ritornello.Later("1h", reason=WAITS)

    async with ritornello_server.run(app) as running:
        run = await refund.start()
        await running.advance(0)
        assert (await run.status()).phase == "sleeping"


def test_no_deployment_fails_a_run() -> None:
    play(1)


@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize("unknown", ['{"patch":"new"}', '{"step":"check","name":"a","value":1}'])
async def test_an_unknown_patch_or_named_step_waits_for_other_workers_before_any_effect(
    ritornello_server: LocalServer, unknown: str, is_sync: bool
) -> None:
    """The code may also be newer than the run. So without other workers, the run goes on."""
    app = ritornello.App()

    async def refund(order: str) -> None:
        await app.step(note, "pay", order)

    def blocking(order: str) -> None:
        app.sync.step(note, "pay", order)

    (app.sync if is_sync else app).function(name="refund")(blocking if is_sync else refund)
    async with ritornello_server.run(app) as running, ritornello_server.client() as client:

        async def start(order: str) -> str:
            call = f'{{"function":"refund","args":["{order}"]}}'
            id: str = (await client.new("refund", call, after=1)).id
            await client._ask_all([{"op": "append", "id": id, "data": unknown.encode()}])
            await running.advance(1)
            return id

        await start("alone")
        async with absent(ritornello_server):
            view = await client.get(await start("late"))
            assert (len(view.chunks), view.history[-1].reason) == (2, WAITS)
            assert done == [("pay", "alone")]
            await running.advance(125)
            assert done[1:] == [("pay", "late")]


async def test_a_run_that_does_a_new_step_in_each_replay_still_fails(
    ritornello_server: LocalServer,
) -> None:
    async def refund(order: str) -> None:
        is_replay = bool(done)
        await first.step.options(name=f"{len(done)}")(note, "check", order)
        await first.step(len if is_replay else str, order)
        await first.sleep(2)

    first, second = ritornello.App(), ritornello.App()
    function, _ = (one.function(repeat_ms="1h")(refund) for one in (first, second))
    async with ritornello_server.run(first) as running, ritornello_server.run(second):
        run = await function.start("1")
        await running.advance(30)
        assert NONE_FITS in (await run.status()).summary
