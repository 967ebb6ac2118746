"""A worker for `benchmarks.activations`. Prints its CPU time."""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any
from uuid import uuid4

import uvloop

import ritornello

URL, LOAD, COUNT = sys.argv[1], sys.argv[2], int(sys.argv[3])
NAME = f"{LOAD}-{os.getpid()}"  # a theme of its own
app = ritornello.App(URL)
replies: asyncio.Queue[int] = asyncio.Queue()
begun: list[None] = []  # one for each time that a function with messages begins from the top


async def echo(value: object) -> str:
    return str(value)


async def plain() -> None: ...


async def after_steps() -> None:
    begun.append(None)
    for _ in range(COUNT):
        await app.step(bool, uuid4())
    await app.receive("wake")


async def after_messages() -> None:
    begun.append(None)
    for _ in range(COUNT):
        await app.receive("item")
    await app.receive("wake")


async def reply(number: int) -> None:
    replies.put_nowait(number)


async def conversation() -> None:
    begun.append(None)
    for _ in range(COUNT):
        await app.step(reply, await app.receive("item"))


async def gather() -> None:
    await asyncio.gather(*(app.step(echo, one) for one in range(COUNT)))


async def gather_children() -> None:
    await asyncio.gather(*(one.result() for one in await child.start_many([()] * COUNT)))


async def results() -> None:
    await app.results(await child.start_many([()] * COUNT))


child = app.function(name=f"child-{NAME}", keep="1m")(plain)


async def until(has_come: Callable[[Any], bool]) -> None:
    async with ritornello.Client(URL) as client:
        while not has_come(await client.theme(NAME)):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.2)


async def talk(function: Any) -> None:  # noqa: ANN401 - of any signature
    for number in range(COUNT):
        await asyncio.sleep(0.02)  # so that the run is stored
        await function.send("0", "item", number)
        await replies.get()


async def timed(work: Awaitable[object]) -> None:
    begun_s = time.process_time()
    await work
    print(time.process_time() - begun_s)


async def main() -> None:
    function = app.function(name=NAME, keep="5m")(globals()[LOAD])
    run = await function.start(key="0")
    for _ in range(COUNT if LOAD == "after_messages" else 0):
        await function.send("0", "item")
    worker = app.worker()
    working = asyncio.create_task(worker.run())
    if LOAD == "conversation":
        await timed(asyncio.gather(talk(function), run.result()))
        if len(begun) != 1:
            raise RuntimeError(f"the function did not stay: it had {len(begun) - 1} replays")
    elif LOAD.startswith("after"):
        await until(lambda theme: theme.stored)
        worker.stop()  # a new worker must replay the function, which stays on this one
        await working
        begun.clear()
        worker = app.worker()
        working = asyncio.create_task(worker.run())
        await timed(asyncio.gather(function.send("0", "wake"), run.result()))
        if len(begun) != 1:
            raise RuntimeError(f"the wake-up must be one replay, but had {len(begun)}")
    else:
        await timed(run.result())
    worker.stop()
    await working


if __name__ == "__main__":
    uvloop.run(main())  # as `ritornello run` does
