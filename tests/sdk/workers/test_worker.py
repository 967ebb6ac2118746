"""Asynchronous workers, against a real server."""

import asyncio
import logging
import os
import signal
from pathlib import Path

import pytest

from ritornello import (
    Client,
    Finish,
    Handled,
    NoVerdictWarning,
    Park,
    Remove,
    Session,
    Store,
    TooManyFailures,
    Verdict,
    Worker,
    WorkerOptions,
)
from ritornello.errors import Forbidden
from ritornello.workers.async_worker import Handle
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import Running, server
from tests.sdk.functions.working import in_a_task
from tests.support.waiting import until

pytestmark = pytest.mark.live


THEME, OTHER = 7, 8


async def handled_by(worker: Worker, count: int = 1) -> list[Handled]:
    """Run a worker until it has handled this many sessions. Returns what it reported."""
    handled: list[Handled] = []

    @worker.on_handled
    def record(one: Handled) -> None:
        handled.append(one)
        if len(handled) == count:
            worker.stop()

    await worker.run()
    return handled


async def test_handlers_return_verdicts(client: Client) -> None:
    worker = Worker(client, concurrency=5)
    seen: list[bytes] = []

    @worker.handler(THEME)
    async def first(session: Session) -> Verdict:
        await client.new(OTHER, session.data + b"!", after=0)
        return Remove()

    class Second:
        themes = (OTHER,)

        async def handle(self, session: Session) -> Verdict:
            seen.append(session.data)
            if len(seen) == 3:
                raise Park("enough")
            return Store(after=60, reason="later")

    worker.add(Second())
    for number in range(3):
        await client.new(THEME, b"%d" % number, after=0)
    await handled_by(worker, 6)
    assert sorted(seen) == [b"0!", b"1!", b"2!"]
    found = [one async for one in client.list(OTHER)]
    assert sorted(one.phase for one in found) == ["parked", "stored", "stored"]
    assert {one.history[-1].reason for one in found} == {"later", "enough"}
    assert (await client.theme(THEME)).ready == 0


async def test_a_failed_handler_stores_the_session_by_its_policy(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    await client.set_policy(THEME, repeat_ms=0, max_attempts=3)
    worker = Worker(client)

    @worker.handler(THEME)
    async def fail(session: Session) -> Verdict:
        raise ValueError(f"secret {session.data!r}")

    created = await client.new(THEME, b"x", after=0)
    with caplog.at_level(logging.CRITICAL):
        handled = await handled_by(worker, 3)
    assert [one.attempts for one in handled] == [1, 2, 3]
    assert all(isinstance(one.error, ValueError) and not one.is_lost for one in handled)
    view = await client.get(created.id)
    assert view.phase == "parked"
    assert [(one.cause, one.reason, one.times) for one in view.history] == [
        ("failed", "ValueError", 3)
    ]


@pytest.mark.parametrize(
    ("ends", "phase"),
    [
        ("forget forget shutdown forget", "parked"),  # a shutdown is not counted
        ("forget forget store forget", "stored"),
        ("forget forget forget unpark forget forget", "stored"),
    ],
)
async def test_only_three_attempts_in_a_row_without_a_verdict_park_the_session(
    client: Client, ends: str, phase: str
) -> None:
    created = await client.new(THEME, after=0)
    for end in ends.split():
        if end == "unpark":
            await client.unpark(created.id)
            continue
        session = await client.take(created.id)
        if end == "forget":
            with pytest.warns(NoVerdictWarning):
                async with session:
                    pass
        else:
            await session.store(0, cause="shutdown" if end == "shutdown" else "requested")
    assert (await client.get(created.id)).phase == phase


async def test_a_verdict_given_by_the_handler_itself_counts(client: Client) -> None:
    worker = Worker(client)

    @worker.handler(THEME)
    async def finish(session: Session) -> None:
        await session.remove()

    await client.new(THEME, after=0)
    await handled_by(worker)
    assert [one async for one in client.list(THEME)] == []


async def test_the_concurrency_is_limited(client: Client) -> None:
    worker = Worker(client, concurrency=3)
    active = most = count = 0

    @worker.handler(THEME)
    async def work(_: Session) -> Verdict:
        nonlocal active, most, count
        active += 1
        most = max(most, active)
        await asyncio.sleep(0.02)
        active -= 1
        count += 1
        return Remove()

    for _ in range(20):
        await client.new(THEME, after=0)
    await handled_by(worker, 20)
    assert (most, count) == (3, 20)


async def test_a_stop_lets_handlers_finish_and_counts_no_attempt(client: Client) -> None:
    worker = Worker(client, options=WorkerOptions(concurrency=2, grace_s=0.5))
    begun: list[str] = []
    finished: list[str] = []

    @worker.handler(THEME)
    async def work(session: Session) -> Verdict:
        begun.append(session.id)
        await asyncio.sleep(0.2 if session.data == b"quick" else 60)
        finished.append(session.id)
        return Remove()

    quick = await client.new(THEME, b"quick", after=0)
    slow = await client.new(THEME, b"slow", after=0)
    waiting = await client.new(THEME, b"waiting", after=0, priority=200)
    async with in_a_task(worker):
        await until(lambda: len(begun) == 2)
    assert finished == [quick.id]
    view = await client.get(slow.id)
    assert (view.phase, view.attempts) == ("ready", 0)
    assert [one.cause for one in view.history] == ["shutdown"]
    assert (await client.get(waiting.id)).attempts == 0


async def test_a_signal_stops_the_worker(client: Client) -> None:
    worker = Worker(client)

    @worker.handler(THEME)
    async def work(_: Session) -> Verdict:
        return Remove()

    running = asyncio.ensure_future(worker.run(handle_signals=True))
    await until(lambda: worker.node)
    os.kill(os.getpid(), signal.SIGTERM)
    async with asyncio.timeout(60):
        await running


async def test_too_many_failures_stop_the_worker(client: Client) -> None:
    await client.set_policy(THEME, repeat_ms=0)
    worker = Worker(client, options=WorkerOptions(failures_max=5))
    count = 0

    @worker.handler(THEME)
    async def work(_: Session) -> Verdict:
        nonlocal count
        count += 1
        raise KeyError

    for _ in range(3):
        await client.new(THEME, after=0)
    with pytest.raises(TooManyFailures, match=r"5 sessions failed in a row, .* KeyError"):
        await worker.run()
    assert 5 <= count <= 15


async def test_the_first_middleware_is_the_outermost(client: Client) -> None:
    worker = Worker(client)
    calls: list[str] = []

    @worker.middleware
    async def outer(session: Session, handle: Handle) -> Verdict | None:
        calls.append("outer")
        verdict = await handle(session)
        calls.append(f"outer {type(verdict).__name__}")
        return Store(after=60)

    @worker.middleware
    async def inner(session: Session, handle: Handle) -> Verdict | None:
        calls.append("inner")
        return await handle(session)

    @worker.handler(THEME)
    async def work(_: Session) -> Verdict:
        calls.append("work")
        return Remove()

    created = await client.new(THEME, after=0)
    await handled_by(worker)
    assert calls == ["outer", "inner", "work", "outer Remove"]
    assert (await client.get(created.id)).phase == "stored"


async def test_a_handler_that_exceeds_its_timeout_fails(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(client, options=WorkerOptions(handler_timeout_s=0.3))

    @worker.handler(THEME)
    async def work(_: Session) -> Verdict:
        await asyncio.Event().wait()
        return Remove()

    created = await client.new(THEME, key="order-1", after=0)
    handled = await handled_by(worker)
    assert not handled[0].is_lost
    assert f"session {created.id} of theme {THEME}, key 'order-1'" in caplog.text
    async for _ in client.events(THEME, kinds=["stored"], after="0"):
        if (await client.get(created.id)).history:
            break
    history = (await client.get(created.id)).history
    assert history[-1].reason == "not done within 0.3 s"


async def test_a_lost_session_does_not_count_as_a_failure(client: Client, node: Running) -> None:
    worker = Worker(client, options=WorkerOptions(failures_max=1))
    thieves: list[asyncio.Task[None]] = []

    async def steal(session: Session) -> None:
        async with Client(node.url) as other:
            await (await other.resume(session.id, session.epoch)).store(60)

    @worker.handler(THEME)
    async def work(session: Session) -> Verdict:
        thieves.append(asyncio.ensure_future(steal(session)))
        await asyncio.sleep(60)
        return Remove()

    await client.new(THEME, after=0)
    handled = await handled_by(worker)
    assert [one.is_lost for one in handled] == [True]


async def test_invalid_handlers_and_options_are_refused(client: Client) -> None:
    worker = Worker(client)
    with pytest.raises(ValueError, match="at least one handler"):
        await worker.run()
    with pytest.raises(TypeError, match="async def"):
        worker.handler(THEME)(lambda _: None)  # type: ignore[type-var]
    worker.add(NeverCalled())
    with pytest.raises(ValueError, match="theme 7 already has a handler"):
        worker.add(NeverCalled())
    for nonsense in (
        {"concurrency": 0},
        {"grace_s": -1},
        {"progress_s": 0},
        {"handler_timeout_s": -1},
        {"failures_max": 0},
    ):
        with pytest.raises(ValueError, match=next(iter(nonsense))):
            WorkerOptions(**nonsense)


class NeverCalled:
    themes = (THEME,)

    async def handle(self, session: Session) -> Verdict:
        raise NotImplementedError


async def test_a_token_without_permission_stops_the_worker(tmp_path: Path) -> None:
    token = new_token()
    tokens = entry(token, "reader", '["read"]')
    async with server(tmp_path, tokens=tokens) as node, Client(node.url, token=token) as client:
        worker = Worker(client)
        worker.add(NeverCalled())
        with pytest.raises(Forbidden):
            await worker.run()


async def test_a_handler_that_keeps_cancelling_itself_is_reported(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(client, concurrency=1)

    @worker.handler(THEME)
    async def cancel(_: Session) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.Event().wait()

    await client.set_policy(THEME, max_attempts=1)
    await client.new(THEME, after=0)
    await handled_by(worker, 3)
    assert caplog.text.count("times in a row, and this worker is not stopping") == 1


async def test_the_warning_about_a_second_verdict_contains_no_data(client: Client) -> None:
    worker = Worker(client)

    @worker.handler(THEME)
    async def end_twice(session: Session) -> Verdict:
        await session.remove()
        return Finish("private")

    await client.new(THEME, after=0)
    with pytest.warns(NoVerdictWarning, match="returned Finish for a session"):
        await handled_by(worker)
