"""How many commits a handled session needs, and what saving one must not change."""

import asyncio
import random
import sys
from contextlib import asynccontextmanager, closing
from itertools import count

import aiohttp
import pytest

import ritornello
import ritornello.sync
from ritornello import Finish, Remove, Store
from tests.sdk.app.commits import Commits, fill
from tests.sdk.apps import connections_of
from tests.support.profiles import IS_LONG, SEED
from tests.support.waiting import until

pytestmark = pytest.mark.live

PROGRAM = """
import ritornello
app = ritornello.App({url!r})

@app.handler("job")
async def job(session):
    return ritornello.Remove()
"""
BARE = ["async worker", "sync worker"]
IN_APP = ["async handler", "sync handler", "async function", "sync function", "mixed handler"]


@asynccontextmanager
async def working(node, kind, handle=lambda _: Remove(), *, concurrency=1, prepare=None):
    """Run a worker for the theme `job`. `prepare` gets the worker first."""

    async def handle_async(session):
        return handle(session)

    async def function_async():
        pass

    def function_sync():
        pass

    style, noun = kind.split()
    app = ritornello.App(node.url)
    is_async = style == "async"
    async with ritornello.Client(node.url) as client:
        if kind == "async worker":
            owner = ritornello.Worker(client, concurrency=concurrency)
        elif kind == "sync worker":
            sync_client = ritornello.sync.Client._beside(client)
            owner = ritornello.sync.Worker(sync_client, concurrency=concurrency)
        else:
            owner = app.aio if is_async else app.sync

        if noun == "function":
            owner.function(name="job")(function_async if is_async else function_sync)
        else:
            owner.handler("job")(handle_async if is_async else handle)
        if style == "mixed":
            app.aio.handler("other")(handle_async)

        worker = owner if noun == "worker" else owner.worker(concurrency)
        if prepare is not None:
            prepare(worker)
        task = asyncio.create_task(worker.run() if is_async else asyncio.to_thread(worker.run))
        try:
            yield task
        finally:
            worker.stop()
            await task
            await asyncio.to_thread(connections_of(app).close)


@pytest.mark.parametrize("kind", BARE + IN_APP)
async def test_a_session_of_a_backlog_needs_one_commit(node, client, kind):
    await fill(client, 10)
    await fill(client, 10, "other" if "mixed" in kind else "job")
    commits = Commits(node)
    async with working(node, kind):
        await until(lambda: commits.ended == 20)
    assert commits.count == 1 + 20


@pytest.mark.parametrize(("flags", "expected"), [((), 1 + 10), (("--isolate",), 2 * 10)])
async def test_the_command_prefetches_unless_it_isolates(node, client, tmp_path, flags, expected):
    (tmp_path / "jobs.py").write_text(PROGRAM.format(url=node.url), "utf-8")
    await fill(client, 10)
    commits = Commits(node)
    command = (sys.executable, "-m", "ritornello", "run", "jobs:app", "--concurrency", "1")
    process = await asyncio.create_subprocess_exec(*command, *flags, cwd=tmp_path)
    try:
        await until(lambda: commits.ended == 10 or process.returncode)
    finally:
        process.terminate()
        await process.wait()
    assert commits.count == expected


@pytest.mark.parametrize("kind", BARE)
async def test_concurrent_handlers_share_their_commits(node, client, kind):
    await fill(client, 300)
    commits = Commits(node)
    async with working(node, kind, concurrency=10):
        await until(lambda: commits.ended == 300)
    assert commits.count <= 150  # 31 at best. The scheduler decides which verdicts share a frame


@pytest.mark.parametrize("epoch", [1, 9], ids=["accepted", "rejected"])
async def test_the_responses_to_a_verdict_and_its_credit_share_a_frame(node, client, epoch):
    session = await client.new("job", after=0)
    credit = {"op": "credit", "themes": ["job"], "count": 1}
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"{node.url}/v1/operate", protocols=["ritornello.json.v1"]) as socket,
    ):
        await socket.send_json({**credit, "seq": 1})
        while '"epoch"' not in await socket.receive_str():
            pass

        verdict = {"op": "remove", "id": session.id, "epoch": epoch}
        await socket.send_json([{**verdict, "seq": 2}, {**credit, "seq": 3}])
        assert {response.get("seq") for response in await socket.receive_json()} >= {2, 3}


async def test_an_idle_worker_gets_a_session_in_the_commit_that_creates_it(node, client):
    async def transact():
        async with client.txn() as txn:
            txn.new("job", after=0)

    async def post(path, **body):
        async with aiohttp.request("POST", f"{node.url}/v1/{path}", **body) as response:
            assert response.ok, await response.text()

    new = {"op": "new", "theme": "job", "repeat_after": 0}
    keys = map(str, count())
    ways = {
        "new": lambda: client.new("job", after=0),
        "txn": transact,
        "send": lambda: client.send(("job", next(keys)), "go", start=b""),
        "send to a result": lambda: client.send(("job", "0"), "go", start=b""),
        "HTTP": lambda: post("themes/job/sessions", json={"repeat_after": 0}),
        "HTTP, 0": lambda: post("themes/job/sessions?repeat_after=0", data=b"x"),
        "HTTP, 0s": lambda: post("themes/job/sessions?repeat_after=0s", data=b"x"),
        "HTTP, past": lambda: post("themes/job/sessions?repeat_after=2001-01-01T00:00Z", data=b"x"),
        "HTTP, txn": lambda: post("txn", json={"operations": [new]}),
        "HTTP, send": lambda: post("themes/job/keys/b/send", json={"name": "go", "start": ""}),
        "HTTP, run": lambda: post("functions/job/runs", json={}),
        "HTTP, run with a key": lambda: post("functions/job/runs", json={"key": next(keys)}),
    }

    def handle(session):
        session.receive()
        return Finish(keep="1d")

    async def count_commits(create):
        await until(lambda: len(node.front.waiters))
        commits = Commits(node)
        await create()
        await until(lambda: commits.ended)
        return commits.count

    async with working(node, "async worker", handle):
        for name, create in ways.items():
            # A timer of the node can begin a batch between the session and the Acquire.
            assert min([await count_commits(create) for _ in range(3)]) == 2, name


@pytest.mark.parametrize("kind", BARE)
@pytest.mark.parametrize("seed", range(SEED, SEED + (30 if IS_LONG else 2)))
async def test_priorities_and_fifo_order_hold_while_handlers_stop_workers(node, client, kind, seed):
    chance = random.Random(seed)
    jobs = [(chance.randrange(3), number, chance.randint(1, 3)) for number in range(12)]
    for priority, number, _ in jobs:
        await client.new("job", key=str(number), priority=priority, after=0)
    calls = []
    workers = []

    def handle(session):
        calls.append((int(session.key), session.attempts))
        if chance.random() < 0.2 or len(calls) == len(expected):
            workers[-1].stop()
        _, _, attempts = jobs[int(session.key)]
        return Store(after=0) if session.attempts < attempts else Remove()

    expected = [(number, 1 + retry) for _, number, attempts in jobs for retry in range(attempts)]
    while len(calls) < len(expected):
        async with working(node, kind, handle, prepare=workers.append) as task:
            await task

    assert sorted(calls) == expected
    priorities = [jobs[number][0] for number, _ in calls]
    assert priorities == sorted(priorities)
    # The order of retries depends on the Ticks, because equal due times are sorted by id.
    assert [jobs[number] for number, attempt in calls if attempt == 1] == sorted(jobs)


@pytest.mark.parametrize("kind", BARE)
async def test_groups_take_turns_although_a_hook_stops_each_worker(node, client, kind):
    await client.set_policy("job", take_turns=1)
    for group in "aabb":
        await client.new("job", group, group=group, after=0)
    groups = []

    def handle(session):
        groups.append(session.data.decode())
        return Remove()

    def add_hook(worker):
        worker.on_handled(lambda _: worker.stop())

    for _ in range(4):
        async with working(node, kind, handle, prepare=add_hook) as task:
            await task
    assert groups == [*"abab"]


async def test_a_thread_with_a_running_loop_passes_its_slot_to_an_async_handler(
    node, client, monkeypatch
):
    monkeypatch.setenv("PYTHONASYNCIODEBUG", "1")  # new loops refuse calls from other threads
    for priority, theme in enumerate(["job", "other"] * 5):
        await client.new(theme, priority=priority, after=0)
    commits = Commits(node)

    def handle(session):
        if isinstance(session, ritornello.sync.Session):
            asyncio._set_running_loop(foreign)
        return Remove()

    with closing(asyncio.new_event_loop()) as foreign:
        async with working(node, "mixed handler", handle):
            await until(lambda: commits.ended == 10)
