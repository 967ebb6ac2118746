"""Lets 0.11.0 leave pending messages and cancelled runs at level 14, for `test_pending.py`.

With the source of that release in `PYTHONPATH`:

    .venv/bin/python -P tests/formats/pending.py tests/formats/level-14-pending/data.tar.xz
"""

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import ritornello
from ritornello.testing import Cluster

CARTS = "carts"


def program(app: ritornello.App, do: Callable[[str], object], **undo: bool) -> SimpleNamespace:
    """Define the functions. `do` gets each effect."""

    def effect(text: str) -> None:
        do(text)

    async def book(seat: str) -> None:
        try:
            await app.step(effect, f"reserve {seat}")
            await app.receive("paid")
        finally:
            await app.step(effect, f"release {seat}")
            await app.receive("refunded")
            await app.step(effect, f"close {seat}")

    @app.function(name="chat")
    async def chat(name: str) -> list[str]:
        said = [await app.receive("said"), await app.receive("said")]
        await app.step(effect, f"{name} said {said}")
        return said

    return SimpleNamespace(
        chat=chat,
        book=app.function(name="book", **undo)(book),
        hold=app.function(name="hold")(book),
    )


async def is_suspended(client: ritornello.Client, *targets: tuple[str, str]) -> bool:
    return all([(await client.get(target)).phase == "stored" for target in targets])


async def leave_runs(url: str) -> None:
    effects: list[str] = []
    app = ritornello.App(url)
    functions = program(app, effects.append, undo=True)
    async with await app.opened() as client:
        worker = app.worker()
        working = asyncio.create_task(worker.run())
        await functions.chat.send("ann", "skipped", "never received", start=("ann",))
        await functions.chat.send("ann", "said", "one", start=("ann",))
        cancelled = await functions.book.start("1A", key="cancelled")
        undoing = await functions.book.start("2B", key="undoing")
        await functions.hold.start("3C", key="open")
        while len(effects) < 3:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.1)

        await undoing.cancel()
        runs = [("chat", "ann"), ("book", "cancelled"), ("book", "undoing"), ("hold", "open")]
        while len(effects) < 4 or not await is_suspended(client, *runs):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        worker.stop()
        await working

        # No worker has seen these.
        await cancelled.cancel()
        for text in ("two", "three", "four"):
            await functions.chat.send("ann", "said", text, start=("ann",))


async def leave_sessions(client: ritornello.Client) -> None:
    await client.send((CARTS, "waiting"), "add", "book", start="first")
    await client.send((CARTS, "waiting"), "add", "pen", start="unused")

    held = await client.new(CARTS, "first", key="parked")
    await client.send((CARTS, "parked"), "add", "cup")
    await client.send((CARTS, "parked"), "add", "lamp", start="second")
    await held.park("broken")


async def record(cluster: Cluster) -> None:
    await leave_runs(cluster.urls[0])
    await asyncio.sleep(
        12
    )  # so that the runs are in a checkpoint, and the sessions only in the log
    async with cluster.client() as client:
        await leave_sessions(client)
        assert (await client.cluster()).level == 14


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[2]))
    from tests.archives import pack

    with TemporaryDirectory() as name:
        with Cluster(1, directory=Path(name)) as cluster:
            asyncio.run(record(cluster))
        pack(next(Path(name).glob("*/journal")).parent.iterdir(), Path(sys.argv[1]))
