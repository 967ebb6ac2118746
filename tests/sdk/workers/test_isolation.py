"""What a handler does to its context, thread or memory does not reach other sessions."""

import asyncio
import decimal
import gc
import logging
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context

import pytest

import ritornello
import ritornello.sync
from ritornello import Remove, TooManyFailures, WorkerOptions
from ritornello.testing import LocalServer
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


LONG_S = 30
tenant = ContextVar("tenant", default="nobody")


def work(server: LocalServer, kind: str, handle, sessions: int) -> None:
    """Call a function for each of some sessions, one at a time, in a worker of this kind."""
    left = sessions

    def once(worker):
        nonlocal left
        left -= 1
        if not left:
            worker.stop()
        handle()
        return Remove()

    async def with_a_loop():
        async with server.client() as client:
            worker = ritornello.Worker(client, concurrency=1)

            @worker.handler("pack")
            async def pack(_):
                return once(worker)

            await worker.run()

    with server.sync_client() as client:
        for _ in range(sessions):
            client.new("pack", after=0)
        if kind == "loop":
            asyncio.run(with_a_loop())
        else:
            worker = ritornello.sync.Worker(client, concurrency=1)
            worker.handler("pack")(lambda _: once(worker))
            worker.run()


@pytest.mark.parametrize("kind", ["loop", "threads"])
def test_each_session_has_a_copy_of_the_programs_context(ritornello_server, kind):
    seen = []

    def handle():
        seen.append((tenant.get(), decimal.getcontext().prec))
        tenant.set("anna")
        decimal.getcontext().prec = 2

    def program():
        tenant.set("the shop")
        decimal.setcontext(decimal.Context(prec=7))
        work(ritornello_server, kind, handle, 3)

    copy_context().run(program)
    assert seen == [("the shop", 7)] * 3


class Large:
    pass


@pytest.mark.parametrize("kind", ["loop", "threads"])
def test_the_variables_of_a_failed_handler_are_freed_at_once(ritornello_server, kind, caplog):
    caplog.set_level(logging.ERROR, "ritornello")  # pytest would keep the tracebacks
    alive = weakref.WeakSet()

    def handle():
        large = Large()
        alive.add(large)
        raise ValueError

    gc.disable()
    try:
        work(ritornello_server, kind, handle, 2)
        assert not alive
    finally:
        gc.enable()


@pytest.mark.parametrize("kind", ["loop", "threads"])
def test_a_session_that_its_policy_parks_is_an_error_in_the_log(ritornello_server, kind, caplog):
    with ritornello_server.sync_client() as client:
        client.set_policy("pack", max_attempts=1)
    work(ritornello_server, kind, lambda: 1 / 0, 1)
    [error] = [one.getMessage() for one in caplog.records if one.levelno == logging.ERROR]
    assert "of theme pack is parked" in error


def test_a_session_that_is_parked_at_its_time_limit_is_an_error_too(ritornello_server, caplog):
    with ritornello_server.sync_client() as client:
        client.set_policy("pack", max_attempts=1)
        session = client.new("pack")
        session.bound(total=0.01)
        until_sync(lambda: f"session {session.id} is parked" in caplog.text)


def test_threads_that_hang_are_replaced_until_there_are_too_many(
    ritornello_server, caplog, monkeypatch
):
    monkeypatch.setattr("ritornello.workers.hung_threads._HUNG_MAX", 3)
    released, begun = threading.Event(), []
    options = ritornello.Options(close_s=0.3)
    with ritornello.sync.Client(ritornello_server.url, options=options) as client:
        limits = WorkerOptions(concurrency=1, handler_timeout_s=0.1)
        worker = ritornello.sync.Worker(client, options=limits)

        @worker.handler("pack")
        def pack(session):
            begun.append(session.id)
            released.wait(LONG_S)

        for _ in range(4):
            client.new("pack", after=0)
        with ThreadPoolExecutor() as pool:
            try:
                error = pool.submit(worker.run).exception(LONG_S)
            finally:
                worker.stop()
                released.set()
    assert isinstance(error, TooManyFailures)
    assert len(begun) == 3
    assert "another thread takes its place" in caplog.text
    assert "released.wait(LONG_S)" in caplog.text
    errors = [one.getMessage() for one in caplog.records if one.levelno == logging.ERROR]
    assert len(errors) == 1
    assert "3 handlers hang" in errors[0]
