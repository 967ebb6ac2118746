# ruff: noqa: T201 - a program of its own: it prints its progress
"""Correct programs with messages, for the clients of the last release and of today.

    python programs.py URLS DIRECTORY work NAME...    runs the handlers and functions
    python programs.py URLS DIRECTORY rounds NAME...  sends messages, and checks what comes of them

`rounds` prints a line after each round of all programs, until the file `stop` exists. Themes and
functions begin with the name of the directory, so several releases can share a cluster.
"""

import asyncio
import json
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import ritornello
from ritornello import Finish, Remove, Session, Store
from ritornello.errors import RunNotFound, SessionNotFound, WrongPhase

HANDLERS = ("renewal", "approvals", "talk", "tally", "skip", "ask", "pipeline", "reply")
FUNCTIONS = ("report", "debounce", "entity", "chat", "remind", "ask_cart", "cart")
LARGE_CHARS = 60_000
ROUND_S = 120
RETRIES: dict[str, Any] = {"max_attempts": 1000, "repeat_ms": 200, "repeat_cap_ms": "2s"}


class Programs:
    """Each program is a handler or function. `try_NAME` is one round of its sender."""

    client: ritornello.Client

    def __init__(self, urls: str, directory: Path, names: list[str]) -> None:
        self.app = ritornello.App(urls)
        self.directory = directory
        self.handlers = [name for name in names if name in HANDLERS]
        self.functions = {
            name: self.app.function(name=self.theme(name), keep="30d", **RETRIES)(
                getattr(self, name)
            )
            for name in names
            if name in FUNCTIONS
        }

    def theme(self, name: str) -> str:
        return f"{self.directory.name}-{name}"

    async def work(self) -> None:
        options = ritornello.WorkerOptions(failures_max=None)
        workers = [self.app.worker(20, options)] if self.functions else []
        for name in self.handlers:
            workers.append(ritornello.Worker(self.client, concurrency=20, options=options))
            workers[-1].handler(self.theme(name))(getattr(self, name))
        await asyncio.gather(*(worker.run() for worker in workers))

    async def repeat(self, names: tuple[str, ...]) -> None:
        for number in count(1):
            if (self.directory / "stop").exists():
                return
            async with asyncio.timeout(ROUND_S):
                await asyncio.gather(*(getattr(self, f"try_{name}")(number) for name in names))
            print("round", flush=True)

    # Files stand for the programs' databases.

    async def read(self, name: str) -> int:
        path = self.directory / name
        return int(path.read_text()) if path.exists() else 0

    async def write(self, name: str, number: int) -> None:
        path = self.directory / f"{name}.new"
        path.write_text(str(number))
        path.replace(self.directory / name)

    async def until_written(self, name: str, number: int) -> None:
        while await self.read(name) < number:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.03)

    async def result(self, name: str) -> Any:
        """Wait until the key of a program has a result."""
        while (view := await self.client.get((self.theme(name), "key"))).phase != "done":
            assert view.phase != "parked", view
            await asyncio.sleep(0.03)
        return json.loads(view.data)

    # One key is renewed again and again, and its results are kept.

    async def renewal(self, session: Session) -> Finish:
        numbers = [int(message.data) for message in session.receive()]
        # Large results would fill the cluster, unless they are evicted.
        padding = "x" * LARGE_CHARS * (self.directory / "large").exists()
        return Finish(json.dumps([numbers, padding]), keep="30d")

    async def try_renewal(self, number: int) -> None:
        await self.client.send((self.theme("renewal"), "key"), "said", str(number), start="")
        numbers, _ = await self.result("renewal")
        assert numbers == [number], numbers

    async def report(self) -> list[Any]:
        return [await self.app.receive("said"), "x" * LARGE_CHARS]

    async def try_report(self, number: int) -> None:
        await self.functions["report"].send("key", "said", number, start=())
        received, _ = await self.result("report")
        assert received == number, received

    # An order ships once after three approvals, also if a fourth comes.

    async def approvals(self, session: Session) -> Store | None:
        if len(session.messages) < 3:
            return Store(after="1d", seen=len(session.messages))
        session.receive()
        async with self.client.txn() as txn:
            txn.new(self.theme("shipped"), session.data, after="1d")
            txn.remove(session)
        return None

    async def try_approvals(self, number: int) -> None:
        order = self.theme("approvals"), f"order-{number}"
        for _ in range(3):
            await self.client.send(order, "approved", start=str(number))
        with suppress(SessionNotFound):
            await self.client.send(order, "approved")
            while await self.client.get(order):  # noqa: ASYNC110 - until it is removed
                await asyncio.sleep(0.03)

        (parcel,) = [view async for view in self.client.list(self.theme("shipped"))]
        assert int((await self.client.get(parcel.id)).data) == number
        await self.client.remove(parcel.id)

    # The last change of a burst is always indexed.

    async def debounce(self) -> None:
        if await self.app.receive("said", timeout=0.05) is None:
            await self.app.step(self.index)
            if await self.app.receive("said", timeout=0) is None:
                return
        self.app.restart()

    async def index(self) -> None:
        await self.write("indexed", await self.read("page"))
        await asyncio.sleep(0.05)  # so the next burst often begins during this step

    async def try_debounce(self, number: int) -> None:
        for version in (2 * number, 2 * number + 1):
            await self.write("page", version)
            await self.functions["debounce"].send("key", "said", start=())
        await self.until_written("indexed", version)

    # An entity gets each message once, in order.

    async def entity(self, last: int = 0) -> None:
        await self.app.publish("last", last)
        number = await self.app.receive("said")
        assert number == last + 1, (last, number)
        await self.app.step(self.write, "entity", number)
        self.app.restart(number)

    async def try_entity(self, number: int) -> None:
        for message in (2 * number - 1, 2 * number):
            await self.functions["entity"].send("key", "said", message, start=())
        await self.until_written("entity", message)

    # A function that never receives uses `start` only to make sure that a run is open.

    # The recipes of the manual.

    async def tally(self, session: Session) -> None:
        total = int(session.data) + sum(int(message.data) for message in session.receive())
        async with self.client.txn() as txn:
            txn.replace(session, str(total))
            txn.store(session)

    async def try_tally(self, number: int) -> None:
        target = self.theme("tally"), "key"
        for amount in "12":
            await self.client.send(target, "said", amount, start="0")
        while (view := await self.client.get(target)).messages:  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.03)
        assert int(view.data) == 3 * number, view

    async def talk(self, session: Session) -> Remove | None:
        lines = json.loads(session.data) or []
        messages = session.receive()
        if not messages:
            await self.note(*lines)
            return Remove()
        lines += [message.data.decode() for message in messages]
        async with self.client.txn() as txn:
            txn.replace(session, json.dumps(lines))
            txn.store(session, after=1)
        return None

    async def skip(self, session: Session) -> Remove:
        """Its first message is bad. Nobody handles the copy."""
        for message in session.receive():
            if message.number == 0:
                async with self.client.txn() as txn:
                    txn.touch(session)
                    txn.new(
                        self.theme("skipped"),
                        message.data,
                        key=session.id,
                        after="30d",
                        on_conflict="return_existing",
                    )
            await self.note(message.data.decode())
        return Remove()

    async def ask(self, session: Session) -> Remove:
        answered = int(session.data)
        for message in session.receive():
            if message.number >= answered:
                async with self.client.txn() as txn:
                    txn.new(self.theme("reply"), message.data, group=session.key, after=0)
                    txn.replace(session, str(message.number + 1))
        return Remove()

    async def pipeline(self, session: Session) -> None:
        data = b" ".join(message.data for message in session.receive())
        async with self.client.txn() as txn:
            txn.new(self.theme("reply"), data, after=0)
            txn.remove(session)

    async def reply(self, session: Session) -> Remove:
        await self.note(session.data.decode())
        return Remove()

    async def chat(self, said: list[str]) -> None:
        text = await self.app.receive("said", timeout=1.5)
        if text is not None:
            await self.app.step(self.note, text)
            self.app.restart([*said[-19:], text])

    async def remind(self, _: list[str]) -> None:
        text = await self.app.receive("said")
        await self.app.step(self.note)
        await self.app.sleep(10)
        await self.app.step(self.note, text)

    async def ask_cart(self, _: list[str]) -> None:
        me = ritornello.current_run()
        await self.functions["cart"].send("ann", "add", [me.key, me.id], start=())
        await self.app.receive(me.id)
        await self.app.step(self.note, await self.app.receive("said"))

    async def cart(self) -> None:
        await self.app.step(self.answer, *await self.app.receive("add"))
        self.app.restart()

    async def answer(self, key: str, id: str) -> None:
        with suppress(RunNotFound, WrongPhase):
            await self.functions["ask_cart"].send(key, id)

    async def note(self, *texts: str) -> None:
        with (self.directory / "handled").open("a") as file:
            file.write("".join(f"{word}\n" for text in texts for word in text.split()))


async def main(urls: str, directory: str, command: str, *names: str) -> None:
    programs = Programs(urls, Path(directory), list(names))
    async with programs.app.client() as programs.client:
        if command == "work":
            await programs.work()
        else:
            await programs.repeat(names)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
