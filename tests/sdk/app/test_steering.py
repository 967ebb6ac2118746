"""Jobs are cancelled, brought forward, and get another priority."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from aiohttp import ClientSession

from ritornello import App, Worker, WorkerOptions
from ritornello.errors import KeyConflict, RequestError, RunNotFound, SessionNotFound, WrongPhase
from tests.api.websocket.clients import connect
from tests.sdk.functions.working import stored, stored_run, working
from tests.support.waiting import until

pytestmark = pytest.mark.live

JOB = "ship", "a"


@pytest.fixture
async def app(node, client):
    await client.set_policy("ship", history="summary")
    app = App(node.url)
    yield app
    await app.client().close()


@pytest.fixture
async def http(node):
    async with ClientSession(node.url) as session:
        yield session


async def outcome_of(http, client, job_id):
    """How the history has recorded the end of a job."""
    with pytest.raises(SessionNotFound):
        await client.get(job_id, wait=50)
    async with http.get(f"/v1/runs/{job_id}") as response:
        return (await response.json())["phase"]


@pytest.mark.parametrize("concurrency", [None, 2])
async def test_an_async_handler_cleans_up_before_its_key_and_group_are_free(
    app, client, http, concurrency
):
    calls = []
    may_end = asyncio.Event()

    @app.handler("ship", max_active_per_group=1, concurrency=concurrency)
    async def ship(session):
        calls.append(session.key)
        if session.key == "a":
            try:
                await asyncio.Event().wait()
            finally:
                await session.append("cleaning up")
                calls.append("cleanup")
                await may_end.wait()

    first = await client.new("ship", key="a", group="ann", after=0)
    async with working(app):
        await until(lambda: calls)
        second = await client.new("ship", key="b", group="ann", after=0)
        assert not await client.cancel(JOB)
        await until(lambda: "cleanup" in calls)
        assert not await client.cancel(JOB)  # this must not interrupt the cleanup

        assert (await client.get(second.id)).held_back == "group"
        with pytest.raises(KeyConflict, match="cancelled"):
            await client.new("ship", key="a", after=0, on_conflict="return_existing")
        may_end.set()
        assert await outcome_of(http, client, first.id) == "cancelled"
        assert (await client.get(second.id, wait=50)).phase == "done"
    assert calls == ["a", "cleanup", "b"]


@pytest.mark.parametrize("kind", ["app", "timeout", "executor", "bare"])
async def test_a_cancelled_job_keeps_its_group_until_its_threads_end(app, client, http, kind):
    writes = []
    has_begun = threading.Event()
    may_end = threading.Event()
    was_cancelled = asyncio.Event()
    executor = ThreadPoolExecutor() if kind == "executor" else None

    def write(key):
        has_begun.set()
        if key == "a":
            may_end.wait(50)
        writes.append(key)

    async def ship(session):
        writing = asyncio.get_running_loop().run_in_executor(executor, write, session.key)
        try:
            await asyncio.gather(writing, asyncio.sleep(50 if session.key == "a" else 0))
        finally:
            was_cancelled.set()

    await client.set_policy("ship", in_order=1)
    if kind == "bare":
        worker = Worker(client)
        worker.handler("ship")(ship)
    else:
        app.handler("ship", timeout="1h" if kind == "timeout" else None)(ship)
        worker = app.worker()

    first = await client.new("ship", key="a", group="ann", after=0)
    second = await client.new("ship", key="b", group="ann", after=0)
    running = asyncio.create_task(worker.run())
    try:
        await until(has_begun.is_set)
        await client.cancel(JOB)
        await was_cancelled.wait()
        assert (await client.get(second.id, wait=0.3)).held_back == "group"
        may_end.set()
        assert await outcome_of(http, client, first.id) == "cancelled"
        assert (await client.get(second.id, wait=50)).phase == "done"
    finally:
        may_end.set()
        worker.stop()
        await running
    assert writes == ["a", "b"]


@pytest.mark.parametrize("ending", ["timeout", "force", "shutdown"])
async def test_a_thread_that_hangs_does_not_keep_a_cancelled_job_forever(app, client, http, ending):
    has_begun = threading.Event()
    may_end = threading.Event()
    was_cancelled = asyncio.Event()

    @app.handler("ship", timeout=1 if ending == "timeout" else None)
    async def ship(session):
        if session.key == "a":
            try:
                await asyncio.to_thread(lambda: (has_begun.set(), may_end.wait()))
            finally:
                was_cancelled.set()

    job = await client.new("ship", key="a", after=0)
    worker = app.worker(options=WorkerOptions(concurrency=1, grace_s=0))
    running = asyncio.create_task(worker.run())
    try:
        await until(has_begun.is_set)
        await client.cancel(JOB)
        await was_cancelled.wait()
        if ending == "force":
            await client.cancel(JOB, force=True)
        if ending == "shutdown":
            worker.stop()
        else:
            later = await client.new("ship", key="b", after=0)
            assert (await client.get(later.id, wait=50)).phase == "done"
        assert await outcome_of(http, client, job.id) == "cancelled"
    finally:
        may_end.set()
        worker.stop()
        await running


@pytest.mark.parametrize("batch", [None, 5])
@pytest.mark.parametrize("force", [False, True])
async def test_a_def_handler_that_sees_the_cancellation_ends_as_cancelled(
    app, client, http, batch, force
):
    has_begun = threading.Event()
    has_seen = threading.Event()

    @app.sync.handler("ship", batch=batch)
    def ship(delivered):
        has_begun.set()
        while not (delivered[0] if batch else delivered).is_cancelled:
            time.sleep(0.01)
        has_seen.set()

    job = await client.new("ship", key="a", after=0)
    async with working(app):
        await until(has_begun.is_set)
        await client.cancel(JOB, force=force)
        await until(has_seen.is_set)
        assert await outcome_of(http, client, job.id) == "cancelled"


async def test_a_handler_that_finishes_without_noticing_keeps_its_result(app, client):
    has_begun = threading.Event()
    may_end = threading.Event()

    @app.sync.handler("ship")
    def ship(_session):
        has_begun.set()
        may_end.wait(50)
        return "paid"

    await client.new("ship", key="a", after=0)
    async with working(app):
        await until(has_begun.is_set)
        await client.cancel(JOB)
        may_end.set()
        assert (await client.get(JOB, wait=50)).json() == ["paid"]
    with pytest.raises(WrongPhase, match="too late"):
        await client.cancel(JOB, force=True)


async def test_a_job_that_is_delivered_with_its_cancellation_is_not_begun(app, client, http):
    calls = []

    @app.handler("ship")
    async def ship(session):
        calls.append(session.key)

    job = await client.new("ship", key="a", after=0)
    await client.send(JOB, "ritornello.cancel")
    async with working(app):
        assert await outcome_of(http, client, job.id) == "cancelled"
    assert calls == []


@pytest.mark.quick
@pytest.mark.usefixtures("app")
@pytest.mark.parametrize("verb", ["store", "park"])
async def test_a_job_never_returns_from_a_holder_that_cannot_be_told(client, http, verb):
    job = await client.new("ship", key="a", after=0)
    path = f"/v1/sessions/{job.id}"
    async with http.post(f"{path}/acquire") as response:
        epoch = (await response.json())["epoch"]
    async with http.post(f"{path}/cancel") as response:
        assert await response.json() == {"id": job.id, "removed": False}
    async with http.post(f"{path}/{verb}", json={"epoch": epoch}) as response:
        assert response.ok
    assert await outcome_of(http, client, job.id) == "cancelled"


@pytest.mark.usefixtures("app")
async def test_force_takes_a_job_from_its_holder(client, http):
    session = await client.new("ship", key="a")
    assert await client.cancel(JOB, force=True)
    await until(lambda: session.is_lost)
    assert await outcome_of(http, client, session.id) == "cancelled"


async def test_a_holder_learns_of_a_cancellation_when_it_resumes(node, client, http):
    job = await client.new("ship", key="a", after=0)
    async with http.post(f"/v1/sessions/{job.id}/acquire") as response:
        epoch = (await response.json())["epoch"]
    await client.cancel(JOB)

    async with connect(node) as ws:
        await ws.ask("resume", sessions=[{"id": job.id, "epoch": epoch}])
        assert (await ws.push("message"))["name"] == "ritornello.cancel"
        session = await client.resume(job.id, epoch)
        assert session.is_cancelled
        await session.remove()


async def test_a_run_does_not_skip_its_cleanup_by_mistake(app, client):
    @app.function(name="order")
    async def order() -> None: ...

    run = await order.options(key="a").start()
    with pytest.raises(RequestError, match="would skip its cleanup"):
        await client.cancel(run.id)
    assert await client.cancel(run.id, force=True)


async def test_bringing_forward_never_moves_a_job_back_and_a_priority_comes_first(client, http):
    for key in "abc":
        await client.new("ship", key=key, after=0)
    await client.new("ship", key="later", after="1h")
    due_ms = (await client.get(JOB)).due_ms
    await client.new("clock", after=0.2)
    await (await client.acquire("clock", wait=50)).remove()

    assert (await client.bring_forward(JOB)).due_ms == due_ms
    async with http.post("/v1/themes/ship/keys/later/bring_forward") as response:
        assert response.ok
    await client.set_priority(("ship", "c"), 0)

    sessions = await client.acquire_many("ship", 4)
    assert [session.key for session in sessions] == ["c", "a", "b", "later"]
    for session in sessions:
        await session.remove()


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_job_is_steered_through_its_handle(app, client, is_async):
    @app.handler("ship")
    async def ship(_session, _order: int): ...

    async def call(method, *args, **options):
        if is_async:
            return await method(*args, **options)
        return await asyncio.to_thread(method, *args, **options)

    job = await call((ship if is_async else ship.sync).new, 1, after="1h")
    await call(job.set_priority, 3)
    await call(job.bring_forward)
    view = await client.get(job.id)
    assert (view.phase, view.priority) == ("ready", 3)

    await call(job.cancel)
    with pytest.raises(RunNotFound, match="cancelled"):
        await call(job.result)


@pytest.mark.parametrize("cancel_children", [True, False])
async def test_a_cancelled_run_cancels_its_child_jobs(app, cancel_children):
    begun = []
    may_end = asyncio.Event()

    @app.handler("ship", max_active=1)
    async def ship(_session, order: int):
        begun.append(order)
        if order:
            await may_end.wait()

    @app.function(name="album", cancel_children=cancel_children)
    async def album() -> None:
        try:
            await app.results(await ship.new_many({"done": 0, "active": 1, "due": 2}))
        finally:
            await ship.new(3, key="cleanup")

    async with working(app):
        run = await album.start()
        await until(lambda: 1 in begun)
        await run.cancel()
        with pytest.raises(RunNotFound):
            await run.result()
        may_end.set()
        await (await ship.get("cleanup")).result()
    assert begun == ([0, 1, 3] if cancel_children else [0, 1, 2, 3])


async def test_the_test_kit_follows_cancellations_and_priorities(ritornello_server):
    app, begun = App(), []

    @app.handler("ship", concurrency=1)
    async def ship(_session, order: str):
        begun.append(order)
        if order == "endless":
            await asyncio.Event().wait()

    async with ritornello_server.run(app) as running:
        endless = await ship.new("endless")
        await until(lambda: begun)
        _, cancelled, urgent, early = await ship.new_many(list("abcd"), after="1h")
        await cancelled.cancel()
        await urgent.set_priority(0)
        await early.bring_forward()
        await endless.cancel()
        await running.advance("2h")
    assert begun == ["endless", "d", "c", "a"]


async def test_children_that_a_cancel_has_removed_do_not_end_the_wait_for_them(app, client):
    has_started_all = threading.Event()

    @app.handler("ship")
    async def ship(_session, _order: int): ...

    @app.function(name="album")
    async def album() -> None:
        early = await ship.new(0)
        await early.result()
        late = await ship.new_many({"a": 1, "b": 2}, after="1h")
        has_started_all.set()
        await app.results([early, *late])

    async with working(app):
        run = await album.start()
        await until(has_started_all.is_set)
        await stored(app, run)
    await client.new("clock", after=0.2)  # the cancel must come later than the early job's end
    await (await client.acquire("clock", wait=50)).remove()
    await run.cancel()
    async with working(app):
        with pytest.raises(RunNotFound):
            await run.result()


@pytest.mark.quick
@pytest.mark.parametrize("cancel_children", [True, False])
async def test_child_jobs_are_cancelled_before_the_cancel_returns(app, client, cancel_children):
    @app.handler("ship")
    async def ship(_session, _order: int): ...

    @app.function(name="album", cancel_children=cancel_children)
    async def album() -> None:
        await app.results(await ship.new_many({"existed": 0, "new": 1}, after="1h"))

    await ship.new(0, key="existed", after="1h")
    async with stored_run(app, album) as run:
        pass
    await run.cancel()  # no worker is left to pass it on

    assert (await client.get(("ship", "existed"))).phase == "stored"
    with pytest.raises(SessionNotFound) if cancel_children else nullcontext():
        await client.get(("ship", "new"))
