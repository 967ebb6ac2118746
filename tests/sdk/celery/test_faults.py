"""Three nodes and a worker of each pool, which are killed and frozen while tasks are sent."""

import itertools
import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.sdk.celery.conftest import broker_url
from tests.support.profiles import SEED
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.live, pytest.mark.long, pytest.mark.timeout(900)]

THEME = "celery.celery"
POOLS = ("prefork", "threads", "gevent", "solo")
LEASE_S = 4
PLACES = 3
FAULTS = ("leader", "worker", "leader and worker", "frozen leader", "frozen worker", "majority") * 2


def send(app, is_over):
    names = []
    for number in itertools.count():
        if is_over.wait(0.02):
            break
        task = ("early", "late")[number % 2]
        app.send_task(task, [f"{task}-{number}"], {"seconds": 0.1})
        names.append(f"{task}-{number}")
    return names


@pytest.mark.parametrize("seed", [SEED])
def test_no_late_task_is_lost_and_no_other_runs_twice(ritornello_cluster, make_app, shop, seed):
    chance = random.Random(seed)
    cluster = ritornello_cluster()
    url = broker_url(*cluster.urls)
    client = cluster.sync_client()
    client.set_policy(THEME, lease_ms=LEASE_S * 1000, repeat_cap_ms=1000)
    workers = {pool: shop.start(url, pool, PLACES) for pool in POOLS}
    victims = itertools.cycle(chance.sample(POOLS, len(POOLS)))
    is_over = threading.Event()

    def replace_worker():
        pool = next(victims)
        shop.kill(workers[pool])
        workers[pool] = shop.start(url, pool, PLACES)

    def cause(fault):
        leader = cluster.leader()
        match fault:
            case "leader":
                cluster.restart(leader)
            case "worker":
                replace_worker()
            case "leader and worker":  # the worker dies while its acknowledgements wait
                cluster.kill(leader)
                time.sleep(0.3)
                replace_worker()
                cluster.restart(leader)
            case "frozen leader":
                cluster.pause(leader)
                time.sleep(LEASE_S)
                cluster.go_on(leader)
            case "frozen worker":
                worker = workers[chance.choice(POOLS)]
                os.killpg(worker.pid, signal.SIGSTOP)
                time.sleep(2 * LEASE_S)
                os.killpg(worker.pid, signal.SIGCONT)
            case "majority":
                cluster.kill(leader)
                cluster.kill(leader - 1)
                time.sleep(LEASE_S)
                cluster.restart(leader)
                cluster.restart(leader - 1)

    with ThreadPoolExecutor() as threads:
        sender = threads.submit(send, make_app(url), is_over)
        try:
            for fault in chance.sample(FAULTS, len(FAULTS)):
                time.sleep(chance.uniform(1, 3))
                cause(fault)
        finally:
            is_over.set()
    until_sync(lambda: not list(client.list(THEME)))
    for worker in workers.values():
        worker.terminate()
    assert [one.wait(60) for one in workers.values()] == [0] * len(POOLS)

    counts = Counter(shop.log)
    early = [one for one in sender.result() if one.startswith("early")]
    late = [one for one in sender.result() if one.startswith("late")]
    print("early", Counter(map(counts.get, early)), "late", Counter(map(counts.get, late)))  # noqa: T201
    assert len(late) > 100
    assert [one for one in late if not counts[f"{one} ended"]] == []
    assert [one for one in early if counts[one] > 1] == []
    killed = len(shop.workers) - len(POOLS)
    assert sum(not counts[f"{one} ended"] for one in early) <= killed * PLACES
