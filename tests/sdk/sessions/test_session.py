"""Sessions as context managers, against a real server."""

import asyncio
import pickle
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest

import ritornello.sync
from ritornello import Client, NoVerdictWarning, Session
from ritornello.errors import LeaseLost, SessionNotFound, Skipped
from tests.api.servers import HTTP, Running, cluster_of_three, server
from tests.sdk.proxy import proxy
from tests.support.waiting import until

pytestmark = pytest.mark.live


THEME = 7


async def history(client: Client, session: Session) -> list[tuple[str, str]]:
    view = await client.get(session.id)
    return [(one.cause, one.reason) for one in view.history]


async def history_once_stored(client: Client, session: Session) -> list[tuple[str, str]]:
    """Wait until the session is stored, and return its history."""
    async for _ in client.events(THEME, kinds=["stored"], after="0"):
        return await history(client, session)
    raise AssertionError("the stream of events has ended")


async def test_a_session_from_creation_to_removal(client: Client) -> None:
    created = await client.new(THEME, "ship it", key="order-1", after=0)
    assert (created.epoch, created.created) == (0, True)
    async with client.acquire(THEME) as session:
        assert session is not None
        assert (session.id, session.theme, session.key) == (created.id, THEME, "order-1")
        assert (session.data, session.attempts, session.priority) == (b"ship it", 1, 128)
        before = session.revision
        assert await session.append(b"; packed") == before + 1
        assert session.chunks == (b"ship it", b"; packed")
        assert await session.replace("shipped") == before + 2
        assert session.data == b"shipped"
        await session.touch()
        was_held = session.is_held
        await session.remove()
        assert (was_held, session.is_held) == (True, False)
    with pytest.raises(SessionNotFound):
        await client.get(created.id)


async def test_a_long_poll_without_a_session_returns_none(client: Client) -> None:
    async with client.acquire([THEME, 8], wait=0.1) as session:
        assert session is None
    assert await client.acquire(THEME) is None
    assert await client.acquire_many(THEME, 5) == []


async def test_a_long_poll_wakes_when_a_session_becomes_due(client: Client) -> None:
    waiting = asyncio.ensure_future(client.acquire_many(THEME, 2, wait=20))
    await asyncio.sleep(0.1)
    created = await client.new(THEME, after=0.2)
    (session,) = await waiting
    assert session.id == created.id
    await session.remove()


async def test_a_session_left_without_a_verdict_is_stored_with_a_warning(client: Client) -> None:
    with pytest.warns(NoVerdictWarning, match=r"without a verdict.*remove\(\).*after=0"):
        async with client.new(THEME, b"x") as session:
            await session.append(b"y")
    assert await history(client, session) == [("failed", "it was left without a verdict")]


async def test_an_error_stores_the_session_with_its_type_but_not_its_text(client: Client) -> None:
    with pytest.raises(KeyError, match="secret"):
        async with client.new(THEME) as session:
            raise KeyError("secret")
    assert await history(client, session) == [("failed", "KeyError")]


async def test_an_error_after_a_verdict_changes_nothing(client: Client) -> None:
    with pytest.raises(KeyError):
        async with client.new(THEME) as session:
            await session.store(60, reason="later")
            raise KeyError("secret")
    assert await history(client, session) == [("requested", "later")]


async def test_appended_text_is_found_in_the_chunks(client: Client) -> None:
    async with client.new(THEME, "order") as session:
        await session.append("payé")
        await session.store()

    plain = (b"order", "payé".encode())
    chunks = session.chunks
    assert "payé" in chunks[1:]
    assert b"order" in chunks
    assert "pay" not in chunks
    assert (chunks.count("payé"), chunks.index("payé")) == (1, 1)
    assert (chunks, hash(chunks), repr(chunks)) == (plain, hash(plain), repr(plain))
    assert b"ritornello" not in pickle.dumps(chunks)


async def test_the_result_of_new_is_not_an_id(client: Client) -> None:
    with pytest.raises(TypeError, match=r"not Created: pass its `\.id`"):
        await client.get(await client.new(THEME, after=0))  # type: ignore[arg-type]


async def test_a_cancelled_attempt_is_not_counted(client: Client) -> None:
    begun = asyncio.Event()
    found: list[Session] = []

    async def work() -> None:
        async with client.new(THEME) as session:
            found.append(session)
            begun.set()
            await asyncio.sleep(60)

    task = asyncio.ensure_future(work())
    await begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    view = await client.get(found[0].id)
    assert (view.phase, view.attempts) == ("ready", 0)
    assert [one.cause for one in view.history] == ["shutdown"]


async def test_a_lost_lease_cancels_the_body_at_once(client: Client, node: Running) -> None:
    with pytest.raises(LeaseLost) as raised:
        async with client.new(THEME) as session:
            await store_from_another_client(node, session)
            await asyncio.Event().wait()
    assert raised.value.session_id == session.id
    assert session.is_lost
    assert session.lease_remaining == 0
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()


async def test_a_lost_lease_is_raised_even_if_the_body_swallows_the_cancellation(
    client: Client, node: Running
) -> None:
    with pytest.raises(LeaseLost):
        async with client.new(THEME) as session:
            await store_from_another_client(node, session)
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(60)


async def test_a_task_that_is_cancelled_as_its_lease_is_lost_stays_cancelled(
    sync_node: Running,
) -> None:
    def steal(session: Session) -> None:
        with ritornello.sync.Client(sync_node.url) as other:
            other.resume(session.id, session.epoch).store(0)

    async with Client(sync_node.url) as client:
        thieves = []

        async def work() -> None:
            async with client.new(THEME) as session:
                thieves.append(threading.Thread(target=steal, args=(session,)))
                thieves[0].start()
                while not session.is_lost:
                    time.sleep(0.01)  # noqa: ASYNC251 - so that both happen at the same moment
                task = asyncio.current_task()
                assert task is not None
                task.cancel()
                await asyncio.sleep(60)

        task = asyncio.ensure_future(work())
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.to_thread(thieves[0].join)  # before the node stops


async def store_from_another_client(node: Running, session: Session) -> None:
    async with Client(node.url) as other:
        held = await other.resume(session.id, session.epoch)
        await held.store(0)


async def test_requests_after_a_refused_one_are_skipped(client: Client) -> None:
    async with client.new(THEME) as session:
        too_large = bytes(2 << 20)
        results = await asyncio.gather(
            session.append(b"a"),
            session.append(too_large),
            session.append(b"b"),
            session.remove(),
            return_exceptions=True,
        )
        first, refused, *skipped = results
        assert first == 2
        assert getattr(refused, "code", None) == "limit_exceeded"
        assert all(isinstance(one, Skipped) for one in skipped)
        assert await session.append(b"c") == 3
        assert session.data == b"ac"
        await session.remove()


async def test_concurrent_requests_for_a_session_are_done_in_order(client: Client) -> None:
    async with client.new(THEME) as session:
        parts = [b"%d," % number for number in range(100)]
        await asyncio.gather(*map(session.append, parts))
        assert (await client.get(session.id)).data == b"".join(parts)
        assert session.data == b"".join(parts)
        await session.remove()


async def test_requests_after_a_verdict_fail(client: Client) -> None:
    async with client.new(THEME) as session:
        await session.store(60)
        for attempt in (session.append(b"x"), session.touch(), session.remove()):
            with pytest.raises(LeaseLost):
                await attempt


async def test_a_session_is_parked_when_its_attempts_are_used_up(client: Client) -> None:
    await client.set_policy(THEME, max_attempts=2, repeat_ms=0)
    await client.new(THEME, key="k", after=0)
    for parked in (False, True):
        async with client.take((THEME, "k")) as session:
            assert (await session.store(cause="failed")).parked is parked
    stored = await client.unpark((THEME, "k"))
    assert not stored.parked
    assert (await client.get((THEME, "k"))).attempts == 0


async def test_a_parked_session_keeps_its_reason(client: Client) -> None:
    async with client.new(THEME, b"x", key="k") as session:
        await session.park("no such street" + "!" * 300)
    view = await client.get((THEME, "k"))
    assert view.phase == "parked"
    assert view.history[-1].reason.startswith("no such street!!!")


async def test_the_lease_counts_from_when_the_last_heartbeat_was_sent(client: Client) -> None:
    async with client.new(THEME) as session:
        first = session.lease_remaining
        assert 0 < first <= 30
        await asyncio.sleep(0.2)
        assert session.lease_remaining < first - 0.1
        begun_s = time.monotonic()
        await session.touch()
        assert 30 - (time.monotonic() - begun_s) <= session.lease_remaining <= 30
        await session.remove()
    await client.new(THEME, after=0)
    async with client.acquire(THEME, wait=5) as acquired:
        assert acquired is not None
        assert 20 < acquired.lease_remaining <= 30
        await acquired.remove()


async def test_leases_are_renewed_while_the_event_loop_is_blocked(sync_node: Running) -> None:
    async with Client(sync_node.url) as client:
        await client.set_policy(THEME, lease_ms=1000)
        async with client.new(THEME) as session:
            time.sleep(3)  # noqa: ASYNC251 - blocks the loop on purpose
            assert session.is_held
            await session.append(b"x")
            await session.remove()


async def test_a_blocked_event_loop_loses_a_session_without_progress(
    sync_node: Running,
) -> None:
    async with Client(sync_node.url) as client:
        with pytest.raises(LeaseLost) as raised:
            async with client.new(THEME) as session:
                session.bound(progress=0.3)
                time.sleep(1)  # noqa: ASYNC251 - blocks the loop on purpose
                await session.append(b"too late")
        assert raised.value.cause == "overdue"
        assert session.is_overdue
        found = await history_once_stored(client, session)
        assert found == [("failed", "no progress for 0.3 s")]


async def test_any_request_counts_as_progress(client: Client) -> None:
    async with client.new(THEME) as session:
        session.bound(progress=0.5)
        for _ in range(5):
            await asyncio.sleep(0.2)
            await session.touch()
        await session.remove()


async def test_a_session_that_exceeds_its_total_time_is_lost(client: Client) -> None:
    with pytest.raises(LeaseLost):
        async with client.new(THEME) as session:
            session.bound(total=0.4)
            while True:
                await asyncio.sleep(0.05)
                await session.touch()
    found = await history_once_stored(client, session)
    assert found == [("failed", "not done within 0.4 s")]


async def test_a_session_is_resumed_by_another_client(client: Client, node: Running) -> None:
    session = await client.new(THEME, b"x")
    async with Client(node.url) as other:
        with pytest.raises(LeaseLost):
            await other.resume(session.id, session.epoch + 1)
        async with other.resume(session.id, session.epoch) as mine:
            assert mine.data == b"x"
            await until(lambda: session.is_lost)
            await mine.append(b"y")
            await mine.remove()
    with pytest.raises(LeaseLost):
        await session.append(b"z")


async def test_held_sessions_finish_on_a_draining_node_without_peers(
    tmp_path: Path,
) -> None:
    async with (
        server(tmp_path, http=replace(HTTP, drain_ms=10_000)) as node,
        Client(node.url) as client,
    ):
        async with client.new(THEME) as session:
            leaving = asyncio.ensure_future(node.leave())
            await until(lambda: node.front.health.is_draining)
            await asyncio.sleep(0.1)  # until the client knows that the node is draining
            await session.append(b"x", timeout=5)
            await session.remove(timeout=5)
        await client.close()
        await leaving


async def test_held_sessions_move_to_another_node_behind_a_load_balancer(tmp_path: Path) -> None:
    async with (
        cluster_of_three(tmp_path, http=replace(HTTP, drain_ms=60_000)) as (here, there, _),
        proxy(here.port) as balancer,
        Client(f"http://127.0.0.1:{balancer.port}") as client,
        client.new(THEME) as session,
    ):
        balancer.target = there.port
        leaving = asyncio.ensure_future(here.leave())
        await until(lambda: client.node == there.node_id)
        await session.append(b"x")
        await session.remove()
        await leaving
