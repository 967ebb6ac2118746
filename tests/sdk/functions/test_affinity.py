"""A function stays on its worker while its stored run waits for a message."""

import asyncio
import runpy
import threading
from collections import Counter
from contextlib import AbstractAsyncContextManager, suppress
from random import Random
from typing import Any

import pytest

import ritornello
from ritornello.functions.backend import cluster
from ritornello.testing import LocalServer
from ritornello.transport.consumer import Consumer
from ritornello_api.node import affinity
from tests.sdk.functions.sealed_shop import OLD
from tests.sdk.functions.working import ended, in_a_task, stored, stored_run, working
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture(autouse=True)
def _long_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """No stay ends because the machine is slow."""
    monkeypatch.setattr(cluster, "_STAY_S", 3_600)
    monkeypatch.setattr(affinity, "_STAY_S", 3_600)
    monkeypatch.setattr(cluster, "_LONG_CHUNKS", 2)


class Chat(ritornello.Hooks):
    """A function that collects words until "bye", in either style."""

    def __init__(self, app: ritornello.App, style: str, **options: Any) -> None:
        self.app = app
        self.begun: Counter[str | None] = Counter()  # from the top, by key
        self.here = 0  # functions in memory
        self.steps: list[str] = []
        self._lock = threading.Lock()

        def note(word: str) -> str:
            self.steps.append(word)
            return word

        async def chat() -> list[str]:
            words = []
            while (word := await app.receive("word")) != "bye":
                words.append(await app.step(note, word))
            return words

        def blocking() -> list[str]:
            words = []
            while (word := app.sync.receive("word")) != "bye":
                words.append(app.sync.step(note, word))
            return words

        self.function: Any
        if style == "async":
            self.function = app.function(name="chat", **options)(chat)
        else:
            self.function = app.sync.function(name="chat", **options)(blocking).aio
        app.add_hooks(self)

    def attempt(self, run: ritornello.CurrentRun) -> Chat:
        self.begun[run.key] += 1
        return self

    def __enter__(self) -> None:
        with self._lock:
            self.here += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self.here -= 1

    async def start(self, key: str, *words: str) -> Any:
        run = await self.function.start(key=key)
        await stored(self.app, run)
        await self.say(run, *words)
        return run

    async def say(self, run: Any, *words: str) -> None:
        for one in words:
            await self.function.send(run.key, "word", one)
            await stored(self.app, run)

    async def end(self, run: Any) -> Any:
        await self.function.send(run.key, "word", "bye")
        return await run.result(timeout=60)


@pytest.fixture(params=["async", "def"])
def chat(app: ritornello.App, request: pytest.FixtureRequest) -> Chat:
    return Chat(app, request.param)


def _working(app: ritornello.App, places: int) -> AbstractAsyncContextManager[None]:
    return in_a_task(app.worker(places, ritornello.WorkerOptions(grace_s=3_600)))


async def test_a_conversation_needs_no_replay(chat: Chat) -> None:
    words = [*map(str, range(20))]
    async with _working(chat.app, 1):
        assert await chat.end(await chat.start("a", *words)) == words
    assert chat.begun == {"a": 1}


async def test_one_of_two_workers_gets_each_message_once(
    chat: Chat, monkeypatch: pytest.MonkeyPatch
) -> None:
    received, sizes = Consumer.received, []

    def count(self: Consumer, frames: Any) -> None:
        pushed = [one.session for one in frames if one.push == "session"]
        sizes.extend((len(one.chunks), len(one.messages)) for one in pushed)
        received(self, frames)

    monkeypatch.setattr(Consumer, "received", count)
    async with working(chat.app), working(chat.app):
        assert await chat.end(await chat.start("a", *"0123456789")) == [*"0123456789"]
    assert sizes == [(1, 0), *[(0, 1)] * 11]


async def test_the_oldest_gives_way_to_other_work(chat: Chat) -> None:
    async with _working(chat.app, 2):
        runs = [await chat.start(key, key) for key in "abc"]
        await until(lambda: chat.here == 2)
        assert [await chat.end(one) for one in reversed(runs)] == [["c"], ["b"], ["a"]]
    assert chat.begun == {"a": 2, "b": 1, "c": 1}


async def test_a_stay_ends_by_itself(chat: Chat, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "_STAY_S", 0.05)
    async with working(chat.app):
        run = await chat.start("a", "hi")
        await until(lambda: not chat.here)
        assert await chat.end(run) == ["hi"]


async def test_the_run_has_no_lease_and_does_not_delay_a_stop(chat: Chat) -> None:
    async with _working(chat.app, 1):
        run = await chat.start("a", "hi")
        view = await stored(chat.app, run)
        assert (chat.here, view.lease_ms) == (1, None)
        assert {one.cause for one in view.history} == {"requested"}
    assert (chat.here, await stored(chat.app, run)) == (0, view)
    async with working(chat.app):
        assert await chat.end(run) == chat.steps == ["hi"]


async def test_max_active_neither_counts_it_nor_lets_it_pass(app: ritornello.App) -> None:
    gate, events = asyncio.Event(), list[str]()

    @app.function(max_active=1)
    async def one(name: str) -> None:
        events.append(f"{name} begins")
        await (app.receive("go") if name == "a" else app.step(gate.wait))
        events.append(f"{name} ends")

    async with stored_run(app, one, "a", key="a") as run:
        await one.start("b")
        await until(lambda: "b begins" in events)
        await one.send("a", "go")
        await asyncio.sleep(0.05)
        gate.set()
        await ended(app, run)
    assert events == ["a begins", "b begins", "b ends", "a ends"]


async def test_a_rewind_is_not_missed(chat: Chat) -> None:
    client = await chat.app._opened()
    async with working(chat.app):
        run = await chat.start("a", "hi")
        await client.pause_theme("chat")  # so that the run comes back with a message
        await run.rewind(to=0)
        await chat.function.send("a", "word", "bye")
        await client.resume_theme("chat")
        assert await run.result(timeout=60) == ["hi"]
    assert chat.steps == ["hi", "hi"]


async def test_an_erased_run_gives_nothing_to_the_next_one_with_its_key(chat: Chat) -> None:
    async with _working(chat.app, 1):
        await (await chat.start("a", "secret")).erase()
        assert await chat.end(await chat.start("a", "anew")) == ["anew"]
        await until(lambda: not chat.here)


@pytest.mark.parametrize("force", [False, True])
async def test_a_cancelled_run_does_not_go_on(app: ritornello.App, *, force: bool) -> None:
    chat = Chat(app, "async")
    async with working(app):
        run = await chat.start("a", "hi")
        await run.cancel(force=force)
        await ended(app, run)
        assert await chat.end(await chat.start("a", "anew")) == ["anew"]
    assert chat.steps == ["hi", "anew"]


async def test_a_cancellation_interrupts_a_step_after_a_stay(app: ritornello.App) -> None:
    events: list[str] = []

    async def hang() -> None:
        events.append("step")
        try:
            await asyncio.Future()
        finally:
            events.append("interrupted")

    @app.function
    async def one() -> None:
        events.append("top")
        async with asyncio.timeout(3_600):
            await asyncio.gather(app.receive("go"))
        await app.step(hang)

    async with stored_run(app, one, key="a") as run:
        await one.send("a", "go")
        await until(lambda: "step" in events)
        await run.cancel(force=True)
        await until(lambda: "interrupted" in events)
    assert events == ["top", "step", "interrupted"]


async def test_the_wait_does_not_count_for_a_timeout(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    chat = Chat(app, "async", timeout="1h", max_attempts=1)
    async with working(app):
        run = await chat.start("a")
        await asyncio.to_thread(ritornello_server.clock.advance, 7_200)
        await chat.say(run, "hi")
        assert await chat.end(run) == ["hi"]
    assert chat.begun == {"a": 1}


@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize("block", ["with", "finally", "except"])
async def test_a_clean_up_is_not_delayed(app: ritornello.App, block: str, *, in_task: bool) -> None:
    lock = asyncio.Lock()

    async def wait() -> None:
        if block == "with":
            async with lock:
                await app.receive("never")
        await lock.acquire()
        if block == "finally":
            try:
                await app.receive("never")
            finally:
                lock.release()
        try:
            await app.receive("never")
        except asyncio.CancelledError:
            lock.release()
            raise

    @app.function
    async def one() -> None:
        await (asyncio.create_task(wait()) if in_task else wait())

    async with working(app):
        await stored(app, await one.start())
        assert not lock.locked()


@pytest.mark.parametrize(
    "source", ["pass", "half a (", "async def one():\n if lock:\n  await app.receive('never')\n"]
)
async def test_a_clean_up_is_not_delayed_if_its_file_is_replaced(app, tmp_path, source) -> None:
    lock, file = asyncio.Lock(), tmp_path / "deployed.py"
    file.write_text("async def one():\n async with lock:\n  await app.receive('never')\n")
    one = app.function(runpy.run_path(str(file), {"app": app, "lock": lock})["one"])
    file.write_text(source)
    async with working(app):
        await stored(app, await one.start())
        assert not lock.locked()


async def test_it_stays_if_its_file_is_newer_than_the_worker(app, tmp_path) -> None:
    begun, file = [], tmp_path / "installed.py"
    file.write_text("async def one():\n begun.append(1)\n await app.receive('go')\n")
    one = app.function(runpy.run_path(str(file), {"app": app, "begun": begun})["one"])
    async with stored_run(app, one, key="a") as run:
        await one.send("a", "go")
        await ended(app, run)
    assert begun == [1]


async def test_a_block_around_the_definition_does_not_count(app: ritornello.App) -> None:
    begun: list[None] = []
    with suppress():  # noqa: B022 - any block

        @app.function
        async def one() -> None:
            begun.append(None)
            await app.receive("go")

    async with working(app):
        await stored(app, run := await one.start(key="a"))
        await one.send("a", "go")
        await ended(app, run)
    assert len(begun) == 1


async def test_questions_and_output_of_a_sealed_run(ritornello_server: LocalServer) -> None:
    app, begun = ritornello.App(ritornello_server.url, secrets=[OLD]), []

    @app.function(sealed=True)
    async def one() -> str | None:
        begun.append(None)
        first = asyncio.ensure_future(app.ask("first?", choices=["yes"]))
        await app.step(app.emit, "before")
        await app.step(app.emit, await app.receive("word"))
        first.cancel()
        return await app.ask("second?", choices=["yes"])

    async with working(app):
        client, run = await app._opened(), await one.start(key="a")
        await stored(app, run)
        await one.send("a", "word", "after")
        await stored(app, run)
        (question,) = await client.questions("one")
        await client.answer(question.id, "yes")
        assert [chunk async for chunk in run.follow()] == ["before", "after"]
        assert (await run.result(), len(begun)) == ("yes", 1)


async def test_a_conversation_outlives_lost_answers(
    chat: Chat, ritornello_server: LocalServer
) -> None:
    async with _working(chat.app, 1):
        run = await chat.start("a", "hi")
        ritornello_server.faults.drop(of="store")
        await chat.say(run, "store", "and")
        ritornello_server.faults.drop(of="append")
        await chat.say(run, "append")
        assert await chat.end(run) == chat.steps == ["hi", "store", "and", "append"]


@pytest.mark.parametrize("seed", range(2))
async def test_workers_share_more_conversations_than_they_have_places(
    chat: Chat, seed: int
) -> None:
    async def talk(key: str) -> None:
        random, words = Random(f"{seed} {key}"), [f"{key}{one}" for one in range(25)]
        run = await chat.start(key)
        for one in words:
            await chat.function.send(key, "word", one)
            if random.random() < 0.7:
                await stored(chat.app, run)
            if random.random() < 0.1:
                with suppress(ritornello.RitornelloError):  # it may be active
                    await run.bring_forward()
        assert {one.cause for one in (await stored(chat.app, run)).history} == {"requested"}
        assert await chat.end(run) == words

    async with _working(chat.app, 2), _working(chat.app, 3):
        await asyncio.gather(*map(talk, "abcdef"))
    assert set(Counter(chat.steps).values()) == {1}
    assert not chat.here
