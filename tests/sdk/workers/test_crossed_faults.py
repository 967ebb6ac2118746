"""Two workers with `prefetch` and a batch handler, under faults that a seed decides.

Each session is handled, groups keep their order, only hopeless sessions are parked, and in the end
both workers still have all their slots.
"""

import asyncio
import random
import subprocess
import sys
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from itertools import pairwise
from urllib.parse import urlsplit

import pytest

import ritornello
from tests.api.processes import processes
from tests.sdk.proxy import proxy
from tests.support.profiles import IS_LONG, SEED
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.live, pytest.mark.slow]

CONCURRENCY = 3
ROUND_SESSIONS = 120  # for each theme
FAULTS = ["kill", "stop", "cut", "cut", "transfer", "kill the leader"]
THEMES = ("single", "batch")

# A key is "<theme>-<number>-<behaviour>". The log is shared, so it has the order of all events.
PROGRAM = """
import asyncio, logging, os, signal, sys, time
import ritornello, ritornello.sync
from ritornello import Remove, WorkerOptions

ritornello.transport.prefetch._PAUSE_S = 0.1  # or the first fault would end all prefetching

style, concurrency, prefetch, batch, *urls = sys.argv[1:]
logging.basicConfig(level="WARNING")
log = os.open("log", os.O_WRONLY | os.O_APPEND)
app = (ritornello.sync.App if style == "sync" else ritornello.App)(urls)
POLICY = dict(timeout=2, max_attempts=20, repeat_ms=0, lease_ms=3000, in_order=1)

def note(event, sessions):
    os.write(log, "".join(f"{event} {session.key}\\n" for session in sessions).encode())

def work(sessions):
    note("begun", sessions)
    for session in sessions:
        behaviour = session.key.split("-")[-1]
        if behaviour == "hopeless" or (behaviour == "raises" and session.attempts == 1):
            raise KeyError
        if behaviour == "slow" or (behaviour == "hangs" and session.attempts == 1):
            yield 0.4 if behaviour == "slow" else 3600
        while behaviour == "probe" and not os.path.exists("released"):
            yield 0.05
    note("done", sessions)

def handle_sync(sessions):
    for pause_s in work(sessions if isinstance(sessions, list) else [sessions]):
        time.sleep(pause_s)
    return Remove()

async def handle_async(sessions):
    for pause_s in work(sessions if isinstance(sessions, list) else [sessions]):
        await asyncio.sleep(pause_s)
    return Remove()

handle = handle_async if style == "async" else handle_sync
handler = app.sync.handler if style == "mixed" else app.handler
handler("single", **POLICY)(handle)
handler("batch", batch=int(batch), linger=0.01, **POLICY)(handle)
handler("probe", lease_ms=3000)(handle)

options = WorkerOptions(
    concurrency=int(concurrency), prefetch=int(prefetch), grace_s=0.2, failures_max=None
)
running = app.worker(options=options).run(handle_signals=True)
if running is not None:
    asyncio.run(running)
"""


class Scene:
    """A cluster, its workers, and what they have logged."""

    def __init__(self, chance, directory, cluster, client, proxies):
        self.chance = chance
        self.directory = directory
        self.cluster = cluster
        self.client = client
        self.proxies = proxies
        self.workers = []
        self.groups = defaultdict(list)
        self.keys = []

    def start_worker(self):
        choice = self.chance.choice
        options = [
            choice(["async", "sync", "mixed"]),
            CONCURRENCY,
            choice([4, 64]),
            choice([5, 50]),
        ]
        urls = [f"http://127.0.0.1:{one.port}" for one in self.proxies]
        command = [sys.executable, "program.py", *map(str, options), *urls]
        self.workers.append(subprocess.Popen(command, cwd=self.directory))  # noqa: S603 - our own

    def kill_workers(self):
        for worker in self.workers:
            worker.kill()
            worker.wait()

    def events(self):
        assert [worker.poll() for worker in self.workers] == [None] * len(self.workers)
        return (self.directory / "log").read_text().split("\n")[:-1]

    async def add_sessions(self):
        weights = {"quick": 200, "raises": 4, "slow": 1, "hangs": 0.5, "hopeless": 0.5}
        for theme in THEMES:
            async with self.client.txn(timeout=PATIENCE_S) as txn:
                for behaviour in self.chance.choices(
                    [*weights], [*weights.values()], k=ROUND_SESSIONS
                ):
                    key = f"{theme}-{len(self.keys)}-{behaviour}"
                    self.keys.append(key)
                    group = key
                    if behaviour != "hopeless" and self.chance.random() < 0.3:
                        group = str(self.chance.randrange(5))
                        self.groups[theme, group].append(key)
                    txn.new(theme, key=key, group=group, after=0)

    async def cause(self, fault):
        match fault:
            case "kill" | "stop":
                worker = self.workers[self.chance.randrange(2)]
                worker.kill() if fault == "kill" else worker.terminate()
                await until(lambda: worker.poll() is not None)
                assert worker.returncode in {0, -9, -15}  # it may not have its signal handler yet
                self.workers.remove(worker)
                self.start_worker()
            case "cut":
                for one in self.proxies:
                    one.drop()
            case "transfer":
                with suppress(ritornello.RitornelloError):  # an election may be under way
                    await self.client.transfer()
            case "kill the leader":
                leader = (await self.client.cluster(timeout=PATIENCE_S)).leader or "node-1"
                await self.cluster.kill(leader)
                await self.cluster.restart(leader)
                await self.cluster.wait_until_ready()

    async def run_round(self, fault):
        """Add sessions, and cause a fault while the workers are busy with them."""
        await self.add_sessions()
        added = {f"begun {key}" for key in self.keys[-2 * ROUND_SESSIONS :]}
        count = self.chance.randrange(1, ROUND_SESSIONS)
        await until(lambda: len(added.intersection(self.events())) >= count)
        await self.cause(fault)

    async def until_drained(self):
        async with asyncio.timeout(2 * PATIENCE_S):
            for theme in THEMES:
                while True:
                    view = await self.client.theme(theme, timeout=PATIENCE_S)
                    if not view.ready + view.active + view.stored:
                        break
                    self.events()
                    await asyncio.sleep(0.05)

    async def check_sessions(self):
        first = {event: place for place, event in reversed([*enumerate(self.events())])}
        hopeless = {key for key in self.keys if key.endswith("hopeless")}
        left = {view.key: view.phase for theme in THEMES async for view in self.client.list(theme)}
        assert left == dict.fromkeys(hopeless, "parked")
        for key in self.keys:
            assert f"{'begun' if key in hopeless else 'done'} {key}" in first
        for keys in self.groups.values():
            for earlier, later in pairwise(keys):
                assert first[f"done {earlier}"] < first[f"begun {later}"]

    async def check_slots(self):
        probes = [f"{number}-probe" for number in range(2 * CONCURRENCY)]
        for key in probes:
            await self.client.new("probe", key=key, after=0, timeout=PATIENCE_S)
        await until(lambda: {f"begun {key}" for key in probes} <= {*self.events()})
        (self.directory / "released").touch()


@pytest.mark.parametrize("seed", range(SEED, SEED + (20 if IS_LONG else 1)))
async def test_no_session_and_no_slot_is_lost(seed, tmp_path):
    chance = random.Random(seed)
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "log").touch()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster, *nodes = await enter(processes(tmp_path / "cluster", 3))
        proxies = [await enter(proxy(urlsplit(node.url).port)) for node in nodes]
        client = await enter(ritornello.Client(cluster.urls))
        for theme in THEMES:
            await client.set_policy(theme, in_order=1, timeout=PATIENCE_S)

        scene = Scene(chance, tmp_path, cluster, client, proxies)
        stack.callback(scene.kill_workers)
        scene.start_worker()
        scene.start_worker()
        for fault in chance.sample(FAULTS, len(FAULTS)):
            await scene.run_round(fault)

        await scene.add_sessions()
        await scene.until_drained()
        await scene.check_sessions()
        await scene.check_slots()
