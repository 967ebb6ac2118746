"""No session stays active after its user has left it, whatever the reason.

A client's heartbeats renew all sessions of its connection. So each of these sessions must have a
user, or the client must keep trying to end the session.
"""

import asyncio
import contextlib
import gc
import os
import sys
import threading
import time
import warnings

import pytest

import ritornello
import ritornello.sync
from ritornello import (
    Client,
    NoVerdictWarning,
    Options,
    Remove,
    Session,
    TooManyFailures,
    WorkerOptions,
)
from ritornello.errors import (
    ClientClosed,
    DeadlineExceeded,
    LimitExceeded,
    NotConnected,
    RitornelloError,
    SessionNotFound,
    Skipped,
)
from ritornello.testing import LocalServer
from tests.sdk.faults.sessions import THEME, TOO_LARGE, resumed
from tests.sdk.functions.working import in_a_task
from tests.support.waiting import until, until_sync

pytestmark = pytest.mark.live


async def wait_until_released(client: Client, key: str, theme: int = THEME) -> str:
    """Wait until the session is released, long before its lease expires. Return the cause."""
    async with asyncio.timeout(60):
        while (view := await client.get((theme, key))).phase == "active":  # noqa: ASYNC110 - it can only poll
            await asyncio.sleep(0.02)
    return view.history[-1].cause


async def test_a_session_left_during_an_outage_is_released(
    local: LocalServer, client: Client
) -> None:
    session = await client.new(THEME, key="outage")
    with pytest.raises(ZeroDivisionError) as raised:
        async with session:
            refusing = local.faults.refuse()
            local.faults.cut()
            raise ZeroDivisionError
    assert "may not have been stored" in raised.value.__notes__[0]
    refusing.end()
    assert await wait_until_released(client, "outage") == "failed"


async def test_a_session_left_during_an_outage_is_released_without_retries(
    local: LocalServer,
) -> None:
    async with local.client(Options(close_s=0.5, retries=False)) as client, local.client() as other:
        session = await client.new(THEME, key="no retries")
        with pytest.raises(ZeroDivisionError):
            async with session:
                refusing = local.faults.refuse()
                local.faults.cut()
                await asyncio.sleep(0.1)
                raise ZeroDivisionError
        refusing.end()
        assert await wait_until_released(other, "no retries") in {"failed", "shutdown"}


async def test_a_cancelled_session_is_released_after_a_refused_request(
    local: LocalServer, client: Client
) -> None:
    async def work() -> None:
        async with client.new(THEME, key="behind") as session:
            await session.append(TOO_LARGE)

    with local.faults.delay(0.5, of="append"):
        task = asyncio.ensure_future(work())
        await asyncio.sleep(0.2)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert await wait_until_released(client, "behind") == "shutdown"


async def test_an_overdue_session_is_released_after_a_refused_request(
    local: LocalServer, client: Client
) -> None:
    with (
        local.faults.delay(0.5, of="append"),
        contextlib.suppress(RitornelloError, asyncio.CancelledError),
    ):
        async with client.new(THEME, key="overdue") as session:
            session.bound(total=0.2)
            await session.append(TOO_LARGE)
    assert await wait_until_released(client, "overdue") == "failed"


async def test_a_session_is_released_if_the_verdict_of_a_cancelled_caller_is_skipped(
    local: LocalServer, client: Client
) -> None:
    """The verdict is skipped after a refused append, so the client must give another verdict."""

    async def work() -> None:
        async with client.new(THEME, key="skipped") as session:
            appending = asyncio.ensure_future(session.append(TOO_LARGE))
            await asyncio.sleep(0)
            removing = asyncio.ensure_future(session.remove())
            await asyncio.sleep(0.1)
            removing.cancel()
            with pytest.raises(LimitExceeded):
                await appending

    with local.faults.delay(0.5, of="append"):
        await work()
    assert await wait_until_released(client, "skipped") == "shutdown"


async def test_a_session_that_arrives_as_its_caller_is_cancelled_is_returned(
    client: Client,
) -> None:
    await client.new(14, key="same turn", after=0)
    begun = asyncio.Event()

    async def hold_the_loop() -> None:
        await begun.wait()
        time.sleep(0.4)  # noqa: ASYNC251 - blocks the loop on purpose

    holding = asyncio.ensure_future(hold_the_loop())
    await asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            begun.set()
            await client.acquire(14, wait=5)
    await holding
    assert await wait_until_released(client, "same turn", 14) == "shutdown"
    assert (await client.get((14, "same turn"))).attempts == 0


@pytest.mark.parametrize("is_error", [False, True])
async def test_a_session_without_a_verdict_is_released_even_if_warnings_are_errors(
    client: Client, *, is_error: bool
) -> None:
    with warnings.catch_warnings(record=not is_error):
        warnings.simplefilter("error" if is_error else "always")
        with contextlib.suppress(NoVerdictWarning):
            async with client.new(THEME, key=f"warned {is_error}"):
                pass
    assert await wait_until_released(client, f"warned {is_error}") == "failed"


async def test_a_garbage_collected_session_is_released(client: Client) -> None:
    session = await client.new(THEME, key="forgotten")
    again = await client.resume(session.id, session.epoch)
    with pytest.warns(NoVerdictWarning, match="garbage-collected"):  # noqa: PT031
        del session
        gc.collect()
        await again.append(b"still somebody's")
        del again
        gc.collect()
    assert await wait_until_released(client, "forgotten") == "shutdown"


async def test_a_resumed_session_is_released_if_reading_it_fails(
    local: LocalServer, client: Client
) -> None:
    async with local.client() as other:
        session = await client.new(THEME, key="unread")
        with local.faults.delay(3, of="get"), pytest.raises(DeadlineExceeded):
            await other.resume(session.id, session.epoch, timeout=0.5)
        assert await wait_until_released(client, "unread") == "shutdown"


async def test_a_cancellation_from_inside_the_body_is_a_failure(client: Client) -> None:
    with pytest.raises(asyncio.CancelledError):
        async with client.new(THEME, key="own"):
            gone = asyncio.ensure_future(asyncio.sleep(9))
            gone.cancel()
            await gone
    assert await wait_until_released(client, "own") == "failed"


async def test_a_session_is_stored_after_its_verdict_was_refused(client: Client) -> None:
    """The test is repeated, because the threads of the caller and of the client race."""
    for number in range(100):
        with pytest.raises(RitornelloError):
            async with client.new(THEME, key=f"refused {number}") as session:
                await session.store(10**12)
    for number in range(100):
        assert await wait_until_released(client, f"refused {number}") == "failed"


async def test_a_verdict_after_a_cancelled_unsent_request_is_not_done(
    local: LocalServer, client: Client
) -> None:
    """The caller gave the verdict on the assumption that the earlier request would succeed."""
    for is_first_cancelled in (False, True):
        key = f"unsent {is_first_cancelled}"
        async with client.new(THEME, b"before", key=key) as session:
            with local.faults.refuse():
                local.faults.cut()
                await asyncio.sleep(0.1)
                asked = [
                    asyncio.ensure_future(session.append(b"important")),
                    asyncio.ensure_future(session.remove()),
                ]
                await asyncio.sleep(0.05)
                for one in asked if is_first_cancelled else reversed(asked):
                    one.cancel()
                await asyncio.wait(asked)
        assert await wait_until_released(client, key) == "shutdown"
        assert (await client.get((THEME, key))).data == b"before"


async def test_requests_that_follow_a_cancelled_unsent_one_are_done(
    local: LocalServer, client: Client
) -> None:
    async with client.new(THEME, key="goes on") as session:
        with local.faults.refuse():
            local.faults.cut()
            await asyncio.sleep(0.1)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(session.append(b"given up"), 0.1)
        await session.append(b"done")
        assert (await client.get(session.id)).chunks == (b"done",)
        await session.remove()


@pytest.mark.parametrize("is_collected", [False, True])
async def test_a_session_is_released_if_its_verdict_is_refused_after_the_timeout(
    local: LocalServer, client: Client, *, is_collected: bool
) -> None:
    key = f"late {is_collected}"
    with local.faults.delay(0.6, of="store"):
        if is_collected:
            session = await client.new(THEME, key=key)
            with pytest.raises(DeadlineExceeded):
                await session.store(10**12, timeout=0.2)
            del session
            gc.collect()
        else:
            with contextlib.suppress(DeadlineExceeded):
                async with client.new(THEME, key=key) as session:
                    await session.store(10**12, timeout=0.2)
    assert await wait_until_released(client, key) == "shutdown"


async def test_a_session_is_released_if_its_verdict_is_refused_when_retried(
    local: LocalServer, client: Client
) -> None:
    with local.faults.drop(of="store"), contextlib.suppress(RitornelloError):
        async with client.new(THEME, key="doubt") as session:
            await session.store(10**12)
    assert await wait_until_released(client, "doubt") in {"failed", "shutdown"}


async def test_a_cancelled_resume_does_not_return_a_session_in_use(
    local: LocalServer, client: Client
) -> None:
    async with client.new(THEME) as session:
        with local.faults.delay(0.5, of="resume"), pytest.raises(TimeoutError):
            await asyncio.wait_for(resumed(client, session), 0.2)
        await asyncio.sleep(0.6)
        await session.append(b"still mine")
        await session.remove()


async def test_a_refused_verdict_of_a_cancelled_caller_leaves_the_session_to_its_other_user(
    local: LocalServer, client: Client
) -> None:
    session = await client.new(THEME)
    other = await client.resume(session.id, session.epoch)
    with local.faults.delay(0.3, of="store"), pytest.raises(TimeoutError):
        await asyncio.wait_for(session.store(10**12), 0.1)
    await asyncio.sleep(0.5)
    with pytest.raises(Skipped):  # it may rely on the verdict of the cancelled caller
        await other.remove()
    await other.remove()


# Workers


async def test_a_stopped_worker_counts_no_attempts(client: Client) -> None:
    await client.set_policy(8, repeat_ms=0)
    handled = 0
    await asyncio.gather(*(client.new(8, key=f"{number}", after=0) for number in range(500)))
    for _ in range(10):
        worker = ritornello.Worker(client, concurrency=20)

        @worker.handler(8)
        async def work(_: Session) -> Remove:
            nonlocal handled
            handled += 1
            if handled % 7 == 0:
                worker.stop()  # noqa: B023 - the running worker
            return Remove()

        await worker.run()
    left = [one async for one in client.list(8)]
    assert left
    for view in left:
        assert view.phase == "ready"
        assert {one.cause for one in view.history} <= {"shutdown"}
        assert view.attempts == 0


def test_a_stopped_sync_worker_counts_no_attempts(
    sync_client: ritornello.sync.Client,
) -> None:
    sync_client.set_policy(9, repeat_ms=0)
    for number in range(200):
        sync_client.new(9, key=f"{number}", after=0)
    for _ in range(10):
        worker = ritornello.sync.Worker(sync_client, concurrency=5)

        @worker.handler(9)
        def work(_: ritornello.sync.Session) -> Remove:
            worker.stop()  # noqa: B023 - the running worker
            return Remove()

        worker.run()
    for left in sync_client.list(9):
        assert left.phase == "ready"
        assert {one.cause for one in left.history} <= {"shutdown"}
        assert left.attempts == 0


def test_a_handler_in_a_thread_may_end_the_program(sync_client: ritornello.sync.Client) -> None:
    worker = ritornello.sync.Worker(sync_client, concurrency=2)

    @worker.handler(10)
    def work(_: ritornello.sync.Session) -> Remove:
        sys.exit(3)

    sync_client.new(10, key="exit", after=0)
    with pytest.raises(SystemExit) as raised:
        worker.run()
    assert raised.value.code == 3
    assert sync_client.get((10, "exit")).history[-1].cause == "shutdown"
    sync_client.remove((10, "exit"))


class CustomBaseException(BaseException):
    """Not derived from `Exception`, like some errors of test runners."""


@pytest.mark.parametrize("how", ["cancelled", "raised"])
async def test_failures_without_an_error_count_towards_the_limit(client: Client, how: str) -> None:
    await client.set_policy(11, repeat_ms=0)
    worker = ritornello.Worker(client, options=WorkerOptions(failures_max=3))

    @worker.handler(11)
    async def work(_: Session) -> None:
        if how == "cancelled":
            gone = asyncio.ensure_future(asyncio.sleep(9))
            gone.cancel()
            await gone
        if how == "raised":
            raise CustomBaseException

    await client.new(11, key=how, after=0)
    async with asyncio.timeout(60):
        with pytest.raises(TooManyFailures):
            await worker.run()
    causes = {one.cause for one in (await client.get((11, how))).history}
    # The worker may still acquire the session once more.
    assert causes - {"shutdown"} == {"failed"}
    await client.remove((11, how))


@pytest.mark.parametrize("error", [asyncio.CancelledError, GeneratorExit])
def test_a_cancellation_in_sync_code_is_a_failure_and_not_a_shutdown(
    sync_client: ritornello.sync.Client, error: type[BaseException]
) -> None:
    key = f"still {error.__name__}"
    with pytest.raises(error), sync_client.new(THEME, key=key):
        raise error
    until_sync(lambda: sync_client.get((THEME, key)).phase != "active")
    assert sync_client.get((THEME, key)).history[-1].cause == "failed"


async def test_a_verdict_is_retried_after_its_caller_was_cancelled(
    local: LocalServer, client: Client
) -> None:
    session = await client.new(THEME)
    refusing = local.faults.refuse()
    local.faults.cut()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(session.remove(timeout=0.4), 0.1)
    await asyncio.sleep(0.6)
    refusing.end()
    async with asyncio.timeout(60):
        with pytest.raises(SessionNotFound):
            while True:
                await client.get(session.id)
                await asyncio.sleep(0.02)


async def test_a_worker_that_stops_during_a_pending_request_counts_no_attempt(
    local: LocalServer, client: Client
) -> None:
    await client.new(15, key="unanswered", after=0)
    async with local.client(Options(close_s=0.3)) as other:
        worker = ritornello.Worker(other, options=WorkerOptions(grace_s=0.1))

        @worker.handler(15)
        async def work(session: Session) -> Remove:
            await session.append(b"x")
            return Remove()

        with local.faults.withhold(of="append") as withheld:
            async with in_a_task(worker):
                await until(lambda: withheld.happened)
            await wait_until_released(client, "unanswered", 15)
            view = await client.get((15, "unanswered"))
    assert (view.attempts, view.history[-1].cause) == (0, "shutdown")
    assert view.chunks == (b"x",)


async def test_a_worker_ends_with_its_client(local: LocalServer) -> None:
    async with local.client() as client:
        worker = ritornello.Worker(client)
        worker.handler(15)(_never)
        running = asyncio.ensure_future(worker.run())
        await asyncio.sleep(0.2)
    async with asyncio.timeout(60):
        with pytest.raises(ClientClosed):
            await running


async def test_a_worker_of_a_closed_client_raises_client_closed(local: LocalServer) -> None:
    async with local.client() as client:
        pass
    worker = ritornello.Worker(client)
    worker.handler(15)(_never)
    with pytest.raises(ClientClosed):
        await worker.run()


async def test_a_worker_that_is_stopped_before_it_runs_ends_at_once(client: Client) -> None:
    worker = ritornello.Worker(client)
    worker.handler(15)(_never)
    worker.stop()
    async with asyncio.timeout(60):
        await worker.run()


async def _never(_: Session) -> Remove:
    raise AssertionError("there are no sessions")


def test_the_concurrency_is_an_argument_or_an_option(local: LocalServer) -> None:
    client = local.client()
    for worker, wanted in (
        (ritornello.Worker(client), 10),
        (ritornello.Worker(client, concurrency=20), 20),
        (ritornello.Worker(client, concurrency=20, options=WorkerOptions(grace_s=1)), 20),
        (ritornello.Worker(client, options=WorkerOptions(concurrency=3)), 3),
    ):
        assert worker._options.concurrency == wanted


# Clients


async def test_a_transaction_that_is_committed_within_its_block_is_done_once(
    client: Client,
) -> None:
    async with client.txn() as txn:
        txn.new(12)
        await txn.commit()
        with pytest.raises(RuntimeError, match="already committed"):
            await txn.commit()
    assert len([one async for one in client.list(12)]) == 1


async def test_a_committed_transaction_rejects_further_operations(client: Client) -> None:
    async with client.txn() as txn:
        txn.new(12, key="a")
    with pytest.raises(RuntimeError, match="already committed"):
        txn.new(12)
    with pytest.raises(RuntimeError, match="already committed"):
        txn.remove((12, "a"))


async def test_a_token_function_that_fails_is_called_again(
    local: LocalServer,
) -> None:
    calls = 0

    def token() -> str:
        nonlocal calls
        calls += 1
        if calls == 1:
            raise FileNotFoundError("the token file is being replaced")
        return "a"

    async with Client(local.url, token=token, options=Options(timeout_s=5)) as client:
        await client.new(THEME, after=60)
    assert calls >= 2


async def test_a_token_that_cannot_be_sent_is_an_error(local: LocalServer) -> None:
    options = Options(timeout_s=2)
    async with Client(local.url, token="a\n", options=options) as client:  # noqa: S106 - not a secret
        with pytest.raises(DeadlineExceeded, match="header"):
            await client.new(THEME, after=60)
        with pytest.raises((NotConnected, DeadlineExceeded), match="header"):
            await client.themes()


async def test_a_slow_token_function_does_not_cost_a_lease(local: LocalServer) -> None:
    is_slow = False

    def token() -> str:
        if is_slow:
            time.sleep(2)
        return "a"

    async with Client(local.url, token=token) as client:
        await client.set_policy(13, lease_ms=1000)
        async with client.new(13) as session:
            is_slow = True
            reading = asyncio.ensure_future(client.themes())
            await asyncio.sleep(1.8)
            assert session.is_held
            await session.remove()
        await reading


async def test_closing_the_client_fails_pending_http_requests(local: LocalServer) -> None:
    async with local.client(Options(close_s=0.2)) as client:
        with local.faults.withhold():
            waiting = asyncio.ensure_future(client.themes())
            await asyncio.sleep(0.2)
            await client.close()
            with pytest.raises(ClientClosed):
                await waiting
    local.faults.clear()


async def test_a_cancelled_close_fails_pending_requests(local: LocalServer) -> None:
    client = local.client(Options(close_s=60))
    await client.__aenter__()
    with local.faults.withhold(of="get"):
        waiting = asyncio.ensure_future(client.get((THEME, "nothing")))
        await asyncio.sleep(0.2)
        closing = asyncio.ensure_future(client.close())
        await asyncio.sleep(0.1)
        closing.cancel()
        async with asyncio.timeout(60):
            with pytest.raises(ClientClosed):
                await waiting
    local.faults.clear()


def test_closing_the_client_fails_requests_of_a_stopping_worker(
    local: LocalServer,
) -> None:
    found: list[BaseException] = []
    client = local.sync_client(Options(close_s=2))
    client.__enter__()
    worker = ritornello.sync.Worker(client, options=WorkerOptions(grace_s=0.1))

    @worker.handler(16)
    def work(session: ritornello.sync.Session) -> Remove:
        worker.stop()
        try:
            session.append(b"x", timeout=30)
        except RitornelloError as error:
            found.append(error)
            raise
        return Remove()

    client.new(16, after=0)
    with local.faults.withhold(20, of="append"):
        running = threading.Thread(target=worker.run)
        running.start()
        time.sleep(0.6)  # the worker is closing its connection by now
        client.close()
        running.join(60)
        until_sync(lambda: found)
    local.faults.clear()


async def test_numbers_that_cannot_be_encoded_are_refused(client: Client) -> None:
    async with client.new(THEME) as session:
        with pytest.raises(ValueError, match="priority"):
            await client.new(THEME, after=0, priority=2**70)
        with pytest.raises(ValueError, match="if_revision"):
            await client.append((THEME, "k"), b"x", if_revision=2**70)
        with pytest.raises(RitornelloError, match="cannot be encoded"):
            await client.set_policy(THEME, repeat_ms=2**70)
        await session.remove()


async def test_a_client_works_in_several_event_loops(client: Client) -> None:
    await _create(client)
    await asyncio.to_thread(asyncio.run, _create(client))
    await _create(client)


async def _create(client: Client) -> None:
    await client.new(THEME, after=60)


def test_a_forked_process_cannot_use_a_session_of_its_parent(
    sync_client: ritornello.sync.Client,
) -> None:
    session = sync_client.new(THEME)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # warns about threads
        child = os.fork()
    if not child:
        status = 1
        with contextlib.suppress(BaseException):
            try:
                session.touch()
            except ClientClosed:
                status = 7
        os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    session.remove()
