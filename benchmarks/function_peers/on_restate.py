"""Handlers of Restate, each in the cheapest form that does the job.

- They belong to a plain service: a workflow or an idempotency key would make the server store more.
- Steps are coroutines, because the SDK runs other steps in threads.
- A message resolves an awakeable. A workflow's promise would need a second invocation.
- A parent starts all children, and awaits them one by one, because `restate.gather` is slower.
- The starter posts to the ingress with aiohttp, on connections that stay open.

Granian serves `app`. As a program, this module serves the sleeper with Hypercorn.
"""

import gc
import os
import time
from datetime import timedelta
from functools import cache
from pathlib import Path

import aiohttp
import restate
import uvloop
from hypercorn.asyncio import serve
from hypercorn.config import Config

from benchmarks.function_peers.marks import ENTERED, VARIABLE, WAITS, leave

gc.set_threshold(20_000)  # as `ritornello run` does for many runs at a time

# Only the handler knows the id of its awakeable, so it leaves the id here for the starter.
_AWAKEABLE = Path(os.environ[VARIABLE]).with_name("awakeable")

service = restate.Service("functions")
sleepers = restate.Service("sleepers")


@service.handler()
async def plain(_context: restate.Context, number: int) -> None:
    leave(number)


@service.handler()
async def stepped(context: restate.Context, number: int) -> None:
    begun_s = time.monotonic()
    for _ in range(3):
        number = await context.run_typed("step", step, number=number)
    leave(number, begun_s)


@service.handler()
async def long(context: restate.Context, count: int) -> None:
    leave(await _sum_of_steps(context, count))


@service.handler()
async def waiter(context: restate.Context, count: int) -> None:
    await _wait(context, count)


# By default, a handler is suspended only after a minute.
@sleepers.handler(inactivity_timeout=timedelta(seconds=1))
async def sleeper(context: restate.Context, count: int) -> None:
    await _wait(context, count)


@service.handler()
async def parent(context: restate.Context, count: int) -> None:
    calls = [context.service_call(child, one) for one in range(count)]
    leave(sum([await one for one in calls]))


@service.handler()
async def child(_context: restate.Context, number: int) -> int:
    return number


async def step(number: int) -> int:
    return number


async def _sum_of_steps(context: restate.Context, count: int) -> int:
    return sum([await context.run_typed("step", step, number=one) for one in range(count)])


async def _wait(context: restate.Context, count: int) -> None:
    leave(ENTERED)
    total = await _sum_of_steps(context, count)
    id, message = context.awakeable()
    if not _AWAKEABLE.exists():  # a replay is timed, so it writes nothing
        _AWAKEABLE.write_text(id, encoding="ascii")
    leave(WAITS)
    leave(total + await message)


app = restate.app([service])


@cache
def _session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        os.environ["RESTATE_URL"],
        connector=aiohttp.TCPConnector(limit=0),
        cookie_jar=aiohttp.DummyCookieJar(),
        raise_for_status=True,
    )


async def _post(path: str, value: int) -> None:
    async with _session().post(path, json=value) as answer:
        await answer.read()


async def start(number: int, *, steps: bool) -> None:
    await _post("/functions/stepped/send" if steps else "/functions/plain/send", number)


async def begin(name: str, count: int) -> str:
    _AWAKEABLE.unlink(missing_ok=True)
    owner = sleepers if name == "sleeper" else service
    await _post(f"/{owner.name}/{name}/send", count)
    return ""


async def send(_key: str, value: int) -> None:
    await _post(f"/restate/awakeables/{_AWAKEABLE.read_text(encoding='ascii')}/resolve", value)


if __name__ == "__main__":
    config = Config.from_mapping(
        bind=os.environ["HYPERCORN_ADDRESS"], graceful_timeout=0, keep_alive_timeout=3600
    )
    uvloop.run(serve(restate.app([sleepers]), config))
