"""A session that is handed back before its handler begins is as if it had not been delivered.

The server's clock is frozen, so no session returns by its delay. Fresh work blocks its slot, so
the positions do not depend on load.
"""

# ruff: noqa: F811 - imported fixtures

import asyncio
import subprocess
from pathlib import Path

import pytest

import ritornello.sync
from ritornello import Remove, Worker
from ritornello.runs import records
from ritornello_state.records import UNSTARTED
from tests.sdk.app.kinds import THEME, lose_worker, start
from tests.sdk.app.suspects import Shop, client, each_noun, shop  # noqa: F401 - fixtures
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.programs import wait_for_line
from tests.sdk.functions.working import in_a_task
from tests.support.waiting import until, until_sync

pytestmark = pytest.mark.live

PROGRAM = """
import logging, os, sys
import ritornello
sys.path.append({root!r})
from tests.sdk.app.kinds import Kind

def work(key):
    logging.info("begun %s.", key)
    return 0 if int(key) < 10 and os.path.exists("crashed") else 600

app = ritornello.App()
{kind!r}.define(app, work, max_attempts=2)
"""


@pytest.fixture(autouse=True)
def frozen_clock(ritornello_server):
    ritornello_server.clock.freeze()


@pytest.fixture
def run(kind, ritornello_server, tmp_path):
    root = str(Path(__file__).parents[3])
    (tmp_path / "shop.py").write_text(PROGRAM.format(root=root, kind=kind))
    shell = Shell(ritornello_server.url)
    return lambda: shell.begin("run", "shop", cwd=tmp_path, stderr=subprocess.STDOUT)


def begun(process, count):
    """The next jobs that begin in a worker, sorted."""
    return sorted(int(wait_for_line(process, r"begun (\d+)\.")[1]) for _ in range(count))


def test_client_and_state_agree_on_the_marker():
    assert records.UNSTARTED == UNSTARTED


def test_the_sessions_of_a_killed_worker_restart_first(run, client, tmp_path):
    for number in range(400):
        start(client, str(number))

    with run() as process:
        assert begun(process, 10) == [*range(10)]
        process.kill()
        until_sync(lambda: client.theme(THEME).ready == 400)

    (tmp_path / "crashed").touch()
    with run() as process:
        assert begun(process, 19) == [*range(19)]  # one slot has served all ten


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("has_hook", [False, True])
async def test_a_bare_worker_restarts_suspects_first(ritornello_server, client, is_async, has_hook):
    shop = Shop(None, ritornello_server.url, client)
    shop.client.set_policy(THEME, max_attempts=2)
    await asyncio.to_thread(shop.start_suspects, 10)
    await asyncio.to_thread(shop.start, "fresh", 30)

    def handle_sync(session):
        shop.begun.append(session.key)
        if session.attempts == 1:
            shop.gate.wait()
        return Remove()

    async def handle_async(session):
        shop.begun.append(session.key)
        await until(lambda: session.attempts > 1 or shop.gate.is_set())
        return Remove()

    async with ritornello_server.client() as async_client:
        worker = Worker(async_client) if is_async else ritornello.sync.Worker(shop.client)
        worker.handler(THEME)(handle_async if is_async else handle_sync)
        if has_hook:
            worker.on_handled(lambda _: None)
        running = asyncio.ensure_future(worker.run() if is_async else asyncio.to_thread(worker.run))
        try:
            await until(lambda: shop.count("suspect") == 10)
        finally:
            worker.stop()
            shop.gate.set()
            await running


@each_noun
@pytest.mark.parametrize("policy", [{"take_turns": 1}, {"in_order": 1}], ids=str)
def test_groups_keep_their_turn_and_their_order(shop, client, policy):
    client.set_policy(THEME, **policy)
    for name in ("suspect", "fresh"):
        for number in range(4):
            start(client, f"{name}-{number}", group=f"customer-{number}")
    lose_worker(client, 4)
    shop.start("fresh-others", 4, group="others")

    shop.slow = "fresh"
    with shop.working():
        until_sync(lambda: shop.count("suspect") == 4 and shop.count("fresh") >= 5)
    if "in_order" in policy:
        position = shop.begun.index
        assert all(position(f"suspect-{n}") < position(f"fresh-{n}") for n in range(4))


@each_noun
def test_urgent_work_goes_before_a_waiting_suspect(shop, client):
    shop.start_suspects(2, priority=5)
    with shop.working(concurrency=2):
        until_sync(lambda: shop.begun and client.theme(THEME).stored)
        start(client, "suspect-blocks-the-other-slot", priority=5)
        until_sync(lambda: len(shop.begun) == 2)
        shop.start("urgent", 20, priority=1)
        shop.gate.set()
        until_sync(lambda: len(shop.begun) == 23)
    assert shop.begun[2].startswith("urgent")


@each_noun
def test_a_paused_theme_starts_no_waiting_suspect(shop, client):
    shop.start_suspects(2)
    with shop.working():
        until_sync(lambda: shop.begun and client.theme(THEME).stored)
        client.pause_theme(THEME)
        shop.gate.set()
        until_sync(lambda: client.theme(THEME).ready)
        assert len(shop.begun) == 1


@each_noun
def test_a_rescheduled_suspect_is_not_woken(shop, client):
    jobs = shop.start_suspects(2)
    with shop.working():
        until_sync(lambda: shop.begun and client.theme(THEME).stored)
        running, waiting = jobs if shop.begun == ["suspect-0"] else jobs[::-1]
        due_ms = client.store(waiting, "1d").due_ms
        shop.gate.set()
        assert client.get(running, wait=50).phase == "done"
        assert client.get(start(client, "fresh"), wait=50).phase == "done"
    assert client.get(waiting).due_ms == due_ms


@each_noun
def test_a_waiting_suspect_uses_no_start_of_the_rate_limit(shop, client, ritornello_server):
    shop.start_suspects(2)
    shop.start("fresh", 5)
    client.set_policy(THEME, max_starts_per_minute=1)
    with shop.working(max_starts_per_minute=1):
        until_sync(lambda: shop.begun)
        for minutes in (1, 2, 3):
            ritornello_server.clock.advance(60)
            until_sync(lambda: shop.count("fresh") >= minutes)  # noqa: B023
        assert shop.count("fresh") == 3


@each_noun
def test_waiting_suspects_come_first_after_a_stop(shop, client, ritornello_server):
    shop.start_suspects(4)
    with shop.working() as worker:
        until_sync(lambda: shop.begun and client.theme(THEME).stored == 3)
        worker.stop()
    assert len(shop.begun) == 1

    ritornello_server.clock.advance(0.5)
    shop.start("fresh", 5)
    ritornello_server.clock.advance(1)
    with shop.working(concurrency=1):
        until_sync(lambda: len(shop.begun) == 9)
    assert all(key.startswith("suspect") for key in shop.begun[:4])


@each_noun
def test_a_second_crash_counts_only_against_the_suspect_that_runs(run, client):
    jobs = [start(client, str(number)) for number in range(4)]
    lose_worker(client, 4)
    with run() as process:
        (running,) = begun(process, 1)
        until_sync(lambda: client.theme(THEME).stored == 3)
        process.kill()
        until_sync(lambda: client.theme(THEME).active == 0)
    assert [client.get(job).attempts for job in jobs] == [1 + (n == running) for n in range(4)]


async def test_sessions_that_a_stop_returns_keep_their_position(ritornello_server, client):
    jobs = [start(client, str(number)) for number in range(10)]

    async def handle(_):
        pytest.fail("the worker was stopped before")

    async with ritornello_server.client() as async_client:
        for _ in range(8):  # more often than an interrupted session keeps its position
            ritornello_server.clock.advance(1)
            worker = Worker(async_client, concurrency=2)
            worker.handler(THEME)(handle)
            async with in_a_task(worker):
                await asyncio.sleep(0)
                until_sync(lambda: client.theme(THEME).active == 2)  # blocks the worker's loop
            await until(lambda: client.theme(THEME).active == 0)

    with client.acquire(THEME) as session:
        assert (session.id, session.attempts) == (jobs[0], 1)
        assert [end.reason for end in session.history] == [UNSTARTED]
        session.remove()
