"""Functions of Ritornello."""

import os

import ritornello
from benchmarks.function_peers.marks import leave

app = ritornello.App(
    options=ritornello.Options(prefer="leader") if os.environ.get("PREFER_LEADER") else None
)


@app.function
async def plain(number: int) -> None:
    leave(number)


@app.function
async def stepped(number: int) -> None:
    for _ in range(3):
        number = await app.step(step, number)
    leave(number)


def step(number: int) -> int:
    return number


async def start(number: int, *, steps: bool) -> None:
    await (stepped if steps else plain).start(number)
