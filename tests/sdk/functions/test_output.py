"""Live output of functions."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import date

import pytest

import ritornello
import ritornello.sync
from ritornello import Ended, Missed
from ritornello.errors import LimitExceeded, RunParked
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


@dataclass
class Progress:
    day: date


async def test_output_arrives_while_the_step_runs(ritornello_server: LocalServer) -> None:
    app, is_seen = ritornello.App(), threading.Event()

    def think() -> None:  # blocks the worker's event loop, but not its output
        app.emit("Hel")
        assert is_seen.wait(60)
        app.emit("lo")

    @app.function
    async def chat() -> None:
        app.emit(Progress(date(2030, 1, 31)))
        await app.step(think)
        await app.step(asyncio.to_thread, app.emit, "from a thread")

    def read(id: str) -> list[object]:
        found = []
        with ritornello_server.sync_client() as client:
            for chunk in client.follow(id):
                found.append(chunk)
                if chunk == "Hel":
                    is_seen.set()
        return found

    async with ritornello_server.client() as client:
        made = await client.new("chat", '{"function": "chat"}', after=0)
    reading = asyncio.get_running_loop().run_in_executor(None, read, made.id)
    async with ritornello_server.run(app):
        assert await reading == [{"day": "2030-01-31"}, "Hel", "lo", "from a thread"]


def test_a_replay_does_not_emit_again(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def ship() -> None:
        app.emit("packing")
        app.step(app.emit, "in a step")
        app.emit("waiting")
        app.sleep("1d")
        app.emit("shipped")

    with ritornello_server.run(app) as running:
        running.kill()
        run = ship.start()
        run.result()
        assert [*run.follow()] == ["packing", "in a step", "waiting", "shipped"]


def test_a_reader_can_learn_how_the_output_ended(ritornello_server: LocalServer) -> None:
    app, errors = ritornello.sync.App(), [ritornello.Park("no ink")]

    def write() -> None:
        app.emit("Hel")
        if errors:
            raise errors.pop()
        app.emit("lo")

    @app.function
    def chat() -> None:
        app.step(write)

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        run = chat.start()
        with pytest.raises(RunParked):
            run.result()
        assert [*run.follow()] == ["Hel"]
        assert [*run.follow(ended=True)] == ["Hel", Ended("parked")]
        client.unpark(run.id)
        run.result()
        assert [*run.follow(ended=True)] == ["Hel", "Hel", "lo", Ended("done")]


async def test_a_flood_is_cut_and_counted(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function
    async def flood() -> None:
        for number in range(300):
            app.emit([number, "x" * 50_000])

    async with ritornello_server.run(app):
        run = await flood.start()
        await run.result()
        missed, *chunks = [one async for one in run.follow()]
    assert missed == Missed(300 - len(chunks))
    assert [number for number, _ in chunks] == list(range(missed.count, 300))


async def test_output_that_ends_without_a_word_may_be_incomplete(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def chat() -> None:
        app.emit("Hel")
        await app.step(asyncio.Event().wait)

    async with ritornello_server.run(app):
        run = await chat.start()
        chunks = aiter(run.follow(ended=True))
        assert await anext(chunks) == "Hel"
        await run.cancel(force=True)
        assert [str(one) async for one in chunks] == ["[output may be missing]", "[removed]"]


async def test_a_follower_too_many_is_told_the_limit(ritornello_server: LocalServer) -> None:
    async def read() -> list[object]:
        return [one async for one in client.follow(made.id)]

    async with ritornello_server.client() as client:
        made = await client.new("chat", after="1d")
        readers = [asyncio.ensure_future(read()) for _ in range(1025)]
        (refused,), others = await asyncio.wait(readers, return_when=asyncio.FIRST_COMPLETED)
        with pytest.raises(LimitExceeded, match="1,024 calls of `follow`") as caught:
            refused.result()
        assert (caught.value.limit, caught.value.bound) == ("followers", 1024)
        with pytest.raises(LimitExceeded):
            await read()
        await client.remove(made.id)
        assert await asyncio.gather(*others) == [[]] * 1024


@pytest.mark.parametrize(
    ("chunk", "error", "text"),
    [
        ({"file": object()}, TypeError, "the chunk cannot be written as JSON: .*file"),
        ("x" * 70_000, ValueError, "70,002 bytes, and the limit is 65,536"),
        ([2**70], ValueError, "integers of 64 bits"),
    ],
    ids=["no JSON", "too large", "a long number"],
)
def test_a_wrong_chunk_is_refused_also_outside_of_a_run(
    chunk: object, error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        ritornello.App().emit(chunk)
