"""The thread of a client, and how it ends."""

import asyncio
import gc
import threading
import time
from concurrent.futures import CancelledError, Future
from functools import partial
from pathlib import Path

import pytest
import trustme

import ritornello.sync
from ritornello import Options
from ritornello.errors import ClientClosed, DeadlineExceeded, RitornelloError
from ritornello.testing import LocalServer
from ritornello.transport.thread import CoreThread, run_in_thread
from tests.api.servers import server

pytestmark = pytest.mark.live


def _end_the_program() -> str:
    raise SystemExit("no credentials")


async def test_system_exit_in_a_thread_is_an_ordinary_error() -> None:
    with pytest.raises(RuntimeError, match="SystemExit: no credentials"):
        await run_in_thread(_end_the_program)


def test_system_exit_for_a_token_does_not_end_the_client() -> None:
    options = Options(close_s=0.1)
    with ritornello.sync.Client(
        "http://127.0.0.1:9", token=_end_the_program, options=options
    ) as client:
        for _ in range(2):
            with pytest.raises(DeadlineExceeded, match="SystemExit: no credentials"):
                client.get((7, "x"), timeout=0.5)
            with pytest.raises(DeadlineExceeded, match="SystemExit: no credentials"):
                client.themes(timeout=0.5)


def test_waiting_callers_fail_when_the_thread_ends_unexpectedly() -> None:
    with LocalServer() as local, local.sync_client(Options(close_s=0.1)) as client:
        found: Future[BaseException] = Future()

        def ask() -> None:
            try:
                client.acquire(7, wait=60)
            except RitornelloError as error:
                found.set_result(error)

        session = client.new(7)
        threading.Thread(target=ask, daemon=True).start()
        with local.faults.withhold(of="append"):
            thread = client._core._thread
            thread.loop.call_soon_threadsafe(_end_the_program)
            assert isinstance(found.result(60), ClientClosed)
        for call in (session.touch, client.themes, lambda: client.get("1")):
            with pytest.raises(RitornelloError):
                call()
        assert not client._core.is_open


@pytest.mark.parametrize("ends_unexpectedly", [False, True])
def test_no_caller_waits_for_a_thread_that_has_ended(
    ends_unexpectedly: bool,
) -> None:
    lasts: list[str] = []
    late: list[Future[None]] = []

    async def last() -> None:
        lasts.append("last")

    class Thread(CoreThread):
        def _end_tasks(self) -> None:
            super()._end_tasks()
            # Post a call, as another thread might do after the loop has stopped.
            self.mailbox.post(lasts.append, "posted")
            try:
                self.run(last)
            except ClientClosed:
                lasts.append("refused")

    def end() -> None:
        late.append(thread.run(partial(asyncio.sleep, 0)))
        if ends_unexpectedly:
            _end_the_program()
        thread.end()

    thread = Thread("test", last)
    thread.start()
    waiting = thread.run(partial(asyncio.sleep, 60))
    assert thread.run(partial(asyncio.sleep, 0, "answered")).result(60) == "answered"
    thread.loop.call_soon_threadsafe(end)
    with pytest.raises(CancelledError):
        waiting.result(60)
    thread._thread.join(60)
    assert lasts == ["last", "refused", "posted"]
    with pytest.raises(ClientClosed):
        late[0].result(60)
    with pytest.raises(ClientClosed):
        thread.run(partial(asyncio.sleep, 0))
    with pytest.raises(RuntimeError, match="closed"):
        thread.mailbox.post(lasts.append, "too late")
    thread.stop()
    assert lasts == ["last", "refused", "posted"]


def test_cancelling_a_future_cancels_its_call() -> None:
    begun, cancelled = threading.Event(), threading.Event()

    async def call() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    thread = CoreThread("test")
    thread.start()
    try:
        future = thread.run(call)
        assert begun.wait(60)
        assert future.cancel()
        assert cancelled.wait(20)
    finally:
        thread.stop()


async def test_a_cancelled_close_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    gc.collect()  # what other tests have left
    caplog.clear()
    client = ritornello.Client("http://127.0.0.1:9")
    client._core.post(time.sleep, 0.2)  # so that the thread is stopped before it begins to close
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])
    assert not client._core.is_open
    del client, closing  # asyncio logs an error when its future is freed
    await asyncio.sleep(0.01)
    gc.collect()
    assert caplog.text == ""


@pytest.mark.parametrize("authority", [None, trustme.CA()], ids=["plain", "TLS"])
async def test_connections_close_before_the_loop(
    tmp_path: Path, authority: trustme.CA | None
) -> None:
    async with (
        server(tmp_path, authority=authority) as node,
        ritornello.Client(node.url, tls=node.client_ssl) as client,
    ):
        await client.new("ship", after=0)
        await client.theme("ship")  # over HTTP
    gc.collect()  # an open transport warns, which fails the test
