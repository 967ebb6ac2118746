"""Each timer of the event loop works across replays."""

import asyncio
import time
from contextlib import asynccontextmanager, suppress
from itertools import count

import anyio
import pytest

from ritornello.errors import RunParked

pytestmark = pytest.mark.live


_replays = count()


def now_s():
    return asyncio.get_running_loop().time()


async def timeout_at(receive):
    deadline = now_s() + 600
    with suppress(TimeoutError):
        while True:
            async with asyncio.timeout_at(deadline):
                await receive()


async def odd_deadline(receive):
    deadline = now_s() + 599.987
    with suppress(TimeoutError):
        while True:
            async with asyncio.timeout_at(deadline):
                await receive()


async def computed_each_time(receive):
    begun = now_s()
    with suppress(TimeoutError):
        while True:
            async with asyncio.timeout_at(begun + 600):
                now_s()
                await receive()


async def after_other_readings(receive):
    for _ in range(20 + next(_replays)):  # as a shared limiter does
        now_s()
    await timeout_at(receive)


async def used_after_a_wait(receive):
    deadline = now_s() + 600
    await receive()
    with suppress(TimeoutError):
        async with asyncio.timeout_at(deadline):
            while True:
                await receive()


async def rescheduled(receive):
    with suppress(TimeoutError):
        async with asyncio.timeout(400) as timeout:
            await receive()
            timeout.reschedule(timeout.when() + 200)
            while True:
                await receive()


async def move_on_after(receive):
    with anyio.move_on_after(600) as scope:
        while True:
            await receive()
    assert scope.cancelled_caught


async def fail_after(receive):
    with pytest.raises(TimeoutError), anyio.fail_after(600):
        while True:
            await receive()


async def anyio_deadline(receive):
    deadline, is_over = anyio.current_time() + 600, False
    while not is_over:
        with anyio.CancelScope(deadline=deadline) as scope:
            await receive()
        is_over = scope.cancelled_caught


async def call_later(receive):
    async def listen():
        while True:
            await receive()

    task = asyncio.create_task(listen())
    handle = asyncio.get_running_loop().call_later(600, task.cancel)
    assert 590 < handle.when() - now_s() <= 600.001
    await asyncio.wait([task])
    assert not handle.cancelled()


WAYS = [
    timeout_at,
    odd_deadline,
    computed_each_time,
    after_other_readings,
    used_after_a_wait,
    rescheduled,
    move_on_after,
    fail_after,
    anyio_deadline,
    call_later,
]


@pytest.mark.parametrize("way", WAYS)
async def test_messages_do_not_extend_a_deadline(app, ritornello_server, way):
    @app.function(max_attempts=1)
    async def collect() -> int:
        begun = await app.now()
        await way(lambda: app.receive("item"))
        took_s = (await app.now() - begun).total_seconds()
        await app.sleep("1h")
        return round(took_s / 10)

    async with ritornello_server.run(app) as running:
        run = await collect.start(key="a")
        for _ in range(4):
            await running.advance(130)
            await collect.send("a", "item")
        assert await run.result() == 60


async def test_timeouts_that_begin_in_the_same_instant_of_a_replay_stay_apart(
    app, ritornello_server
):
    @app.function(max_attempts=1)
    async def collect() -> int:
        total = 0
        with suppress(TimeoutError):
            while True:
                async with asyncio.timeout_at(now_s() + 600), asyncio.timeout(600):
                    total += await app.receive("item")
        return total

    async with ritornello_server.run(app) as running:
        run = await collect.start(key="a")
        for _ in range(5):
            await running.advance(500)
            await collect.send("a", "item", 1)
        assert await run.result() == 5


@pytest.mark.parametrize("way", ["asyncio", "anyio"])
async def test_an_absolute_deadline_that_fails_the_attempt_begins_anew(app, ritornello_server, way):
    @app.function(max_attempts=2)
    async def collect() -> object:
        if way == "anyio":
            with anyio.fail_after(3600):
                return await app.receive("paid")
        async with asyncio.timeout_at(now_s() + 3600):
            return await app.receive("paid")

    async with ritornello_server.run(app) as running:
        paid, unpaid = await collect.start(key="a"), await collect.start(key="b")
        await running.advance("110m")
        await collect.send("a", "paid", 5)
        assert await paid.result() == 5
        with pytest.raises(RunParked, match="2 failures in a row"):
            await unpaid.result()


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_a_stall_in_a_replay_fires_no_later_timeout(app, run_to_end, library):
    stalls_s = [0.02, 0]

    @asynccontextmanager
    async def timeout(seconds, stall_s=0):
        deadline = now_s() + seconds
        made = asyncio.timeout(seconds)
        time.sleep(stall_s)  # noqa: ASYNC251 - as on a busy machine
        if library == "asyncio":
            async with made:
                yield
        else:
            with anyio.CancelScope(deadline=deadline) as scope:
                yield
            if scope.cancelled_caught:
                raise TimeoutError

    @app.function(max_attempts=1)
    async def load() -> None:
        with suppress(TimeoutError):
            async with timeout(0.013, stalls_s.pop()):
                await asyncio.sleep(5)
        async with timeout(3600):
            await asyncio.sleep(0.001)
        await app.sleep("1h")

    await run_to_end(app, load)


async def test_anyio_ends_a_slow_step(app, run_to_end):
    @app.function(max_attempts=1)
    async def load() -> bool:
        with anyio.move_on_after(0.02) as scope:
            await app.step(asyncio.sleep, 60)
        await app.sleep("1h")
        return scope.cancelled_caught

    assert await run_to_end(app, load)


@pytest.mark.parametrize("beside", [asyncio.Event, asyncio.Queue])
async def test_a_run_leaves_for_a_long_sleep_beside_a_queue(app, run_to_end, beside):
    @app.function
    async def remind() -> str:
        thing = beside()
        waiting = asyncio.create_task(thing.wait() if beside is asyncio.Event else thing.get())
        await asyncio.sleep(86_400)
        waiting.cancel()
        return "reminded"

    assert await run_to_end(app, remind) == "reminded"


async def test_the_clock_stays_real_for_a_limiter_that_runs_share(app, ritornello_server):
    next_s = 0.0

    async def limit():
        nonlocal next_s
        while now_s() < next_s:  # noqa: ASYNC110 - as simple limiters do
            await asyncio.sleep(0.002)
        next_s = now_s() + 0.005

    @app.function(max_attempts=1)
    async def call() -> None:
        for _ in range(2):
            await limit()
            await app.step(str)
            await app.sleep("1d")

    async with ritornello_server.run(app):
        for run in await call.start_many([()] * 3):
            await run.result()


async def test_the_timer_of_a_library_wakes_no_run(app, ritornello_server):
    library = {"__name__": "pool", "asyncio": asyncio}
    source = "def keep_alive(): return asyncio.get_running_loop().call_later(15, print)"
    exec(compile(source, "site-packages/pool.py", "exec"), library)  # noqa: S102 - our own
    timers = []

    @app.function
    async def wait() -> None:
        timers.append(library["keep_alive"]())
        await app.receive("never")

    async with ritornello_server.run(app) as running:
        await wait.start()
        await running.advance("1h")
    (timer,) = timers
    timer.cancel()
