"""A few bad sessions harm neither a worker nor other sessions."""

import asyncio
import sys
from contextlib import asynccontextmanager, suppress

import pytest

import ritornello.sync
from ritornello import Finish, NoVerdictWarning, TooManyFailures, Worker, WorkerOptions
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
async def client(ritornello_server):
    async with ritornello_server.client() as client:
        await client.set_policy("job", repeat_ms=0)
        yield client


@pytest.mark.parametrize(
    ("sessions", "options", "stops"),
    [(20, {}, False), (20, {"failures_max": 100}, True), (120, {}, True)],
)
async def test_the_default_limit_counts_different_sessions(client, sessions, options, stops):
    await asyncio.gather(*(client.new("job", after=0) for _ in range(sessions)))
    worker = Worker(client, concurrency=sessions, options=WorkerOptions(**options))

    @worker.handler("job")
    async def fail(session):
        if session.attempts == 20:
            worker.stop()
        raise ConnectionError

    if stops:
        with pytest.raises(TooManyFailures, match="100 sessions failed in a row"):
            await worker.run()
    else:
        await worker.run()
        assert sum([view.attempts async for view in client.list("job")]) > 100


def test_repeated_exits_park_their_session(ritornello_sync_client):
    client = ritornello_sync_client
    client.set_policy("job", repeat_ms=0, max_attempts=2)
    created = client.new("job", after=0)
    ends = []
    for _ in range(3):
        worker = ritornello.sync.Worker(client, concurrency=1)
        worker.handler("job")(lambda _: sys.exit(2))
        with pytest.raises(SystemExit):
            worker.run()
        view = client.get(created.id)
        ends.append((view.phase, view.attempts))
    assert ends == [("ready", 0), ("ready", 1), ("parked", 2)]


@pytest.mark.parametrize(
    ("status", "change", "phase"),
    [
        (0, "append", "done"),
        (None, "append", "done"),
        (2, "append", "parked"),
        (0, "replace", "parked"),  # the same data again is no progress
    ],
)
def test_a_clean_exit_after_progress_is_no_failure(ritornello_sync_client, status, change, phase):
    client = ritornello_sync_client
    client.set_policy("job", repeat_ms=0, max_attempts=3)
    created = client.new("job", after=0)

    def do_one_part(session):
        if len(session.chunks) == 6:
            worker.stop()
            return Finish("complete", keep="1h")
        getattr(session, change)("part")
        sys.exit(status)

    while client.get(created.id).phase == "ready":
        worker = ritornello.sync.Worker(client, concurrency=1)
        worker.handler("job")(do_one_part)
        with suppress(SystemExit):
            worker.run()
    assert client.get(created.id).phase == phase


async def test_a_last_attempt_without_a_verdict_is_reported_as_parked(client):
    await client.set_policy("job", max_attempts=1)
    with pytest.warns(NoVerdictWarning, match="so it is parked"):
        async with await client.new("job"):
            pass


async def lose_workers(server, client, times):
    """Create two sessions, and let their leases expire."""
    server.clock.freeze()
    for _ in range(2):
        await client.new("job", after=0)
    for _ in range(times):
        held = await client.acquire_many("job", 2, wait=50)
        server.clock.advance(100, heartbeats=False)
        await until(lambda: all(session.is_lost for session in held))  # noqa: B023


@asynccontextmanager
async def endless_handlers(client):
    """Run a worker. Yields the ids of the sessions that its middleware has seen."""
    begun = []
    worker = Worker(client, options=WorkerOptions(grace_s=0, failures_max=1))

    @worker.middleware
    async def note(session, handle):
        begun.append(session.id)
        return await handle(session)

    @worker.handler("job")
    async def wait(_):
        await asyncio.Event().wait()

    task = asyncio.create_task(worker.run())
    try:
        yield begun
    finally:
        worker.stop()
        await task


async def test_a_plain_worker_isolates_nothing_before_the_last_attempt(ritornello_server, client):
    await client.set_policy("job", max_attempts=5)
    await lose_workers(ritornello_server, client, 3)
    async with endless_handlers(client) as begun:
        await until(lambda: len(begun) == 2)


async def test_a_last_attempt_is_isolated_for_ten_minutes(ritornello_server, client, caplog):
    await client.set_policy("job", max_attempts=2)
    await lose_workers(ritornello_server, client, 1)
    async with endless_handlers(client) as begun, asyncio.timeout(60):
        since_ms = ritornello_server.clock.now_ms
        while len(begun) < 2:
            if (await client.theme("job")).stored:  # a session was handed back
                ritornello_server.clock.advance(60)
        assert 600_000 <= ritornello_server.clock.now_ms - since_ms <= 720_000
    assert caplog.text.count("for ten minutes at most") == 1


async def test_an_earlier_workers_hand_backs_count_towards_the_ten_minutes(
    ritornello_server, client
):
    await client.set_policy("job", max_attempts=2)
    await lose_workers(ritornello_server, client, 1)
    reason = "it waits for a process without another session whose worker has died"
    first, second = await client.acquire_many("job", 2, wait=50)
    await first.store(0, cause="shutdown")
    await second.store(600, cause="shutdown", reason=reason)
    ritornello_server.clock.advance(600)
    async with client.take(second.id) as again:
        await again.store(1, cause="shutdown", reason=reason)

    async with endless_handlers(client) as begun:
        await until(lambda: begun)
        ritornello_server.clock.advance(2)
        await until(lambda: len(begun) == 2)
