"""Jobs that are suspected of having crashed their worker."""

from contextlib import contextmanager
from threading import Event

import pytest

import ritornello.sync
from tests.sdk.app.kinds import KINDS, lose_worker, start
from tests.sdk.apps import connections_of
from tests.sdk.functions.working import in_background

each_noun = pytest.mark.parametrize("kind", KINDS[::2], ids=str)


@pytest.fixture
def client(ritornello_sync_client):
    return ritornello_sync_client


class Shop:
    """Jobs in their last attempt after one crash. Jobs with the `slow` name wait for the gate."""

    def __init__(self, kind, url, client):
        self.kind = kind
        self.url = url
        self.client = client
        self.gate = Event()
        self.slow = "suspect"
        self.begun = []

    def start(self, name, count, **fields):
        return [start(self.client, f"{name}-{number}", **fields) for number in range(count)]

    def start_suspects(self, count, **fields):
        jobs = self.start("suspect", count, **fields)
        lose_worker(self.client, count)
        return jobs

    def count(self, name):
        return sum(key.startswith(name) for key in self.begun)

    def _work(self, key):
        self.begun.append(key)
        return self.gate if key.startswith(self.slow) else 0

    @contextmanager
    def working(self, concurrency=10, **options):
        app = ritornello.sync.App(self.url)
        self.kind.define(app, self._work, max_attempts=2, **options)
        worker = app.worker(concurrency=concurrency)
        with connections_of(app), in_background(worker):
            try:
                yield worker
            finally:
                self.gate.set()


@pytest.fixture
def shop(kind, ritornello_server, client):
    return Shop(kind, ritornello_server.url, client)
