"""An app with a batch handler, in both styles."""

import threading
from collections.abc import Sequence
from dataclasses import dataclass

import pytest

import ritornello.sync
from ritornello import Remove
from tests.sdk.apps import connections_of
from tests.support.waiting import until


@dataclass
class Event:
    number: int


@pytest.fixture
def app(ritornello_server):
    app = ritornello.sync.App(ritornello_server.url)
    yield app
    connections_of(app).close()


@pytest.fixture(params=[True, False], ids=["async", "sync"])
def define(request, app):
    """Registers `handle(sessions, numbers)` for `events`. It can return an `Event` to wait for."""

    def define(handle, **options):
        async def insert_async(sessions, events: list[Event]):
            verdict = handle(sessions, [event.number for event in events])
            if isinstance(verdict, threading.Event):
                await until(verdict.is_set)
                return Remove()
            return verdict

        def insert_sync(sessions, events: Sequence[Event]):
            verdict = handle(sessions, [event.number for event in events])
            if isinstance(verdict, threading.Event):
                verdict.wait(60)
                return Remove()
            return verdict

        options = {"batch": 100, "max_attempts": 3, "jitter_permille": 0, **options}
        if request.param:
            return app.aio.handler("events", **options)(insert_async)
        return app.handler("events", **options)(insert_sync)

    return define


def fill(app, count):
    for start in range(0, count, 100):
        with app.client().txn() as txn:
            for number in range(start, min(start + 100, count)):
                txn.new("events", Event(number), key=str(number), after=0)
