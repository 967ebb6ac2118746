"""Open runs whose journals need an old replay rule. To record one with the commit that wrote it:

    git archive COMMIT api cluster sdk state | tar -x -C OLD
    PYTHONPATH=OLD/api:OLD/cluster:OLD/sdk:OLD/state python -m tests.formats.old_rules NAME FILE

Each function stops at the message "go". A fixture has the run's chunks and messages at that point.
"""

import asyncio
import json
import lzma
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import ritornello
from ritornello.testing import LocalServer
from tests.formats.runs import attempts, set_clock

PAGED_STEPS = 600
# The messages that a run gets after an hour, before it is saved
_MESSAGES = {
    "undo_in_task": [("ritornello.cancel", "")],
    "race": [("paid", "1"), ("packed", "2")],
    "question": [("ritornello.answer.0", '{"choice":"all of it","by":"anna"}')],
}


class Shop:
    """The functions. `done` lists the steps that were called."""

    def __init__(self, app: ritornello.App) -> None:
        self.app = app
        self.done: list[str] = []

        @app.function
        async def child() -> None:
            await app.receive("never")

        self._child = child

    def define(self, name: str) -> Any:
        call: Callable[..., Awaitable[Any]] = getattr(self, name)
        options = {"keep_steps": True} if name == "paged" else {}
        return self.app.function(name=name, keep="1000d", **attempts(4), **options)(call)

    async def work(self, what: str) -> str:
        self.done.append(what)
        return what

    async def hang(self) -> None:
        self.done.append("hang")
        await asyncio.Future()

    async def get_key(self) -> str:
        return ritornello.step_key().partition("-")[2]  # without the run's id

    async def finish(self, *results: object) -> list[Any]:
        await self.app.receive("go")
        return [*results, await self.app.step(self.work, "ship")]

    # Functions

    async def undo_in_task(self) -> list[Any]:
        """The main task cancels the undo step of another task."""
        app = self.app

        async def book() -> None:
            try:
                await app.receive("booked")
            except ritornello.Cancelled:
                await app.step(self.hang)

        booking = asyncio.create_task(book())
        try:
            return [await app.receive("never")]
        except ritornello.Cancelled:
            refund = await app.step(self.work, "refund")
            booking.cancel()
            await asyncio.wait([booking])
            notice = await app.step(self.work, "notify")
            return await self.finish(refund, booking.cancelled(), notice)

    async def timers(self) -> list[Any]:
        """One timer comes between two steps, and one cancels a step."""
        packed = await self.app.step(self.work, "pack")
        await asyncio.sleep(0.01)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await self.app.step(self.hang)
        return await self.finish(packed, await self.app.step(self.work, "weigh"))

    async def late_child(self) -> list[Any]:
        """A timeout cancels the wait for another run."""
        child = await self._child.start()
        try:
            outcome = await asyncio.wait_for(child.result(), 0.05)
        except TimeoutError:
            outcome = "late"
        return await self.finish(await self.app.step(self.work, outcome))

    async def timers_in_tasks(self) -> list[Any]:
        """Timers and sleeps win their races against a step and a message."""
        app = self.app
        winners = []
        for make_calls in (
            lambda: (app.step(self.hang), asyncio.sleep(0.02)),
            lambda: (app.receive("never"), app.sleep(60)),
        ):
            tasks = [asyncio.ensure_future(call) for call in make_calls()]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            tasks[0].cancel()
            await asyncio.wait(tasks)
            winners.append(await app.step(self.work, f"task {tasks.index(done.pop())}"))
        return await self.finish(*winners)

    async def race(self) -> list[Any]:
        """Both messages are there, but the function cancels the wait for the second."""
        app = self.app
        await app.sleep("2h")
        paid, packed = (asyncio.create_task(app.receive(name)) for name in ("paid", "packed"))
        amount = await paid
        packed.cancel()
        return [*await self.finish(amount), await app.receive("packed", timeout=60)]

    async def wait_for(self) -> list[Any]:
        """Only in Python 3.11 does the first step have a task of its own."""

        async def pack() -> str:
            return await self.app.step(self.work, "pack")

        packed = await asyncio.wait_for(pack(), 600)
        return await self.finish(packed, await self.app.step(self.work, "weigh"))

    async def restart(self, rounds: int = 1) -> list[Any]:
        """Returns the key of a step after the restart."""
        if rounds:
            self.app.restart(rounds - 1)
        # The first commits with restarts had no step keys.
        key = await self.app.step(self.get_key) if hasattr(ritornello, "step_key") else None
        await self.app.receive("go")
        return [key, await self.app.step(self.get_key)]

    async def refusal(self) -> list[Any]:
        """The function catches the error of a call that can never work."""
        with suppress(TypeError):
            await self.app.receive([])
        return await self.finish(await self.app.step(self.work, "pack"))

    async def question(self) -> list[Any]:
        return await self.finish(await self.app.ask("Refund?"))

    async def paged(self) -> None:
        """The kept steps need several pages."""
        for number in range(PAGED_STEPS):
            await self.app.step(self.work, make_filler(number))


def make_filler(number: int) -> str:
    return f"{number:1500}"


async def record(name: str, earlier: dict[str, Any] | None) -> dict[str, Any]:
    """Run a function until it waits for "go". With `earlier`, continue that saved run."""
    with LocalServer() as server:
        set_clock(server)
        app = ritornello.App(server.url)
        function = Shop(app).define(name)
        async with server.client() as client:
            if earlier is None:
                run_id = (await function.start()).id
            else:
                run_id = (await client.new(name, earlier["chunks"][0], after=0)).id

            async with server.run(app) as running:
                await running.advance("1h")
                for message in _MESSAGES.get(name, ()):
                    await client.send(run_id, *message)
                await running.advance("2h")

            if name == "paged":
                pages = [await client.get(page.id) async for page in client.list("steps.paged")]
                return {"id": run_id, "pages": {page.key: page.data.decode() for page in pages}}
            view = await client.get(run_id)
    return {
        "chunks": [chunk.decode() for chunk in view.chunks],
        "messages": [[message.name, message.data.decode()] for message in view.messages],
    }


def load(file: Path) -> dict[str, Any]:
    data = file.read_bytes()
    return json.loads(lzma.decompress(data) if file.suffix == ".xz" else data)


def save(name: str, file: Path, earlier: Path | None = None) -> None:
    saved = asyncio.run(record(name, earlier and load(earlier)))
    data = json.dumps(saved, indent=1).encode() + b"\n"
    file.write_bytes(lzma.compress(data) if file.suffix == ".xz" else data)


if __name__ == "__main__":
    save(sys.argv[1], *map(Path, sys.argv[2:]))
