"""Finished work is never repeated without need."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

import ritornello
import ritornello.sync
from ritornello import Finish, Store, WorkerOptions
from ritornello.errors import DeadlineExceeded, LimitExceeded, Outcome
from ritornello.limits import Options
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.live

WORKERS = [
    f"{style} {kind}"
    for style in ("async", "threads")
    for kind in ("app", "prefetch", "batch", "bare")
]


@asynccontextmanager
async def working(kind, server, work, *, client_options=None, **limits):
    """Run a worker whose handler calls `work` in a thread, for each session of the theme `job`."""

    def handle(given):
        return [*map(work, given)] if isinstance(given, list) else work(given)

    async def handle_async(given):
        return await asyncio.to_thread(handle, given)

    is_async = "async" in kind
    style = ritornello if is_async else ritornello.sync
    handler = handle_async if is_async else handle
    options = WorkerOptions(prefetch=8 if "prefetch" in kind else 0, **limits)
    if "bare" in kind:
        client = style.Client(server.url, options=client_options)
        worker = style.Worker(client, options=options)
        worker.handler("job")(handler)
    else:
        app = style.App(server.url, options=client_options)
        app.handler("job", batch=4 if "batch" in kind else None)(handler)
        client = app.client()
        worker = app.worker(options=options)

    task = asyncio.ensure_future(worker.run() if is_async else asyncio.to_thread(worker.run))
    try:
        yield client
    finally:
        worker.stop()
        await task


@pytest.fixture
def client(ritornello_server):
    with ritornello_server.sync_client() as client:
        client.set_policy("job", lease_ms=300_000, repeat_ms=0, max_attempts=20)
        yield client


async def end_of(client, id):
    await until(lambda: client.get(id).phase in {"done", "parked"})
    return client.get(id)


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKERS)
async def test_a_verdict_outlasts_an_outage_within_its_lease(ritornello_server, client, kind):
    faults = ritornello_server.faults
    calls = []
    cut_off = threading.Event()

    def work(session):
        calls.append(session)
        cut_off.wait(PATIENCE_S)
        return "sent"

    job = client.new("job", after=0)
    async with working(kind, ritornello_server, work, client_options=Options(timeout_s=1)):
        await until(lambda: calls)
        with faults.refuse() as outage:
            faults.cut()
            await until(lambda: outage.happened)
            cut_off.set()
            await asyncio.sleep(1.3)  # beyond the timeout of calls
        view = await end_of(client, job.id)
    assert (view.phase, view.data, len(calls)) == ("done", b'"sent"', 1)


@pytest.mark.slow
async def test_the_end_of_a_run_outlasts_an_outage_within_its_lease(ritornello_server):
    faults = ritornello_server.faults
    app = ritornello.sync.App(ritornello_server.url, options=Options(timeout_s=1))
    has_begun = threading.Event()
    cut_off = threading.Event()

    @app.function(max_attempts=1)
    def report() -> str:
        has_begun.set()
        cut_off.wait(PATIENCE_S)
        return "sent"

    with ritornello_server.sync_client() as client, app.working():
        client.set_policy("report", lease_ms=300_000)
        run = report.start()
        await until(has_begun.is_set)
        with faults.refuse() as outage:
            faults.cut()
            await until(lambda: outage.happened)
            cut_off.set()
            await asyncio.sleep(1.3)  # beyond the timeout of calls
        view = await end_of(client, run.id)
    assert (view.phase, view.attempts) == ("done", 1)


async def test_a_holders_verdict_is_retried_after_its_timeout(ritornello_server, client):
    faults = ritornello_server.faults
    job = client.new("job", after=0)
    session = client.take(job.id)
    with faults.refuse() as outage:
        faults.cut()
        await until(lambda: outage.happened)
        with pytest.raises(DeadlineExceeded) as late, session:
            session.park("checked", timeout=0.05)
    assert late.value.outcome is Outcome.UNKNOWN
    assert (await end_of(client, job.id)).history[-1].reason == "checked"


def store_itself(session):
    session.store(state=bytes(2**20 + 1))


# What a handler does at its end, and a part of the reason
NEVER_ACCEPTED = [
    (lambda _: Store(state=bytes(2**20 + 1)), "chunk_bytes cannot be 1048577"),
    (lambda _: Store(state=bytes(2**23)), "the limit is"),
    (lambda _: Store(state="x", after="4000d"), "the limit is 315360000000"),
    (lambda _: Store(state=""), "state is empty"),
    (lambda _: Store(state={"private": object()}), "type object cannot be stored"),
    (lambda _: Store("soon"), "after"),
    (lambda _: Finish("x", keep="4000d"), "the limit is 315360000000"),
    (lambda _: Finish(bytes(2**20 + 1)), "chunk_bytes cannot be 1048577"),
    (lambda _: Finish({"private": object()}), "type object cannot be stored"),
    (lambda _: Finish("private \ud800"), "not valid Unicode"),
    (lambda _: Finish(42), "not int"),
]


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKERS)
async def test_a_verdict_that_can_never_be_accepted_parks_at_once(ritornello_server, client, kind):
    cases = NEVER_ACCEPTED if "async" in kind else [*NEVER_ACCEPTED, (store_itself, "chunk_bytes")]
    calls = []

    def work(session):
        calls.append(session.key)
        list(session.receive())
        return cases[int(session.key)][0](session)

    async with working(kind, ritornello_server, work):
        for number, (_, reason) in enumerate(cases):
            job = ("job", str(number))
            client.send(job, "said", start="old")
            view = await end_of(client, job)
            assert (view.phase, view.data, len(view.messages)) == ("parked", b"old", 1)
            assert reason in view.history[-1].reason
            assert "private" not in view.history[-1].reason
    assert len(calls) == len(cases)


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKERS)
async def test_a_retry_waits_for_its_timed_out_thread(ritornello_server, client, kind):
    client.set_policy("job", max_attempts=0)
    calls = []
    released = threading.Event()

    def work(_session):
        calls.append(released.is_set())
        released.wait(PATIENCE_S)
        return "exported"

    def has_waited():
        return any("earlier attempt" in end.reason for end in client.get(job.id).history)

    job = client.new("job", after=0)
    async with working(kind, ritornello_server, work, handler_timeout_s=0.3):
        try:
            await until(lambda: has_waited() or len(calls) > 1)
        finally:
            released.set()
        assert (await end_of(client, job.id)).phase == "done"
    assert calls.count(False) == 1


@pytest.mark.parametrize("text", ["2027-01-10", "1.2.3", "007"])
def test_text_that_only_looks_like_a_number_is_kept(ritornello_server, text):
    app = ritornello.sync.App()
    finish = app.handler("job")(lambda _session, _payload: Finish(text))
    with ritornello_server.run(app) as running:
        job = finish.new(1)
        running.advance(0)
        assert app.client().get(job.id).phase == "done"


def test_another_error_after_a_caught_refusal_is_retried(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("job")
    def handle(session, _payload: int) -> int:
        if session.attempts == 1:
            with pytest.raises(LimitExceeded):
                session.store("4000d")
            raise ConnectionError
        return session.attempts

    with ritornello_server.run(app):
        assert handle.new(1).result() == 2
