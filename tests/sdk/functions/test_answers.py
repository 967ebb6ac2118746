"""A replayed run gets the right results and repeats no step, wherever its worker dies."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any

import pytest

import ritornello
from ritornello import SessionView
from ritornello.testing import LocalServer
from tests.sdk.functions.timers import run_timers_only_if
from tests.sdk.functions.working import parked, stored, stored_run, until, working
from tests.support import waiting

pytestmark = pytest.mark.live


Replayed = Callable[[Any], Awaitable[Any]]


@pytest.fixture
async def app(ritornello_server: LocalServer) -> AsyncIterator[ritornello.App]:
    app = ritornello.App(ritornello_server.url)
    yield app
    await (await app._opened()).close()


@pytest.fixture
def replayed(app: ritornello.App, ritornello_server: LocalServer) -> Replayed:
    """Runs a function that sleeps for an hour, and returns the result of its replay."""

    async def result_of(function: Any) -> Any:
        async with working(app):
            run = await function.start()
            await stored(app, run)
            ritornello_server.clock.advance("1h")
            return await run.result(timeout=60)

    return result_of


async def test_a_loop_in_another_order_charges_no_customer_twice(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    """The order differs between processes if, for example, the function loops over a set."""
    orders = iter(["abcd", "dbca", "badc", "cadb"])
    charged: list[str] = []

    @app.function(max_attempts=10)
    async def bill() -> None:
        for customer in next(orders):
            await app.step(charged.append, customer)
            if len(charged) == 2:
                charged.append("-")
                await app.sleep("1h")

    async with stored_run(app, bill) as run:
        ritornello_server.clock.advance("1h")
        view = await until(app, run, lambda found: found is not None and len(found.history) > 1)
    assert view is not None
    assert "was the step append with another value of argument 1" in view.history[-1].reason
    assert charged == ["a", "b", "-"]


async def test_tasks_may_start_in_another_order_once_their_steps_have_names(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    orders = ["abcdef", "dbeafc", "cfabed"]
    charged: list[str] = []
    has_names = False

    async def charge(customer: str) -> None:
        step = app.step.options(name=f"charge {customer}") if has_names else app.step
        await step(charged.append, customer)

    @app.function
    async def bill() -> None:
        order = orders.pop()
        await asyncio.gather(*map(charge, order))
        await app.sleep("1h")

    async with stored_run(app, bill) as run:
        has_names = True
        ritornello_server.clock.advance("1h")
        await run.result(timeout=60)
    assert sorted(charged) == [*"abcdef"]


async def test_swapped_steps_do_not_get_each_others_results(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    currencies = ["EUR", "USD"]

    @app.function(max_attempts=1)
    async def quote() -> list[str]:
        rates = [await app.step("rate of {}".format, one) for one in currencies]
        await app.sleep("1h")
        return rates

    async with stored_run(app, quote) as run:
        currencies.reverse()
        ritornello_server.clock.advance("1h")
        view = await parked(app, run)
        assert "another value of argument 1" in view.history[-1].reason
        currencies.reverse()
        await (await app._opened()).unpark(run.id)
        assert await run.result(timeout=60) == ["rate of EUR", "rate of USD"]


async def test_a_step_that_moves_to_another_task_is_not_done_again(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    charged: list[str] = []
    is_new = False

    @app.function(max_attempts=1)
    async def pay() -> None:
        if is_new:
            await app.step(charged.append, "anna")
        else:
            await asyncio.gather(app.sleep(0), asyncio.create_task(charge()))
        await app.sleep("1h")

    async def charge() -> None:
        await app.step(charged.append, "anna")

    async with stored_run(app, pay) as run:
        is_new = True
        ritornello_server.clock.advance("1h")
        view = await parked(app, run)
        assert "Diverged: operation 1" in view.history[-1].reason
        is_new = False
        await (await app._opened()).unpark(run.id)
        await run.result(timeout=60)
    assert charged == ["anna"]


async def test_the_faster_of_two_steps_is_first_in_a_replay_too(
    app: ritornello.App, replayed: Replayed
) -> None:
    done: list[str] = []
    has_quote = asyncio.Event()

    async def ask(carrier: str) -> str:
        if carrier == "slow":
            await has_quote.wait()
        done.append(carrier)
        return carrier

    @app.function
    async def ship() -> str:
        asking = [asyncio.create_task(app.step(ask, one)) for one in ("slow", "quick")]
        first, rest = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
        has_quote.set()
        (quote,) = [one.result() for one in first]
        if quote == "quick":
            await asyncio.gather(*rest)
        await app.sleep("1h")
        return quote

    assert await replayed(ship) == "quick"
    assert done == ["quick", "slow"]


async def test_a_cancelled_step_is_cancelled_in_a_replay_too(
    app: ritornello.App, replayed: Replayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Functions can use `asyncio.timeout`, and cancel the loser of a race."""
    begun: list[str] = []
    run_timers_only_if(monkeypatch, lambda: begun)

    async def ask(carrier: str) -> str:
        begun.append(carrier)
        await asyncio.sleep(0 if carrier == "quick" else 60)
        return carrier

    @app.function(max_attempts=1)
    async def ship() -> list[str]:
        found = []
        try:
            async with asyncio.timeout(0.05):
                found.append(await app.step(ask, "hangs"))
        except TimeoutError:
            found.append("too late")
        asking = [asyncio.create_task(app.step(ask, one)) for one in ("slow", "quick")]
        _, losers = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
        for one in losers:
            one.cancel()
        found.append(await app.step("-".join, [one.result() for one in asking if one.done()]))
        await app.sleep("1h")
        return found

    assert await replayed(ship) == ["too late", "quick"]
    assert begun == ["hangs", "slow", "quick"]


async def test_a_step_with_a_wrong_annotation_is_not_repeated(app: ritornello.App) -> None:
    """The run continues with the recorded result as soon as the annotation is corrected."""
    done: list[str] = []

    def price() -> dict[str, object]:
        done.append("price")
        return {"eur": Decimal("1.10")}

    @app.function
    async def quote() -> str:
        found = await app.step(price)
        return f"{found['eur']!r}"

    async with working(app):
        run = await quote.start()
        view = await parked(app, run)
        assert "at $[]: Decimal comes back as text" in view.history[-1].reason
        await (await app._opened()).unpark(run.id)
        await parked(app, run)

        def price() -> dict[str, Decimal]:
            raise NotImplementedError

        await (await app._opened()).unpark(run.id)
        assert await run.result(timeout=60) == "Decimal('1.10')"
    assert done == ["price"]


async def test_a_loop_over_a_set_does_not_mix_up_its_runs_and_steps(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    """The arguments of the runs and steps may be mutable."""
    orders = ["abcd", "bcda", "abcd"]
    done: list[object] = []

    @app.function
    async def bill(customer: str) -> None: ...

    @app.function(max_attempts=10)
    async def bill_all() -> None:
        order = orders.pop()
        for customer in order:
            await bill.start(customer=customer)
            await app.step(done.append, {"customer": customer})
            if len(orders) == 2 and len(done) == 2:
                raise ConnectionError

    client = await app._opened()
    async with working(app):
        run = await bill_all.start()
        while orders:
            ritornello_server.clock.advance("1h")
            await asyncio.sleep(0.01)
        await run.result(timeout=60)
    assert [one["customer"] for one in done if isinstance(one, dict)] == [*"abcd"]
    assert len([one async for one in client.list("bill")]) == 4


async def test_tasks_may_also_wait_outside_of_steps(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    """In a replay, a task that waits outside of steps reaches its recorded steps late."""
    done: list[str] = []

    async def slow() -> None:
        await app.step(done.append, "slow 1")
        await asyncio.sleep(0.2)
        await app.step(done.append, "slow 2")

    async def quick() -> None:
        await app.step(done.append, "quick 1")
        await asyncio.sleep(0.3)
        await app.sleep("1h")
        await app.step(done.append, "quick 2")

    @app.function(max_attempts=1)
    async def ship() -> None:
        await asyncio.gather(slow(), quick())

    async with stored_run(app, ship) as run:
        ritornello_server.clock.advance("1h")
        await run.result(timeout=60)
    assert sorted(done) == ["quick 1", "quick 2", "slow 1", "slow 2"]


async def test_the_loser_of_a_race_may_be_cancelled_at_any_time(
    app: ritornello.App, replayed: Replayed
) -> None:
    """For example, the function may cancel a step while the step's result is being recorded."""

    async def race() -> None:
        tasks = [asyncio.create_task(app.step(asyncio.sleep, 0.01)) for _ in range(2)]
        _, late = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for one in late:
            one.cancel()

    @app.function(max_attempts=1)
    async def ship() -> None:
        await asyncio.gather(*(race() for _ in range(20)))
        await app.sleep("1h")

    await replayed(ship)


async def test_a_sleep_that_ended_first_is_first_in_a_replay_too(
    app: ritornello.App, replayed: Replayed
) -> None:
    """The function may be busy when the sleep ends, and notice it only after a step has ended."""

    async def remind() -> str:
        await app.sleep(0.001)
        return await app.step(str, "reminded")

    async def work() -> None:
        end_s = time.monotonic() + 0.06
        while time.monotonic() < end_s:
            await asyncio.create_task(asyncio.sleep(0))

    @app.function(max_attempts=1)
    async def ship() -> None:
        working = asyncio.create_task(work())
        tasks = [asyncio.create_task(one) for one in (app.step(asyncio.sleep, 0.02), remind())]
        _, late = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for one in late:
            one.cancel()
        await working
        await app.sleep("1h")

    await replayed(ship)


async def test_code_that_does_not_fit_a_run_leaves_it_unchanged(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    is_new = False

    @app.function(max_attempts=1)
    async def ship() -> str:
        async def ask() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.01):
                    await app.step(str, "is there a quicker carrier?")
            await app.step(str, "which?")

        if is_new:
            await asyncio.create_task(ask())
        answer = await app.step(str, "packed")
        await app.sleep("1h")
        return answer

    async with stored_run(app, ship) as run:
        is_new = True
        ritornello_server.clock.advance("1h")
        await parked(app, run)
        is_new = False
        await (await app._opened()).unpark(run.id)
        assert await run.result(timeout=60) == "packed"


@pytest.mark.parametrize(
    ("others", "what"), [(["carl", "bert"], "argument 1.0.1"), (["anna"], "argument 1")]
)
async def test_start_many_with_other_arguments_does_not_fit_the_run(
    app: ritornello.App, ritornello_server: LocalServer, others: list[str], what: str
) -> None:
    customers = ["anna", "bert"]

    @app.function
    async def charge(customer: str) -> str:
        return customer

    @app.function(max_attempts=1)
    async def bill() -> list[str]:
        runs = await charge.start_many([(one,) for one in customers])
        await app.sleep("1h")
        return [await one.result() for one in runs]

    async with stored_run(app, bill) as run:
        customers = others
        ritornello_server.clock.advance("1h")
        view = await parked(app, run)
        assert f"another value of {what}" in view.history[-1].reason
        customers = ["anna", "bert"]
        await (await app._opened()).unpark(run.id)
        assert await run.result(timeout=60) == ["anna", "bert"]


async def test_a_named_step_of_code_that_does_not_fit_does_no_harm(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    is_new = False

    @app.function(max_attempts=1)
    async def ship() -> str:
        await asyncio.create_task(app.step(str, "begun"))
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if is_new else waiting.PATIENCE_S):
                await app.step(str, "packed")
        if is_new:
            await app.step.options(name="check")(str, "checked")
        await app.step(str, "weighed" if is_new else "sealed")
        await app.sleep("1h")
        return await app.step(str, "shipped")

    async with stored_run(app, ship) as run:
        is_new = True
        ritornello_server.clock.advance("1h")
        await parked(app, run)
        is_new = False
        await (await app._opened()).unpark(run.id)
        assert await run.result(timeout=60) == "shipped"


async def test_generators_may_be_closed_at_any_time(
    app: ritornello.App, replayed: Replayed
) -> None:
    """The event loop closes generators in a new task, which is not a task of the function."""
    starts: list[str] = []

    async def numbers() -> AsyncIterator[int]:
        yield 1
        yield 2

    async def pack() -> str:
        return await app.step(str, "packed")

    @app.function(max_attempts=1)
    async def ship() -> str:
        starts.append("")
        if len(starts) > 1:  # only in the replay, as the garbage collector may run at any time
            async for _ in numbers():
                break
            await asyncio.sleep(0.01)
        answer = await asyncio.create_task(pack())
        await app.sleep("1h")
        return answer

    assert await replayed(ship) == "packed"


async def test_the_key_of_a_cancelled_step_is_not_used_again(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    """The step's result may have been recorded, but too late for the function."""
    keys: list[str] = []
    timeouts = [0, 0, waiting.PATIENCE_S]

    def charge() -> None:
        keys.append(ritornello.step_key())

    @app.function
    async def bill() -> None:
        await asyncio.create_task(app.step(charge))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeouts.pop()):
                await app.step(charge)
        if len(timeouts) < 2:
            await app.step(str, "too late")
        if timeouts:
            raise ConnectionError
        await app.step(charge)

    async with working(app):
        run = await bill.start()
        while timeouts:
            ritornello_server.clock.advance("1m")
            await asyncio.sleep(0.01)
        await run.result(timeout=60)
    assert len({*keys}) == len(keys) == 3


async def test_a_message_is_not_lost_when_its_receiver_is_cancelled(app: ritornello.App) -> None:
    """If the function cancels a `receive`, the next `receive` gets the message."""

    @app.function(max_attempts=1)
    async def collect() -> object:
        step = asyncio.create_task(app.step(str, "reminded"))
        paid = asyncio.create_task(app.receive("paid"))
        done, _ = await asyncio.wait((step, paid), return_when=asyncio.FIRST_COMPLETED)
        if paid in done:
            return paid.result()
        paid.cancel()
        return await app.receive("paid")

    runs = [await collect.start(key=str(number), after="1h") for number in range(20)]
    for run in runs:
        await collect.send(run.key or "", "paid", 999)
    async with working(app):
        client = await app._opened()
        for run in runs:
            await client.store(run.id, 0)
        assert [await run.result(timeout=60) for run in runs] == [999] * 20


async def test_a_sleep_may_end_while_a_step_is_recorded(
    app: ritornello.App, replayed: Replayed
) -> None:
    """If a sleep ends while a step is recorded, the step counts as the first to end."""

    @app.function(max_attempts=1)
    async def ship() -> None:
        for _ in range(50):
            tasks = [
                asyncio.create_task(one) for one in (app.step(asyncio.sleep, 0.01), app.sleep(0.01))
            ]
            done, late = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            await app.step(str, [one in done for one in tasks] == [True, False])
            await asyncio.gather(*late)
        await app.sleep("1h")
        await app.step(str, "packed")

    await replayed(ship)


@pytest.mark.parametrize("lost", ["send", "txn"])
async def test_a_run_starts_other_runs_and_sends_messages_once(
    ritornello_server: LocalServer, lost: str
) -> None:
    """The cluster applies the request, but the worker dies before it gets the response."""

    def app_with() -> tuple[ritornello.App, ritornello.Function[[], list[object]]]:
        app = ritornello.App(ritornello_server.url)

        @app.function
        async def inbox() -> list[object]:
            return [await app.receive("order"), await app.receive("order", timeout=0)]

        @app.function
        async def label(order: str) -> str:
            return order

        @app.function
        async def ship() -> list[object]:
            runs = [await label.start("order-1"), *await label.start_many([("order-2",)])]
            await inbox.send("all", "order", "order-1", start=())
            answers: list[object] = [await one.result() for one in runs]
            return [*answers, await (await inbox.get("all")).result()]

        return app, ship

    dying, ship = app_with()
    run = await ship.start()
    with ritornello_server.faults.withhold(of=lost) as fault:
        worker = asyncio.ensure_future(dying.worker().run())
        await waiting.until(lambda: fault.happened)
        (await dying._opened())._core.stop()  # like a killed process
        worker.cancel()
    ritornello_server.clock.advance(60, heartbeats=False)
    ritornello_server.clock.advance("1m")
    app, ship = app_with()
    async with working(app):
        client = await app._opened()
        view = await until(app, run, lambda one: one is not None and one.phase == "done")
        assert view is not None
        assert json.loads(view.data) == ["order-1", "order-2", ["order-1", None]]
        themes = Counter([one.theme_name async for one in client.list()])
    assert themes == {"ship": 1, "label": 2, "inbox": 1}


async def test_runs_that_wait_for_runs_of_the_same_function_make_room(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def count(depth: int) -> int:
        if not depth:
            return 0
        runs = [await count.start(depth - 1) for _ in range(2)]
        return 1 + sum([await one.result() for one in runs])

    client = await app._opened()
    await client.set_policy("count", max_active=2)
    ritornello_server.clock.freeze()  # so that a delay until a place is free would never end
    async with working(app):
        run = await count.start(3)
        assert await run.result(timeout=60) == 7


async def test_a_step_key_is_the_same_when_the_step_is_repeated(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    keys: dict[str, list[str]] = {}

    def charge(customer: str) -> None:
        keys.setdefault(customer, []).append(ritornello.step_key())
        if len(keys[customer]) == 1:
            raise ConnectionError

    @app.function
    async def bill() -> None:
        for customer in ("anna", "bert", "anna"):
            await app.step(charge, customer)

    async with working(app):
        run = await bill.start()
        while len(keys.get("bert", [])) < 2:
            ritornello_server.clock.advance("1h")
            await asyncio.sleep(0.01)
        await run.result(timeout=60)
    first, again, second = keys["anna"]
    assert first == again
    assert len({first, second, *keys["bert"]}) == 3
    with pytest.raises(RuntimeError, match="works only in a function that"):
        ritornello.step_key()


async def test_patched_is_false_for_runs_that_had_passed_it(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    done: list[str] = []
    is_new = False

    @app.function
    async def order(name: str) -> None:
        for number in range(2):
            if is_new and app.patched("fraud-check"):
                await app.step(done.append, f"check {name}")
            await app.step(done.append, f"pack {name}")
            await app.sleep(f"{number + 1}h")

    async with stored_run(app, order, "old") as old:
        is_new = True
        new = await order.start("new")
        await stored(app, new)
        ended = asyncio.gather(old.result(timeout=60), new.result(timeout=60))
        while not ended.done():
            ritornello_server.clock.advance("3h")
            await asyncio.sleep(0.05)
        await ended
    assert [one for one in done if "old" in one] == ["pack old"] * 2
    assert [one for one in done if "new" in one] == ["check new", "pack new"] * 2


async def test_the_new_name_of_a_step_is_recorded_once(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    """Otherwise the journal would grow with each replay."""
    steps: list[Any] = [app.step]
    charged: list[str] = []

    @app.function
    async def bill() -> None:
        await steps[-1](charged.append, "anna")
        for _ in range(4):
            await app.sleep("1h")

    async with stored_run(app, bill) as run:
        steps.append(app.step.options(name="charge anna"))
        for attempts in range(2, 5):
            ritornello_server.clock.advance("1h")
            view = await until(app, run, partial(_is_asleep, attempts))
    assert view is not None
    assert sum(b"charge anna" in one for one in view.chunks) == 1
    assert charged == ["anna"]


def _is_asleep(attempts: int, view: SessionView | None) -> bool:
    return view is not None and view.phase == "stored" and view.attempts == attempts


async def test_a_new_named_step_may_come_before_recorded_steps(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    """This also holds if another task of the function begins a new operation at the same time."""
    done: list[str] = []
    is_new = False

    @app.function(max_attempts=1)
    async def order() -> None:
        async def pack() -> None:
            if is_new:
                await app.step.options(name="check")(done.append, "check")
            await app.step(done.append, "pack")

        async def remind() -> None:
            await app.sleep("1h")
            await app.step(done.append, "remind")

        await asyncio.gather(pack(), remind())

    async with stored_run(app, order) as run:
        is_new = True
        ritornello_server.clock.advance("1h")
        await run.result(timeout=60)
    assert done == ["pack", "check", "remind"]


async def test_sleeps_may_be_longer_than_the_cluster_can_store_a_session(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(max_attempts=1)
    async def remind() -> float:
        await app.sleep("3700d")
        return time.time()

    async with working(app):
        run = await remind.start()
        for _ in range(11):
            view = await stored(app, run)
            assert [one.cause for one in view.history] == ["requested"]
            ritornello_server.clock.advance("365d")
            await asyncio.sleep(0.02)
        await run.result(timeout=60)


async def test_a_step_is_not_done_if_the_run_has_no_room_for_its_result(
    app: ritornello.App,
) -> None:
    done: list[int] = []

    @app.function(max_attempts=1)
    async def count() -> None:
        for number in range(10_000):
            await app.step(done.append, number)

    client = await app._opened()
    run = await count.start(after="1d")
    for first in range(1, 9_996, 100):
        async with client.txn() as txn:
            for number in range(first, min(first + 100, 9_996)):
                record = {"n": number, "step": "append", "value": None}
                txn.append(run.id, json.dumps(record))
    await client.store(run.id, 0)
    async with working(app):
        view = await parked(app, run)
    assert "the step append was not done" in view.history[-1].reason
    assert done == [9_995, 9_996, 9_997, 9_998]
