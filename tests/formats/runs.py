"""Runs that later commits must continue with the same step keys. To save this commit's journals:

.venv/bin/python -m tests.formats.runs tests/formats/$(git rev-parse --short HEAD)

Each step returns its key, and each function returns the results of its steps. This module also
works with release 0.11.0, and leaves out the functions that a release cannot run.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

import ritornello
from ritornello.errors import DeadlineExceeded, RunParked
from ritornello.functions.options import FunctionOptions
from ritornello.testing import LocalServer

CREATED_MS = 4_102_444_800_000  # of each run, because step keys depend on it
# The messages of each run. They come after an hour.
MESSAGES = {
    "race": [("paid", "1"), ("packed", "2")],
    "undo": [("ritornello.cancel", "")],
    "interrupted": [("ritornello.cancel", "")],
    "question": [("ritornello.answer.0", '{"choice":"yes","by":"anna","request":"9c1f"}')],
    "late": [("paid", "1")],
    "news": [("packed", "2")],
}

Function = Callable[[], Awaitable[list[Any]]]


async def deliver(client: ritornello.Client, id: str, name: str, data: str) -> None:
    """Send a message to a run. Only the server sends answers to questions."""
    question = name.removeprefix("ritornello.answer.")
    if question == name:
        await client.send(id, name, data)
    else:
        await client.answer(f"{id}.{question}", json.loads(data)["choice"])


class Shop:
    """Defines the functions. `done` lists the key of each step that was called."""

    def __init__(self, app: ritornello.App, *, fails: bool = False) -> None:
        self.app = app
        self.done: list[str] = []
        self._fails = fails

        @app.function(keep="1000d", **attempts(1))
        async def label(text: str) -> str:
            if not text:
                raise ValueError("no text")
            await app.sleep("10m")
            return text

        self._label = label
        self.calls: list[Function] = [self.timers, self.timeouts, self.locks, self.race]
        self.calls += [self.failure, self.children]
        if hasattr(app, "patched"):
            self.calls.append(self.names)
        if hasattr(app, "ask"):
            self.calls += [self.undo, self.question]
        if hasattr(app, "results"):
            self.calls += [self.late, self.news]
        if hasattr(app, "now"):
            self.calls.append(self.interrupted)

    def define(self, call: Function, ended: Callable[[str], Awaitable[None]] | None = None) -> Any:
        """Define a function that calls `ended` before it returns."""

        async def function() -> list[Any]:
            found = await call()
            if ended is not None:
                await ended(call.__name__)
            return found

        # Release 0.11.0 needs an option to raise `Cancelled`.
        has_option = "undo" in FunctionOptions.__annotations__
        how = {"undo": True} if has_option and call in {self.undo, self.interrupted} else {}
        return self.app.function(name=call.__name__, keep="1000d", **attempts(2), **how)(function)

    # Steps

    def work(self, *_: object) -> str:
        self.done.append(ritornello.step_key())
        return self.done[-1].partition("-")[2]  # without the run's id

    async def fail_once(self) -> str:
        if self._fails:
            self._fails = False
            await asyncio.sleep(0.02)
            raise ConnectionError
        return self.work()

    async def key_of(self, id: str) -> str:
        return ((await self.app.client().get(id)).key or "").partition("-")[2]

    # Functions

    async def timers(self) -> list[Any]:
        async def pack(item: int) -> list[str]:
            await asyncio.sleep(0.01 * item)
            first = await self.app.step(self.work, await asyncio.to_thread(str, item))
            await asyncio.sleep(0.01)
            return [first, await self.app.step(self.work, str(item))]

        return [*await asyncio.gather(pack(1), pack(0))]

    async def timeouts(self) -> list[Any]:
        step, found = self.app.step, []
        with suppress(TimeoutError):
            await asyncio.wait_for(step(asyncio.sleep, 60), 0.02)
        async with asyncio.timeout(600):
            found.append(await step(self.work, Decimal("9.90")))
        await self.app.sleep("10m")
        return [*found, await step(self.work, Decimal("9.90"))]

    async def locks(self) -> list[Any]:
        lock = asyncio.Lock()

        async def pack(item: str) -> str:
            async with lock:
                await self.app.sleep("10m")
                return await self.app.step(self.work, item)

        return [*await asyncio.gather(pack("book"), pack("pen"))]

    async def race(self) -> list[Any]:
        app = self.app
        await app.sleep("2h")
        paid, packed = (asyncio.create_task(app.receive(one)) for one in ("paid", "packed"))
        found = [await paid]
        packed.cancel()
        found.append(await app.step(self.work))
        return [*found, await app.receive("packed", timeout=60), await app.step(self.work)]

    async def failure(self) -> list[Any]:
        async def pack() -> list[str]:
            return [await self.app.step(self.work), await self.app.step(self.work)]

        return [*await asyncio.gather(self.app.step(self.fail_once), pack())]

    async def children(self) -> list[Any]:
        runs = [await self._label.start("book"), *await self._label.start_many([("pen",)])]
        found = sorted([await one.result() async for one in self.app.as_completed(runs)])
        return found + [await self.app.step(self.key_of, one.id) for one in runs]

    async def names(self) -> list[Any]:
        app = self.app
        found = [await app.step.options(name="weigh")(self.work)]
        if app.patched("fraud-check"):
            found.append(await app.step(self.work))
        await app.sleep("10m")
        return [*found, await app.step.options(name="charge")(self.work)]

    async def undo(self) -> list[Any]:
        found = [await self.app.step(self.work)]
        try:
            await self.app.receive("never")
        except ritornello.Cancelled:
            found.append(await self.app.step(self.work))
        return found

    async def interrupted(self) -> list[Any]:
        async def listen() -> None:
            await asyncio.wait_for(self.app.receive("never"), 86_400)

        listener = asyncio.create_task(listen())
        try:
            await asyncio.Event().wait()
        except ritornello.Cancelled:
            listener.cancel()
        return [await self.app.step.options(always=True)(self.work)]

    async def question(self) -> list[Any]:
        return [await self.app.ask("Sign?"), await self.app.step(self.work)]

    async def late(self) -> list[Any]:
        with suppress(TimeoutError):
            await asyncio.wait_for(self.app.receive("paid"), 600)
        await asyncio.sleep(7_200)
        return [await self.app.step(self.work), await self.app.receive("paid")]

    async def news(self) -> list[Any]:
        found: list[Any] = [*await self.app.receive(["paid", "packed"])]
        await self.app.publish("state", "packed")
        good, bad = await self._label.start_many([("book",), ("",)])
        try:
            await bad.result()
        except RunParked as error:
            found.append(error.error_text)
        with suppress(DeadlineExceeded):
            await good.result(timeout=0)
        return [*found, *await self.app.results([good]), await self.app.step(self.work)]


def attempts(limit: int) -> dict[str, Any]:
    """The option `max_attempts`, under the name that the installed release has for it."""
    return {"attempts" if "attempts" in FunctionOptions.__annotations__ else "max_attempts": limit}


def set_clock(server: LocalServer) -> None:
    server.clock.freeze()
    server.clock.advance((CREATED_MS - server.clock.now_ms) / 1000)


async def record() -> dict[str, Any]:
    """Run each function once. `early` is the length of its journal when its messages came."""
    found: dict[str, Any] = {}
    with LocalServer() as server:
        set_clock(server)
        app = ritornello.App(server.url)
        shop = Shop(app, fails=True)

        async def ended(name: str) -> None:
            view = await client.get((name, name))
            found[name]["chunks"] = [one.decode() for one in view.chunks]

        functions = {one.__name__: shop.define(one, ended) for one in shop.calls}
        async with server.client() as client:
            runs = {name: await one.start(key=name) for name, one in functions.items()}
            found |= {name: {} for name in runs}
            async with server.run(app) as running:
                await running.advance("1h")
                for name in runs.keys() & MESSAGES.keys():
                    view = await client.get((name, name))
                    found[name]["early"] = len(view.chunks)
                    found[name]["asked"] = [one.data.decode() for one in view.messages]
                    for message in MESSAGES[name]:
                        await deliver(client, view.id, *message)
                for name, run in runs.items():
                    found[name]["result"] = await run.result()
            children = [await client.get(one.id) async for one in client.list("label")]
    texts = {
        one.id: [one.key, json.loads(one.data) if one.phase == "done" else ""] for one in children
    }
    return {"runs": found, "children": texts}


if __name__ == "__main__":
    text = json.dumps(asyncio.run(record()), indent=1)
    Path(sys.argv[1]).mkdir(exist_ok=True)
    (Path(sys.argv[1]) / "runs.json").write_text(text + "\n", encoding="utf-8")
