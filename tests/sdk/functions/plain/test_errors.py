"""A run neither returns nor waits on while the error of a step lies unread. Failures count."""

import asyncio

import pytest

import ritornello.sync
from ritornello.errors import RunParked
from tests.suite.tiers import slow_except

pytestmark = pytest.mark.live


class Declined(Exception):
    pass


class Mailer:
    """Fails once for item 1."""

    def __init__(self, error=ConnectionError):
        self.sent, self._errors = [], [error()]

    def send(self, item: int) -> None:
        if item == 1 and self._errors:
            raise self._errors.pop()
        self.sent.append(item)


async def pool(send, *, is_tidy=False):
    queue = asyncio.Queue()
    for item in range(4):
        queue.put_nowait(item)

    async def work():
        while True:
            item = await queue.get()
            try:
                await send(item)
            except BaseException:
                if is_tidy:
                    queue.task_done()
                raise
            queue.task_done()

    workers = [asyncio.create_task(work()) for _ in range(2)]
    await queue.join()
    for one in workers:
        one.cancel()
    await asyncio.gather(*workers, return_exceptions=True)


async def tidy_pool(send):
    await pool(send, is_tidy=True)


def tasks_of(send):
    async def work(item):
        await send(item)

    return [asyncio.create_task(work(item)) for item in range(4)]


async def wait(send):
    await asyncio.wait(tasks_of(send))


async def first_exception(send):
    await asyncio.wait(tasks_of(send), return_when=asyncio.FIRST_EXCEPTION)


async def translated(send):
    async def careful(item):
        try:
            await send(item)
        except Exception as error:
            raise type(error)("not sent") from error

    await wait(careful)


WAYS = [pool, tidy_pool, wait, first_exception, translated]


@pytest.mark.quick
@pytest.mark.parametrize("way", slow_except(WAYS, pool, wait))
async def test_an_unread_error_fails_the_attempt(app, ritornello_server, way):
    mailer = Mailer()

    @app.function(max_attempts=2)
    async def send_all() -> str:
        await way(lambda item: app.step(mailer.send, item))
        return "all sent"

    async with ritornello_server.run(app):
        assert await (await send_all.start()).result() == "all sent"
    assert sorted(mailer.sent) == [0, 1, 2, 3]


@pytest.mark.parametrize("way", WAYS)
async def test_an_unread_final_error_parks_the_run(app, ritornello_server, way):
    mailer = Mailer(Declined)

    @app.function(final=Declined)
    async def send_all() -> None:
        await way(lambda item: app.step(mailer.send, item))

    async with ritornello_server.run(app):
        run = await send_all.start()
        with pytest.raises(RunParked, match="Declined"):
            await run.result()
        assert "the function has not read it" in (await run.status()).trace


async def fallback(send):
    try:
        await asyncio.gather(*tasks_of(send))
    except ConnectionError, Declined:
        return 1
    return 0


async def report(send):
    return sum(map(bool, await asyncio.gather(*tasks_of(send), return_exceptions=True)))


async def looked_at(send):
    done, _ = await asyncio.wait(tasks_of(send), return_when=asyncio.FIRST_EXCEPTION)
    return sum(one.exception() is not None for one in done)


async def read_after_cancel(send):
    tasks = tasks_of(send)
    await asyncio.wait(tasks)
    for one in tasks:
        one.cancel()
    try:
        tasks[1].result()
    except ConnectionError, Declined:
        return 1
    return 0


async def read_later(send):
    tasks = tasks_of(send)
    await asyncio.wait(tasks)
    await asyncio.sleep(0.05)
    return sum(one.exception() is not None for one in tasks)


@pytest.mark.parametrize("way", [fallback, report, looked_at, read_after_cancel, read_later])
@pytest.mark.parametrize("error", [ConnectionError, Declined])
async def test_an_error_that_is_read_belongs_to_the_function(app, run_to_end, way, error):
    mailer = Mailer(error)

    @app.function(max_attempts=1, final=Declined)
    async def count_failures() -> int:
        return await way(lambda item: app.step(mailer.send, item))

    assert await run_to_end(app, count_failures) == 1


@pytest.mark.parametrize("kind", [list, iter])
async def test_a_final_error_of_a_race_that_is_over_does_not_count(app, run_to_end, kind):
    async def send(item: int) -> None:
        if item:
            await asyncio.sleep(0.02)
            raise Declined

    @app.function(max_attempts=1, final=Declined)
    async def send_one() -> str:
        await next(iter(asyncio.as_completed(kind([app.step(send, item) for item in (0, 1)]))))
        await app.sleep("1h")
        return "sent"

    assert await run_to_end(app, send_one) == "sent"


@pytest.mark.parametrize("kind", ["receive", "ask", "result", "own timeout", "nap", "race"])
async def test_a_timeout_that_is_not_caught_counts_once(app, ritornello_server, kind):
    @app.function
    async def child() -> None:
        await app.receive("never")

    @app.function(max_attempts=3, repeat_ms="1m", repeat_cap_ms="1m")
    async def collect() -> object:
        if kind == "own timeout":
            return await (await child.start()).result(timeout="3h")
        async with asyncio.timeout(3 * 3600):
            if kind == "result":
                return await (await child.start()).result()
            if kind == "nap":
                return await asyncio.sleep(1e6)
            if kind == "race":
                return await asyncio.gather(app.receive("a"), app.sleep("30d"))
            return await (app.ask("Go?") if kind == "ask" else app.receive("go"))

    async with ritornello_server.run(app) as running:
        run = await collect.start()
        for _round in range(2):
            seen = []
            for _ in range(4):
                await running.advance("1h")
                status = await run.status()
                seen.append((status.phase == "parked", status.failures))
                await running.advance("2h")
            assert seen == [(False, 0), (False, 1), (False, 2), (True, 3)]
            await (await app._opened()).unpark(run.id)


def test_progress_ends_a_series_of_timeouts(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def child() -> None:
        app.receive("go")

    @app.function(max_attempts=2, repeat_ms="1m", repeat_cap_ms="1m")
    def collect() -> str:
        for key in "abc":
            child.start(key=key).result(timeout="1h")
        return "collected"

    with ritornello_server.run(app) as running:
        run = collect.start()
        for key in "abc":
            running.advance("90m")
            assert run.status().failures == 1
            child.send(key, "go")
            running.advance(0)
            assert run.status().failures == (3 if key == "c" else 0)  # at its end, all count
        assert run.result() == "collected"


async def test_a_slow_step_in_wait_for_gets_another_try(app, run_to_end):
    times_s = [0, 60]

    async def fetch() -> str:
        return await asyncio.sleep(times_s.pop(), "fetched")

    @app.function(max_attempts=2)
    async def load() -> str:
        return await asyncio.wait_for(app.step(fetch), 0.3)

    assert await run_to_end(app, load) == "fetched"
