"""Functions whose runs must continue with later commits. To save this commit's journals:

.venv/bin/python -m tests.formats.functions tests/formats/$(git rev-parse --short HEAD)
"""

import asyncio
import json
import random
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from importlib import import_module
from pathlib import Path
from typing import Any
from uuid import uuid4

import ritornello
from ritornello.testing import LocalServer


class Declined(Exception): ...


@dataclass
class Order:
    id: str
    price: Decimal
    at: datetime


ORDER = Order("order-1", Decimal("9.90"), datetime(2030, 1, 31, 9, tzinfo=UTC))

Ended = Callable[[str], Awaitable[object]]


def program(app: ritornello.App, do: Callable[..., Any], ended: Ended) -> list[tuple[Any, Any]]:
    """Define functions, and return each with an argument.

    The functions call `do` for each effect, and `ended` with the run's key before they return.
    """

    async def weigh(order: Order) -> Decimal:
        do("weigh", order.id)
        await asyncio.sleep(random.random() / 100)
        return order.price / 3

    def charge(order: Order) -> None:
        do("charge", order.id)
        raise Declined("no funds")

    def pack(item: str, seconds: float) -> dict[str, Any]:
        do("pack", item)
        return {"item": item, "seconds": round(seconds)}

    @app.function(keep="100d")
    async def label(text: str) -> str:
        return f"label {text}"

    @app.function(final=Declined)
    async def sell(key: str, order: Order) -> list[Any]:
        found: list[Any] = [str(await app.step(weigh, order))]
        try:
            await app.step(charge, order)
        except Declined as error:
            found.append(str(error))
        await app.sleep("2h")
        found.append(await app.receive("paid", timeout="1d"))
        found.append(await app.receive("never", timeout="1h"))
        await ended(key)
        return found

    @app.function
    async def ship(key: str, items: list[str]) -> list[Any]:
        async def pack_one(item: str) -> dict[str, Any]:
            found = await app.step(pack, item, 1.5)
            await app.sleep("1ms")
            return found

        found: list[Any] = await asyncio.gather(*map(pack_one, items))
        runs = [await label.start(item, key=f"{key}-{item}") for item in items]
        found += [await one.result() for one in runs]
        await app.step(str, uuid4())  # a different id whenever the run is replayed
        await ended(key)
        return found

    return [(sell, ORDER), (ship, ["book", "pen", "cup"])]


async def record() -> dict[str, list[str]]:
    """Run each function once, and return the journals."""
    journals: dict[str, list[str]] = {}
    with LocalServer() as server:
        app = ritornello.App(server.url)

        async def ended(key: str) -> None:
            view = await (await app._opened()).get((key, key))  # noqa: SLF001
            journals[key] = [chunk.decode() for chunk in view.chunks]

        functions = program(app, lambda *_: None, ended)
        async with server.run(app) as running:
            for function, argument in functions:
                key = function.__name__
                await function.start(key, argument, key=key)
            await functions[0][0].send("sell", "paid", 999)
            while len(journals) < len(functions):
                await running.advance("1h")
    return journals


def write(folder: str) -> None:
    """Save the journals in a folder of the format that `test_formats.py` describes."""
    text = json.dumps(asyncio.run(record()), indent=1)
    Path(folder).mkdir(exist_ok=True)
    (Path(folder) / "functions.json").write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    import_module("tests.formats.functions").write(sys.argv[1])  # records name an error's module
