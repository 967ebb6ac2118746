"""Requests for a session are executed once and in order, and their callers get the right result."""

import asyncio
import gc
import time

import pytest

import ritornello.sync
from ritornello import Client, Opening, Options, Session, WorkerOptions, limits
from ritornello.errors import (
    DeadlineExceeded,
    LeaseLost,
    LimitExceeded,
    NotConnected,
    Outcome,
    Overloaded,
    SessionNotFound,
    Skipped,
    WrongPhase,
)
from ritornello.testing import LocalServer
from ritornello.transport.consumer import Consumer
from ritornello.transport.requests import Held, Request
from tests.sdk.faults.sessions import THEME, TOO_LARGE, resumed

pytestmark = pytest.mark.live


async def phase(client: Client, session: Session) -> str:
    """The phase of a session, or `removed`."""
    try:
        return (await client.get(session.id)).phase
    except SessionNotFound:
        return "removed"


# A verdict is skipped if an earlier request has failed


async def test_a_verdict_after_a_timeout_is_skipped(client: Client) -> None:
    session = await client.new(THEME)
    append = session.append(b"x", timeout=0.0)
    found = await asyncio.gather(append, session.remove(), return_exceptions=True)
    assert [type(one) for one in found] == [DeadlineExceeded, Skipped]
    assert await phase(client, session) == "active"
    await session.remove()


async def test_a_verdict_after_an_overload_is_skipped(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = await client.new(THEME)
    monkeypatch.setattr(limits, "REQUESTS_MAX", 0)
    append = asyncio.ensure_future(session.append(b"x"))
    await asyncio.sleep(0)
    time.sleep(0.1)  # noqa: ASYNC251 - blocks the loop, which does not see the refusal yet
    monkeypatch.undo()
    found = await asyncio.gather(append, session.remove(), return_exceptions=True)
    assert [type(one) for one in found] == [Overloaded, Skipped]
    assert await phase(client, session) == "active"
    await session.remove()


async def test_a_verdict_after_a_failed_connection_is_skipped(local: LocalServer) -> None:
    async with local.client(Options(retries=False)) as client:
        session = await client.new(THEME)
        refusing = local.faults.refuse()
        local.faults.cut()
        await asyncio.sleep(0.1)
        append = asyncio.ensure_future(session.append(b"x"))
        await asyncio.sleep(0)
        time.sleep(0.5)  # noqa: ASYNC251 - blocks the loop, as above
        refusing.end()
        found = await asyncio.gather(append, session.remove(), return_exceptions=True)
        assert [type(one) for one in found] == [NotConnected, Skipped]
        assert await phase(client, session) == "active"
        await session.remove()


async def test_a_transaction_with_a_verdict_after_a_refused_request_is_skipped(
    client: Client,
) -> None:
    session = await client.new(THEME)
    append = asyncio.ensure_future(session.append(TOO_LARGE))
    await asyncio.sleep(0)
    time.sleep(0.3)  # noqa: ASYNC251 - blocks the loop, as above
    txn = client.txn()
    txn.remove(session)
    found = await asyncio.gather(append, txn.commit(), return_exceptions=True)
    assert [type(one) for one in found] == [LimitExceeded, Skipped]
    assert await phase(client, session) == "active"
    again = client.txn()
    again.remove(session)  # not skipped, since the caller now knows of the refusal
    await again.commit()


async def test_a_verdict_after_a_failed_transaction_is_skipped(
    local: LocalServer, client: Client
) -> None:
    lost, kept = await client.new(THEME), await client.new(THEME)
    async with local.client() as other:
        await (await other.resume(lost.id, lost.epoch)).remove()
        await asyncio.sleep(0.1)
        txn = client.txn()
        txn.append(lost, b"x")
        txn.append(kept, b"x")
        commit = asyncio.ensure_future(txn.commit())
        await asyncio.sleep(0)
        time.sleep(0.2)  # noqa: ASYNC251 - blocks the loop, as above
        found = await asyncio.gather(commit, kept.remove(), return_exceptions=True)
    assert [type(one) for one in found] == [LeaseLost, Skipped]
    assert await phase(client, kept) == "active"
    await kept.remove()


async def test_a_verdict_after_a_skipped_request_is_skipped(
    local: LocalServer, client: Client
) -> None:
    session = await client.new(THEME)
    with local.faults.delay(0.3, of="touch"):
        touch = asyncio.ensure_future(session.touch())
        first, second = (asyncio.ensure_future(session.append(one)) for one in (b"a", b"b"))
        await asyncio.sleep(0.1)
        first.cancel()
        await asyncio.sleep(0)
        time.sleep(0.1)  # noqa: ASYNC251 - blocks the loop, as above
        remove = asyncio.ensure_future(session.remove())
        found = await asyncio.gather(touch, second, remove, return_exceptions=True)
    assert [type(one) for one in found] == [type(None), Skipped, Skipped]
    assert await phase(client, session) == "active"
    await session.remove()


# The session remains usable after an error or a lost response


async def test_a_failure_after_the_timeout_is_reported_once(
    local: LocalServer, client: Client
) -> None:
    async with client.new(THEME) as session:
        with local.faults.delay(0.4, of="append"), pytest.raises(DeadlineExceeded):
            await session.append(TOO_LARGE, timeout=0.1)
        await asyncio.sleep(0.5)
        with pytest.raises(Skipped):
            await session.append(b"x")
        await session.append(b"y")
        await session.remove()


async def test_a_resumed_session_is_not_affected_by_earlier_failures(client: Client) -> None:
    async with client.new(THEME) as session:
        with pytest.raises(LimitExceeded):
            await session.append(TOO_LARGE)
        again = await client.resume(session.id, session.epoch)
        await again.append(b"x")
        await session.append(b"y")
        await session.remove()


@pytest.mark.parametrize("op", ["remove", "store", "park"])
async def test_a_verdict_given_during_an_outage_succeeds_after_it(
    local: LocalServer, client: Client, op: str
) -> None:
    session = await client.new(THEME)
    refusing = local.faults.refuse()
    local.faults.cut()
    await asyncio.sleep(0.1)
    given = asyncio.ensure_future(getattr(session, op)())
    await asyncio.sleep(0.2)
    refusing.end()
    await given
    assert await phase(client, session) in {"removed", "stored", "ready", "parked"}


async def test_a_transaction_whose_response_is_lost_succeeds(
    local: LocalServer, client: Client
) -> None:
    session = await client.new(THEME)
    txn = client.txn()
    txn.remove(session)
    txn.new(12, after=0)
    with local.faults.drop(of="txn"):
        await txn.commit()
    assert len([one async for one in client.list(12)]) == 1
    assert not session.is_held


async def test_a_second_resume_keeps_the_session_when_the_first_response_arrives(
    local: LocalServer, client: Client
) -> None:
    session = await client.new(THEME)
    async with local.client() as other:
        with local.faults.delay(0.5, 1, of="resume"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(resumed(other, session), 0.1)
            async with other.resume(session.id, session.epoch) as mine:
                await asyncio.sleep(0.8)
                assert mine.is_held
                await mine.append(b"x")
                await mine.remove()


async def test_a_cancelled_resume_does_not_undo_a_concurrent_one(
    local: LocalServer, client: Client
) -> None:
    # The first caller is cancelled while the second caller reads the session.
    session = await client.new(THEME, key="read")
    async with local.client(Options(close_s=0.5, backoff_max_s=0.2)) as other:
        with local.faults.delay(0.5, 2, of="get"):
            first = asyncio.ensure_future(resumed(other, session))
            second = asyncio.ensure_future(resumed(other, session))
            await asyncio.sleep(0.25)  # both callers have resumed the session, and now read it
            first.cancel()
            async with await second as mine:
                await asyncio.sleep(0.2)
                assert mine.is_held
                await mine.remove()
        mine = await other.new(THEME, key="read")
        with local.faults.delay(0.5, of="get"):
            third = other.resume(mine.id, mine.epoch)
            reading = asyncio.ensure_future(_opened(third))
            await asyncio.sleep(0.25)
            del mine
            gc.collect()
            await (await reading).remove()


async def _opened(opening: Opening[Session]) -> Session:
    return await opening


@pytest.mark.parametrize("is_posted", [False, True])
def test_a_verdict_is_done_even_if_its_call_is_interrupted(
    sync_client: ritornello.sync.Client, monkeypatch: pytest.MonkeyPatch, *, is_posted: bool
) -> None:
    core = sync_client._core
    ask = core.ask

    def interrupted(request: Request, consumer: Consumer | None = None) -> None:
        if is_posted:
            ask(request, consumer)
        raise KeyboardInterrupt

    session = sync_client.new(THEME)
    with monkeypatch.context() as patch:
        patch.setattr(core, "ask", interrupted)
        with pytest.raises(KeyboardInterrupt), session:
            session.remove()
    end_s = time.monotonic() + 60
    with pytest.raises(SessionNotFound):
        while time.monotonic() < end_s:
            sync_client.get(session.id)
            time.sleep(0.02)


async def test_a_session_is_returned_if_no_pending_resume_gets_it(
    local: LocalServer, client: Client
) -> None:
    session = await client.new(THEME, key="spared")
    async with local.client(Options(close_s=0.5, backoff_max_s=0.2)) as other:
        with local.faults.delay(0.3, of="resume"):
            for after_s in (0.1, 0.3):  # the second resume is pending when the first is answered
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(resumed(other, session), after_s)
            local.faults.cut()
        async with asyncio.timeout(60):
            while await phase(client, session) == "active":  # noqa: ASYNC110
                await asyncio.sleep(0.02)


async def test_a_transaction_without_retries_is_not_sent_twice(local: LocalServer) -> None:
    options = Options(retries=False, close_s=0.5, backoff_max_s=0.2)
    async with local.client(options) as client:
        session = await client.new(THEME)
        txn = client.txn()
        txn.append(session, b"once")
        with local.faults.drop(of="txn"), pytest.raises(NotConnected) as caught:
            await txn.commit()
        assert caught.value.outcome is Outcome.UNKNOWN
        await session.append(b"and on")
        view = await client.get(session.id)
        assert list(view.chunks) == [b"once", b"and on"]
        await session.remove()


async def test_a_refused_retry_has_an_unknown_outcome(local: LocalServer, client: Client) -> None:
    created = await client.new(THEME, after=0)
    with local.faults.drop(of="take"), pytest.raises(WrongPhase) as caught:
        await client.take(created.id)
    assert caught.value.outcome is Outcome.UNKNOWN
    with pytest.raises(WrongPhase) as caught:
        await client.take(created.id)
    assert caught.value.outcome is Outcome.NOT_APPLIED


# All users of a lost session get an error


async def test_all_holders_of_a_lost_session_get_an_error(
    local: LocalServer, client: Client
) -> None:
    first = await client.new(THEME)
    second = await client.resume(first.id, first.epoch)

    async def work(session: Session) -> None:
        async with session:
            await asyncio.sleep(20)

    working = [asyncio.ensure_future(work(one)) for one in (first, second)]
    await asyncio.sleep(0.1)
    local.clock.advance(100, heartbeats=False)
    async with asyncio.timeout(60):
        found = await asyncio.gather(*working, return_exceptions=True)
    assert [type(one) for one in found] == [LeaseLost, LeaseLost]


async def test_a_session_lost_during_an_uncertain_transaction_raises_an_error(
    local: LocalServer, client: Client
) -> None:
    async with local.client() as other:
        session = await client.new(THEME)
        await other.get(session.id)  # opens the other client's connection
        with pytest.raises(LeaseLost):
            async with session, asyncio.timeout(60):
                refusing = local.faults.refuse()
                txn = client.txn()
                txn.append(session, b"x")
                with local.faults.drop(of="txn"):
                    commit = asyncio.ensure_future(txn.commit())
                    await asyncio.sleep(0.2)
                await (await other.resume(session.id, session.epoch)).remove()
                refusing.end()
                await commit  # the transaction succeeded, as its idempotency key shows
                await asyncio.sleep(20)


async def test_a_body_is_cancelled_once(local: LocalServer, client: Client) -> None:
    """The session first exceeds its total time. Then its lease expires, too."""
    theme, is_clean = 112, False
    await client.set_policy(theme, lease_ms=1000)
    with pytest.raises(LeaseLost):
        async with client.new(theme) as session:
            session.bound(total=0.3)
            refusing = local.faults.refuse()
            local.faults.cut()
            try:
                await asyncio.sleep(20)
            finally:
                await asyncio.sleep(1.5)
                is_clean = True
    refusing.end()
    assert is_clean


@pytest.mark.parametrize("is_outage", [False, True])
async def test_a_session_with_many_pending_requests_can_be_lost(
    local: LocalServer, client: Client, *, is_outage: bool
) -> None:
    theme = 100 + is_outage
    await client.set_policy(theme, lease_ms=1000)
    waiting: list[asyncio.Future[int]] = []
    refusing = None
    with pytest.raises(LeaseLost):
        async with client.new(theme) as session, asyncio.timeout(60):
            if is_outage:
                refusing = local.faults.refuse()
                local.faults.cut()
            waiting = [asyncio.ensure_future(session.append(b"x", timeout=30)) for _ in range(3000)]
            # Advance the clock repeatedly, as a request after the first jump may renew the lease.
            while not is_outage:
                await asyncio.sleep(0.05)
                local.clock.advance(100, heartbeats=False)
            await asyncio.sleep(20)
    async with asyncio.timeout(60):
        found = await asyncio.gather(*waiting, return_exceptions=True)
    assert {type(one) for one in found} <= {LeaseLost, int}
    if refusing is not None:
        refusing.end()


async def test_heartbeats_do_not_renew_a_session_that_is_resumed_too_late(
    local: LocalServer, client: Client
) -> None:
    theme = 111
    await client.set_policy(theme, lease_ms=1000, repeat_ms=0)
    with pytest.raises(LeaseLost):
        async with client.new(theme, key="late"):
            with local.faults.delay(1.3, of="resume"):
                local.faults.cut()
                await asyncio.sleep(20)
    async with asyncio.timeout(60):
        while (view := await client.get((theme, "late"))).phase == "active":  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert view.history[-1].cause == "stale"


@pytest.mark.parametrize(
    ("is_notified_again", "gives_another"), [(False, False), (True, False), (False, True)]
)
async def test_the_body_is_cancelled_if_its_verdict_fails_as_the_session_is_lost(
    local: LocalServer, client: Client, *, is_notified_again: bool, gives_another: bool
) -> None:
    """In one iteration of the loop, the verdict times out and the lease expires.

    This can happen after the machine was suspended.
    """
    opened, seen = asyncio.Event(), list[object]()

    async def body() -> None:
        async with client.new(THEME) as session:
            opened.set()
            sessions.append(session)
            touching = asyncio.ensure_future(session.touch())
            await asyncio.sleep(0)  # so that the `touch` is sent before the verdict
            try:
                await session.remove(timeout=60)
            except DeadlineExceeded as error:
                seen.append(error.outcome)
            loss = session._core_held.loss
            assert loss is not None
            if is_notified_again:
                session._lost(loss)
            try:
                await (session.store() if gives_another else asyncio.sleep(10))
            finally:
                seen.append(session.is_lost)
                await asyncio.gather(touching, return_exceptions=True)

    def suspend(held: Held) -> None:
        consumer = held.consumer
        assert isinstance(consumer, Consumer)
        past_s = time.monotonic() - 1
        held.waiting[0].deadline_s = held.expires_s = past_s
        consumer._soonest_s = consumer._expiring_s = past_s
        consumer.tick()

    sessions: list[Session] = []
    with local.faults.withhold(of="touch"):
        task = asyncio.ensure_future(body())
        await opened.wait()
        await asyncio.sleep(0.1)
        client._core.post(suspend, sessions[0]._core_held)
        async with asyncio.timeout(60):
            with pytest.raises(LeaseLost):
                await task
    assert not task.cancelling()
    assert seen == [Outcome.UNKNOWN, True]


# Options


@pytest.mark.parametrize("name", ["handler_timeout_s", "progress_s", "grace_s"])
def test_times_of_workers_are_finite(name: str) -> None:
    for wrong in (float("inf"), float("nan"), -1.0):
        with pytest.raises(ValueError, match=name):
            WorkerOptions(**{name: wrong})  # type: ignore[arg-type]


async def test_a_worker_that_is_cancelled_while_it_stops_closes_its_connection(
    client: Client,
) -> None:
    worker, begun = ritornello.Worker(client, options=WorkerOptions(grace_s=30)), asyncio.Event()

    @worker.handler(9)
    async def work(_: Session) -> None:
        begun.set()
        await asyncio.sleep(60)

    await client.new(9, key="x", after=0)
    links = len(client._core._links)
    running = asyncio.ensure_future(worker.run())
    await begun.wait()
    worker.stop()
    await asyncio.sleep(0.1)
    running.cancel()
    await asyncio.wait([running])
    assert len(client._core._links) == links
