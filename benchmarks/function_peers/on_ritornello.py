"""Functions of Ritornello."""

import time
from uuid import uuid4

import ritornello
from benchmarks.function_peers.marks import ENTERED, WAITS, leave

app = ritornello.App()


@app.function
async def plain(number: int) -> None:
    leave(number)


@app.function
async def stepped(number: int) -> None:
    begun_s = time.monotonic()
    for _ in range(3):
        number = await app.step(step, number)
    leave(number, begun_s)


@app.function
async def long(count: int) -> None:
    leave(await _sum_of_steps(count))


@app.function
async def waiter(count: int) -> None:
    leave(ENTERED)
    total = await _sum_of_steps(count)
    leave(WAITS)
    leave(total + await app.receive("wake"))


@app.function
async def parent(count: int) -> None:
    results = await app.results(await child.start_many([(one,) for one in range(count)]))
    leave(sum(one for one in results if isinstance(one, int)))


@app.function
async def child(number: int) -> int:
    return number


def step(number: int) -> int:
    return number


async def _sum_of_steps(count: int) -> int:
    return sum([await app.step(step, one) for one in range(count)])


async def start(number: int, *, steps: bool) -> None:
    await (stepped if steps else plain).start(number)


async def begin(name: str, count: int) -> str:
    # A run that waits for a message leaves its worker within seconds, so a waiter is a sleeper too.
    function = {"long": long, "parent": parent, "waiter": waiter, "sleeper": waiter}[name]
    key = uuid4().hex
    await function.start(count, key=key)
    return key


async def send(key: str, value: int) -> None:
    await waiter.send(key, "wake", value)
