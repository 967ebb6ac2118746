"""Runs are read and repaired: `status`, `steps`, `rewind` and `forget`."""

import asyncio

import pytest

import ritornello
from ritornello.errors import LimitExceeded, RunParked, SessionNotFound, WrongPhase
from ritornello.testing import LocalServer
from tests.sdk.functions.working import parked, stored, stored_run, until, working

pytestmark = pytest.mark.live


async def test_the_status_says_what_a_run_waits_for(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def ship(address: str) -> str:
        label = await app.step(str.upper, address)
        await app.sleep("2h")
        payment = await app.receive("paid", timeout="3d")
        return f"{label} {payment}"

    run = await ship.start("berlin", key="order-1", after="1h")
    assert (await run.status()).phase == "planned"
    ritornello_server.clock.advance(3_600)
    await until(app, run, lambda found: found is not None and found.phase == "ready")
    assert (await run.status()).summary == "no worker has taken it yet"
    async with working(app):
        view = await stored(app, run)
        status = await run.status()
        assert status.last is not None
        assert (status.phase, status.last.name, status.last.value) == (
            "sleeping",
            "upper",
            "BERLIN",
        )
        assert status.summary.startswith("it sleeps until 20")
        assert status.due_ms == view.due_ms
        assert status.worker.partition(":")[2]
        ritornello_server.clock.advance(7_200)
        await until(app, run, lambda found: found is not None and len(found.chunks) == 4)
        await stored(app, run)
        status = await run.status()
        assert status.phase == "waiting"
        assert status.summary.startswith("it waits for the message paid until 20")
        first, sleep, message = await run.steps()
        assert (first.number, first.kind, first.worker) == (1, "step", status.worker)
        assert (sleep.kind, sleep.is_over) == ("sleep", True)
        assert sleep.took_ms == pytest.approx(7_200_000, abs=1_000)
        assert (message.kind, message.name, message.is_over) == ("message", "paid", False)
        await ship.send("order-1", "paid", {"cents": 999})
        assert await run.result(timeout=60) == "BERLIN {'cents': 999}"
    assert (await run.status()).phase == "returned"
    assert [one.kind for one in await run.steps()] == ["step", "sleep", "message"]
    with pytest.raises(WrongPhase, match="has returned already"):
        await run.rewind(to=1)


async def test_the_status_says_why_a_run_has_failed(app: ritornello.App) -> None:
    def charge(cents: int) -> None:
        raise ConnectionError(f"no bank for {cents}")

    @app.function
    async def pay(cents: int) -> None:
        await app.step(len, "ok")
        await app.step(charge, cents)

    async with stored_run(app, pay, 999) as run:
        status = await run.status()
    assert (status.phase, status.failures, status.failed_step) == ("failing", 1, "charge")
    assert status.error == "ConnectionError: no bank for 999"
    assert "in charge" in status.trace
    assert "no bank for 999 in the step charge, and will be retried at 20" in status.summary
    assert [one.name for one in await run.steps()] == ["len"]


async def test_a_parked_run_can_be_rewound_to_an_earlier_step(app: ritornello.App) -> None:
    done: list[str] = []
    rates = {"EUR": 0}

    def rate(currency: str) -> int:
        done.append("rate")
        return rates[currency]

    @app.function
    async def child() -> str:
        return "child"

    @app.function(max_attempts=1)
    async def pay(currency: str) -> int:
        await app.step(done.append, "begin")
        found = await app.step(rate, currency)
        await child.start()
        return 100 // found

    async with working(app):
        run = await pay.start("EUR")
        await parked(app, run)
        assert (await run.status()).failures == 1
        assert [one.name for one in await run.steps()] == ["append", "rate", "child.start"]
        with pytest.raises(ValueError, match="the run has 3 steps"):
            await run.rewind(to=4)
        rates["EUR"] = 5
        await run.rewind(to=1)
        assert await run.result(timeout=60) == 20
        client = await app._opened()
        assert len([one async for one in client.list("child")]) == 1
    assert done == ["begin", "rate", "rate"]


@pytest.mark.parametrize("to", [0, 1])
async def test_a_rewind_takes_the_run_from_its_worker(app: ritornello.App, to: int) -> None:
    done: list[str] = []
    hangs = asyncio.Event()

    async def hang() -> str:
        if not hangs.is_set():
            hangs.set()
            await asyncio.sleep(60)
        return "done"

    @app.function
    async def ship() -> str:
        await app.step(done.append, "label")
        return await app.step(hang)

    async with working(app):
        run = await ship.start()
        await asyncio.wait_for(hangs.wait(), 60)
        assert (await run.status()).phase == "running"
        await run.rewind(to=to)
        assert await run.result(timeout=60) == "done"
    assert done == ["label"] * (2 - to)


async def test_a_sleep_starts_again_after_a_rewind(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def wait() -> None:
        await app.sleep("2h")
        await app.receive("end")

    async with stored_run(app, wait) as run:
        ritornello_server.clock.advance(7_200)
        await until(app, run, lambda found: found is not None and len(found.chunks) == 3)
        await stored(app, run)
        await run.rewind(to=0)
        await until(app, run, lambda found: found is not None and len(found.chunks) == 3)
        await stored(app, run)
        (sleep,) = await run.steps()
        assert (sleep.kind, sleep.is_over) == ("sleep", False)
        with pytest.raises(ValueError, match="the run has 1 step: rewind to a number from 0 to 1"):
            await run.rewind(to=2)


async def test_a_wrong_message_can_be_forgotten(app: ritornello.App) -> None:
    @app.function
    async def collect() -> int:
        first = await app.receive("paid")
        second = await app.receive("paid")
        return 100 * first + second

    async with working(app):
        run = await collect.start(key="order-1")
        await collect.send("order-1", "paid", 1)
        await until(app, run, lambda found: found is not None and len(found.chunks) > 2)
        await stored(app, run)
        await run.forget(0)
        await run.forget(0)
        await collect.send("order-1", "paid", 2)
        await collect.send("order-1", "paid", 3)
        assert await run.result(timeout=60) == 203


async def test_a_parked_run_stays_parked_when_it_forgets_a_message(app: ritornello.App) -> None:
    @app.function(max_attempts=1)
    async def collect() -> int:
        return 100 // await app.receive("paid")

    async with working(app):
        run = await collect.start(key="order-1")
        await collect.send("order-1", "paid", 0)
        await parked(app, run)
        with pytest.raises(ValueError, match="no message 7: it has 0"):
            await run.forget(7)
        await run.forget(0)
        with pytest.raises(RunParked, match="ZeroDivisionError"):
            await run.result(timeout=1)
        assert await run.steps() == []
        await collect.send("order-1", "paid", 0)
        await collect.send("order-1", "paid", 5)
        assert [one.number for one in (await run.status()).messages] == [1, 2]
        await run.forget(1, unpark=True)
        assert await run.result(timeout=60) == 20


async def test_a_full_run_can_only_be_rewound_to_its_start(app: ritornello.App) -> None:
    pages = 10_000

    @app.function(max_attempts=1)
    async def read() -> str:
        found = await app.receive("go")
        for number in range(pages):
            await app.step(abs, number)
        return found

    client = await app._opened()
    run = await read.start(key="book-1", after="1d")
    await read.send("book-1", "go", "wrong")
    await run.forget(0)
    await read.send("book-1", "go", "right")
    await client.append(run.id, '{"n":1,"receive":"go","message":1}')
    for first in range(0, 9_900, 100):
        async with client.txn() as txn:
            for number in range(first, first + 100):
                txn.append(run.id, f'{{"n":{number + 2},"step":"abs","value":{number}}}')
    await client.store(run.id, 0)
    async with working(app):
        await parked(app, run)
        with pytest.raises(LimitExceeded, match="run book-1 is full, so the run can only be"):
            await run.rewind(to=1)
        pages = 2
        await run.rewind(to=0)
        assert await run.result(timeout=60) == "right"


async def test_steps_are_listed_in_the_order_in_which_they_ended(app: ritornello.App) -> None:
    @app.function
    async def gather() -> list[object]:
        found = await asyncio.gather(app.receive("late"), app.step(str.upper, "a"))
        await app.step.options(name="last")(len, "abc")
        return found

    async with stored_run(app, gather, key="all") as run:
        step, wait = await run.steps()
        assert (step.name, step.task, wait.name, wait.is_over) == ("upper", "", "late", False)
        await run.rewind(to=1)
        await stored(app, run)
        await gather.send("all", "late")
        assert await run.result(timeout=60) == [True, "A"]


async def test_steps_are_kept_as_long_as_the_result(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(keep="1h", keep_steps=True, max_attempts=2)
    async def ship(address: str) -> str:
        label = await app.step(str.upper, address)
        await app.receive("stop", timeout=0.01)
        await app.sleep(0.01)
        return label

    client = await app._opened()
    run = await ship.start("berlin")
    # As if the worker of an earlier attempt had died while it wrote the steps.
    await client.new("steps.ship", key=run.id, after=0)
    async with working(app):
        assert await run.result(timeout=60) == "BERLIN"
        step, message, sleep = await run.steps()
        assert (step.name, step.value, message.name) == ("upper", "BERLIN", "stop")
        assert (message.is_over, sleep.is_over) == (True, True)
        again = await ship.start("paris")
        await again.result(timeout=60)
        await again.delete()
        ritornello_server.clock.advance(3_601)
        with pytest.raises(SessionNotFound):
            await run.steps()
        assert [one async for one in client.list("steps.ship")] == []


async def test_the_status_names_a_slow_step(
    app: ritornello.App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ritornello.functions.backend.slow_steps.SLOW_S", 0)
    monkeypatch.setattr("ritornello.functions.backend.slow_steps._POLL_S", 0.01)
    is_done = asyncio.Event()

    @app.function
    async def ship() -> None:
        await app.step(is_done.wait)

    async with working(app):
        run = await ship.start()
        async with asyncio.timeout(60):
            while (await run.status()).step != "wait":  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0.01)
        assert (await run.status()).summary == "a worker is busy with the step wait"
        assert await run.steps() == []
        is_done.set()
        await run.result(timeout=60)


async def test_runs_of_earlier_releases_can_be_read(app: ritornello.App) -> None:
    @app.function
    async def ship() -> None: ...

    run = await ship.start(key="order-1", after="1h")
    client = await app._opened()
    for record in (
        '{"n":1,"step":"label_for","value":"L-17"}',
        '{"n":2,"step":"charge","error":{"types":["bank.Declined"],"text":"no funds\\nat all"}}',
        '{"n":3,"sleep":1000}',
        '{"n":4,"wait":"paid"}',
    ):
        await client.append(run.id, record)
    first, second, sleep, wait = await run.steps()
    assert (first.value, first.begun_ms, first.took_ms, first.worker) == ("L-17", None, None, "")
    assert second.error == "Declined: no funds"
    assert (sleep.is_over, wait.is_over) == (True, False)
    assert (await run.status()).summary == "it waits for the message paid"


async def test_step_keys_stay_the_same_when_a_run_of_an_earlier_release_is_rewound(
    app: ritornello.App,
) -> None:
    keys: list[str] = []

    @app.function(max_attempts=1)
    async def pay() -> None:
        await app.step(lambda: keys.append(ritornello.step_key()))
        if len(keys) == 1:
            raise ConnectionError

    client = await app._opened()
    call = '{"function":"pay","restarted":true}'
    async with working(app):
        await client.new("pay", call, key="order-1", after=0)
        run = await pay.get("order-1")
        await parked(app, run)
        await run.rewind(to=0)
        await run.result(timeout=60)
    assert keys == [keys[0]] * 2
