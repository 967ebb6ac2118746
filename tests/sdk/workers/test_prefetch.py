"""The option `prefetch`: what it saves, its two bounds, and when it stays off."""

import asyncio
import json
import threading
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

import ritornello
import ritornello.sync
from ritornello import Remove, Store, WorkerOptions
from ritornello.transport import prefetch, slots
from tests.sdk.app.commits import Commits, fill
from tests.support.waiting import until

pytestmark = pytest.mark.live

PREFETCH = 20


@pytest.fixture(params=[True, False], ids=["async", "sync"])
def is_async(request):
    return request.param


@pytest.fixture(autouse=True)
def _ignore_load(monkeypatch):
    """On a busy machine, every handler would count as slow."""
    monkeypatch.setattr(prefetch, "WAIT_MAX_S", 600)
    monkeypatch.setattr(prefetch, "_WINDOW_S", 600)


@asynccontextmanager
async def working(node, is_async, handle, *, concurrency=1, prepare=None, **options):
    """Run a worker for the theme `job`. `handle` can return an `Event` to wait for."""

    async def handle_async(session):
        verdict = handle(session)
        if not isinstance(verdict, threading.Event):
            return verdict
        await until(verdict.is_set)
        return Remove()

    def handle_sync(session):
        verdict = handle(session)
        if not isinstance(verdict, threading.Event):
            return verdict
        verdict.wait(60)
        return Remove()

    options = WorkerOptions(concurrency=concurrency, **{"prefetch": PREFETCH, **options})
    async with ritornello.Client(node.url) as client:
        if is_async:
            worker = ritornello.Worker(client, options=options)
        else:
            worker = ritornello.sync.Worker(ritornello.sync.Client._beside(client), options=options)
        worker.handler("job")(handle_async if is_async else handle_sync)
        if prepare is not None:
            prepare(worker)
        worker.task = asyncio.create_task(
            worker.run() if is_async else asyncio.to_thread(worker.run)
        )
        try:
            yield worker
        finally:
            worker.stop()
            await asyncio.wait([worker.task])
        if not isinstance(worker.task.exception(), ritornello.TooManyFailures):
            await worker.task


class Blocker:
    """A handler that removes sessions, and blocks at the one with the key `block`."""

    def __init__(self):
        self.keys = []
        self.release = threading.Event()

    def __call__(self, session):
        self.keys.append(session.key)
        return self.release if session.key == "block" else Remove()

    async def fill(self, client, after=100, data=b""):
        self.expected = [*map(str, range(100)), "block", *(f"late-{n}" for n in range(after))]
        for key in self.expected:
            await client.new("job", data if "late" in key else b"", key=key, after=0)

    async def until_blocked(self, node, active):
        """Wait until the first 100 sessions are removed, and this many others are active."""
        ready = len(self.expected) - 101 - (active - 1)

        def is_blocked():
            theme = theme_in(node)
            return (theme.active, theme.ready) == (active, max(ready, 0))

        await until(lambda: "block" in self.keys and is_blocked())


def theme_in(node):
    return node.front.gateway.theme(ritornello.fields.theme_of("job"))


async def test_a_backlog_needs_few_commits(node, client, is_async):
    await fill(client, 1000)
    commits = Commits(node)
    async with working(node, is_async, lambda _: Remove(), prefetch=100):
        await until(lambda: commits.ended == 1000)
    assert commits.count <= 500  # about 20, if the scheduler lets verdicts share their frames


async def test_results_are_merged_and_stay_with_their_sessions(node, client, is_async):
    def result_of(key):
        return {"key": key, "padding": "x" * (30_000 if key.endswith("99") else 0)}

    def handle(session):
        return Remove() if session.key.endswith("0") else result_of(session.key)

    keys = [*map(str, range(200))]
    await asyncio.gather(*(client.new("job", key=key, after=0) for key in keys))
    merged = []
    node.front.gateway.watchers.append(
        Mock(on_applied=lambda applied: merged.append(applied.merged_count))
    )
    async with working(node, is_async, handle, concurrency=10, prefetch=100):
        await until(lambda: not theme_in(node).ready and not theme_in(node).active)

    kept = [key for key in keys if not key.endswith("0")]
    views = await asyncio.gather(*(client.get(("job", key)) for key in kept))
    assert [json.loads(view.chunks[0]) for view in views] == [*map(result_of, kept)]
    assert {(view.phase, view.attempts) for view in views} == {("done", 1)}
    assert sum(merged) > 0


async def test_an_urgent_session_is_overtaken_only_by_prefetched_ones(node, client, is_async):
    blocker = Blocker()
    await blocker.fill(client)
    async with working(node, is_async, blocker):
        await blocker.until_blocked(node, active=1 + PREFETCH)
        await client.new("job", key="urgent", priority=0, after=0)
        blocker.release.set()
        await until(lambda: len(blocker.keys) == 202)

    assert blocker.keys.index("urgent") == blocker.keys.index("block") + 1 + PREFETCH
    assert [key for key in blocker.keys if key != "urgent"] == blocker.expected


async def test_a_crash_could_repeat_only_so_many_handlers(node, client, is_async):
    await fill(client, 1000)
    commits = Commits(node)
    unconfirmed = []
    active = []

    def handle(_):
        unconfirmed.append(len(unconfirmed) - commits.ended)
        active.append(theme_in(node).active)
        return Remove()

    async with working(node, is_async, handle):
        await until(lambda: commits.ended == 1000)
    assert 1 < max(unconfirmed) <= PREFETCH
    assert max(active) <= 1 + PREFETCH


@pytest.mark.parametrize("way", ["stop", "wait"])
async def test_unstarted_sessions_go_back_in_their_order(node, client, is_async, way):
    blocker = Blocker()
    await blocker.fill(client)
    async with working(node, is_async, blocker) as worker:
        await blocker.until_blocked(node, active=1 + PREFETCH)
        if way == "stop":
            worker.stop()
        else:
            worker._intake.consumer.slots.wait_max_s = 0
        await until(lambda: theme_in(node).active == 1)

        sessions = await client.acquire_many("job", 100)
        assert [session.key for session in sessions] == blocker.expected[101:]
        assert {(session.attempts, session.history[-1].cause) for session in sessions[:20]} == {
            (1, "shutdown")
        }
        await asyncio.gather(*(session.remove() for session in sessions))
        blocker.release.set()


async def test_waiting_sessions_have_a_limit_in_bytes(node, client, is_async, monkeypatch):
    monkeypatch.setattr(slots, "WAITING_BYTES_MAX", 2500)
    blocker = Blocker()
    await blocker.fill(client, after=30, data=bytes(1000))
    async with working(node, is_async, blocker):
        await blocker.until_blocked(node, active=1 + 3)
        blocker.release.set()
        await until(lambda: len(blocker.keys) == 131)
    assert blocker.keys == blocker.expected


async def test_slow_handlers_get_no_spare_sessions(node, client, is_async, monkeypatch):
    monkeypatch.setattr(prefetch, "WAIT_MAX_S", 1e-9)
    blocker = Blocker()
    await blocker.fill(client)
    async with working(node, is_async, blocker):
        await blocker.until_blocked(node, active=1)
        blocker.release.set()


async def test_a_quick_removal_passes_a_later_message_on(node, client, is_async):
    release = threading.Event()
    received = []

    def handle(session):
        received.append([message.name for message in session.receive()])
        return release

    await client.new("job", key="a", after=0)
    async with working(node, is_async, handle):
        await until(lambda: received)
        await client.send(("job", "a"), "later", start="")
        release.set()
        await until(lambda: len(received) == 2)
    assert received == [[], ["later"]]


async def test_groups_keep_their_order(node, client, is_async):
    await client.set_policy("job", in_order=1)
    for number in range(200):
        await client.new("job", key=str(number), group=str(number % 7), after=0)
    removed = []

    def handle(session):
        if session.attempts == 1 and int(session.key) % 3 == 0:
            return Store(0)
        removed.append(int(session.key))
        return Remove()

    async with working(node, is_async, handle, concurrency=3):
        await until(lambda: len(removed) == 200)
    for group in range(7):
        assert [number for number in removed if number % 7 == group] == [*range(group, 200, 7)]


@pytest.mark.parametrize(
    ("why", "expected"),
    [("max_attempts", 21), ("progress_ms", 11), ("max_active", 11), ("on_handled", 20)],
)
async def test_it_stays_off_and_says_why(node, client, is_async, why, expected, caplog):
    def add_hook(worker):
        if why == "on_handled":
            worker.on_handled(lambda _: None)

    if why != "on_handled":
        await client.set_policy("job", **{why: 1 if why == "max_attempts" else 600_000})
    await fill(client, 10)
    commits = Commits(node)
    async with working(node, is_async, lambda _: Remove(), prepare=add_hook):
        await until(lambda: commits.ended == 10)

    assert commits.count == expected
    [warning] = [text for text in caplog.messages if "prefetch is off" in text]
    assert why in warning


async def test_the_only_attempt_costs_one_more_commit(node, client, is_async):
    await client.set_policy("job", max_attempts=1)
    await fill(client, 10)
    commits = Commits(node)
    async with working(node, is_async, lambda _: Remove(), prefetch=0):
        await until(lambda: commits.ended == 10)
    assert commits.count == 1 + 2 * 10


async def test_the_session_of_a_dead_worker_never_waits(node, client, is_async):
    blocker = Blocker()
    await client.new("job", key="suspect", priority=0, after=0)
    suspect = await client.acquire("job")
    await blocker.fill(client, after=5)
    async with working(node, is_async, blocker):
        await blocker.until_blocked(node, active=2 + 5)
        await suspect.store(0, cause="failed", reason="the worker's process died")
        await until(lambda: theme_in(node).active == 1)
        blocker.release.set()
        await until(lambda: len(blocker.keys) == 107)
    assert blocker.keys[101:] == ["suspect", *blocker.expected[101:]]


@pytest.mark.parametrize("wrong", [-1, 16_385, True, "10", 1.5])
def test_a_wrong_number_is_refused(wrong):
    with pytest.raises(ValueError, match="a number of sessions from 0 to 16384"):
        WorkerOptions(prefetch=wrong)
