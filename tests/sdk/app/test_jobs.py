"""The jobs of handlers: their results, their keys, and their place in durable functions."""

import asyncio
import re
import subprocess
import sys
from dataclasses import dataclass
from typing import Any, get_args

import pytest
from aiohttp import ClientSession

import ritornello.sync
from ritornello import Created, Finish, Park, Store
from ritornello.errors import (
    DeadlineExceeded,
    KeyConflict,
    RunNotFound,
    RunParked,
    TxnAborted,
    WrongPhase,
)
from tests.support.waiting import until

pytestmark = pytest.mark.live


@dataclass
class Order:
    address: str
    count: int = 1


@dataclass
class Label:
    text: str


@pytest.fixture
def app():
    return ritornello.sync.App()


@pytest.fixture
def shipped():
    return []


@pytest.fixture
def ship(app, shipped):
    @app.handler("orders")
    def ship(_session, order: Order) -> Label | ritornello.Verdict:
        if not order.address:
            return Park("no address")
        shipped.append(order.address)
        return Label(order.address)

    return ship


# Results


async def test_a_job_has_a_typed_result_in_both_styles(app, ship, ritornello_server):
    async with ritornello_server.run(app.aio):
        job = await ship.aio.new(Order("a"), key="k")
        assert isinstance(job, ritornello.Job)
        assert (job.key, job.created, job.epoch) == ("k", True, 0)
        assert await job.result() == Label("a")

        found = await asyncio.to_thread(ship.get, "k")
        assert isinstance(found, ritornello.sync.Job)
        assert (found, found.created) == (job, False)
        assert await asyncio.to_thread(found.result) == Label("a")
        with pytest.raises(RunNotFound, match="there is no job other of orders"):
            await ship.aio.get("other")


@pytest.mark.parametrize(
    ("data", "result"),
    [(b"\xff", b"\xff"), (b"", None), ('{"a": 1}', {"a": 1})],
)
def test_finish_takes_any_bytes(app, ritornello_server, data, result):
    finish = app.handler("a")(lambda _session, _payload: Finish(data))

    @app.function
    def parent() -> bool:
        return finish.new(1).result() == result

    with ritornello_server.run(app):
        assert finish.new(1).result() == result
        assert parent.start().result()


def test_finish_keeps_the_annotated_type(app, ritornello_server):
    @app.handler("texts")
    def echo(_session, text: str) -> str | Finish:
        return Finish(text, keep="1h")

    @app.handler("bytes")
    def encode(_session, text: str) -> bytes | Finish:
        return Finish(text.encode())

    texts = ["abc", "1.10", "true", '"quoted"', "{}"]
    with ritornello_server.run(app):
        assert app.results(echo.new_many([*texts, ""])) == [*texts, ""]
        assert app.results(encode.new_many(texts)) == [text.encode() for text in texts]


def test_finish_stores_text_unchanged_or_refuses_it(app, ritornello_server, caplog):
    echo = app.handler("texts")(lambda _session, text: Finish(text))
    with ritornello_server.run(app):
        job = echo.new("abc")
        with pytest.raises(TypeError, match="return the value itself"):
            job.result()
        assert app.client().get(job.id).data == b"abc"
        assert not caplog.records

        for text in ["42", "1.10", "1e3", "42\n", "true", "null", ""]:
            job = echo.new(text)
            with pytest.raises(RunParked, match="Return the value without Finish"):
                job.result()
            assert app.client().get(job.id).attempts == 1


def test_a_function_gets_no_number_for_text_from_finish(app, ritornello_server):
    version = app.handler("versions")(lambda _session, _payload: Finish(b"1.10"))

    @app.function
    def parent() -> str:
        try:
            return repr(version.new(1).result())
        except TypeError:
            return "refused"

    with ritornello_server.run(app):
        assert parent.start().result() == "refused"


def test_a_number_is_a_result_if_it_is_returned_or_annotated(app, ritornello_server):
    echo = app.handler("numbers")(lambda _session, number: number)

    @app.handler("prices")
    def price(_session, text: str) -> float | Finish:
        return Finish(text)

    numbers = [1.1, 1.0, 42, 1e22, 1e-7, -0.0, 2**70, True]
    with ritornello_server.run(app):
        assert repr(app.results(echo.new_many(numbers))) == repr(numbers)
        assert price.new("1.10").result() == 1.1


def test_result_does_not_guess_for_a_job_without_a_record(app, ritornello_server):
    log = app.handler("events")(lambda _session, _event: None)
    advice = r"no record, but may have succeeded.*keep=.*key="
    with ritornello_server.run(app):
        with pytest.raises(RunNotFound, match=advice):
            log.new(1).result()
        (error,) = app.results(log.new_many([2]))
    assert isinstance(error, RunNotFound)
    assert re.search(advice, str(error))


def test_a_cancelled_job_with_a_key_is_not_said_to_have_succeeded(app, ritornello_server):
    log = app.handler("events")(lambda _session, _event: None)
    with ritornello_server.run(app):
        job = log.new(1, key="k", after="1d")
        job.cancel()
        for read in (job.result, lambda: log.get("k")):
            with pytest.raises(RunNotFound, match="was cancelled or removed") as raised:
                read()
            assert not re.search(r"succeeded|key=", str(raised.value))


def test_results_reads_each_result_once(ritornello_server):
    app = ritornello.sync.App(ritornello_server.url)

    @app.handler("orders")
    def ship(_session, order: Order) -> Label | ritornello.Verdict:
        return Label(order.address) if order.address else Park("no address")

    done, parked, cancelled = ship.new_many([Order("a"), Order(""), Order("c")])
    cancelled.cancel()
    with app.working():
        label, *errors = app.results([done, parked, cancelled])
    assert (label, *map(type, errors)) == (Label("a"), RunParked, RunNotFound)

    reads = ritornello_server.faults.delay(0, of="get")
    assert (app.results([done]), reads.happened) == ([Label("a")], 1)


def test_a_job_that_is_done_cannot_be_brought_forward(app, ship, ritornello_server):
    with ritornello_server.run(app):
        job = ship.new(Order("a"))
        job.result()
        with pytest.raises(WrongPhase, match="too late to bring it forward"):
            job.bring_forward()


@pytest.mark.parametrize("method", ["new", "new_many"])
def test_a_handler_without_a_payload_says_how_to_enqueue(app, method):
    tidy = app.handler("tidy")(lambda _session: None)
    with pytest.raises(TypeError, match=r"app\.client\(\)\.new\('tidy', after=0\)"):
        getattr(tidy, method)()


def test_a_parked_job_raises_until_it_is_unparked(app, ritornello_server):
    verdicts = [Finish([1]), Park("the printer is broken")]
    stick = app.handler("labels")(lambda _session, _payload: verdicts.pop())

    with ritornello_server.run(app):
        job = stick.new(1, after="1h")
        with pytest.raises(DeadlineExceeded, match="did not end within 1m: it is stored"):
            job.result("1m")
        with pytest.raises(RunParked, match="of labels> is parked: the printer is broken"):
            job.result()
        job.unpark()
        assert job.result() == [1]
        with pytest.raises(WrongPhase):
            job.unpark()


def test_a_run_is_a_job_and_a_handler_needs_only_its_payload_type():
    assert issubclass(ritornello.Run, ritornello.Job)
    assert issubclass(ritornello.sync.Run, ritornello.sync.Job)
    assert get_args(ritornello.TypedHandler[Order]) == (Order, Any)
    assert get_args(ritornello.sync.TypedHandler[Order, Label]) == (Order, Label)


# Progress


@pytest.mark.parametrize("is_async", [False, True])
def test_a_handler_publishes_values_and_emits_all_its_output(app, ritornello_server, is_async):
    chunks = [f"line {number}" for number in range(50)]

    def pack(_session, _order: Order):
        app.publish("status", "packed")
        for chunk in chunks:
            app.emit(chunk)

    async def pack_async(_session, _order: Order):
        await app.aio.publish("status", "packing")
        await asyncio.to_thread(app.publish, "status", "packed")
        for chunk in chunks:
            app.emit(chunk)

    handler = (app.aio if is_async else app).handler("orders")(pack_async if is_async else pack)
    with ritornello_server.run(app):
        job = handler.sync.new(Order("a"))
        assert job.result() is None
        assert (job.value("status"), job.value("other")) == ("packed", None)
        assert [*job.follow()] == chunks


def test_a_forgotten_await_of_publish_fails_the_attempt(app, ritornello_server):
    @app.aio.handler("orders", max_attempts=1)
    async def pack(_session, _order: Order):
        app.aio.publish("status", "packed")

    with ritornello_server.run(app), pytest.raises(RunParked, match=r"awaited app\.publish"):
        pack.sync.new(Order("a")).result()


@pytest.mark.parametrize("count", [1, 3])
def test_a_batch_has_no_progress(app, ritornello_server, count):
    @app.handler("orders", batch=3)
    def pack(_sessions, orders: list[Order]) -> list[int]:
        with pytest.raises(RuntimeError, match=r"app\.publish does not work in a batch"):
            app.publish("status", "packed")
        with pytest.raises(RuntimeError, match=r"app\.emit does not work in a batch"):
            app.emit("packed")
        return [order.count for order in orders]

    with ritornello_server.run(app):
        assert app.results(pack.new_many([Order("a", 7)] * count)) == [7] * count


# Keys


def test_a_key_deduplicates_unless_the_payload_differs(app, ship, shipped, ritornello_server):
    with ritornello_server.run(app):
        first = ship.new(Order("a"), key="k", after="1h")
        job = ship.new(Order("a"), key="k")
        assert (job.id, job.created) == (first.id, False)

        with pytest.raises(KeyConflict, match="other input") as raised:
            ship.new(Order("b"), key="k")
        assert raised.value.holder == job.id
        with pytest.raises(KeyConflict, match="other input"):
            ship.new_many({"k": Order("b")})
        with pytest.raises(KeyConflict):
            ship.new(Order("a"), key="k", on_conflict="reject")
        with pytest.raises(TxnAborted), app.client().txn() as txn:
            txn.new(ship, Order("a"), key="k")
        assert ship.new(Order("b"), key="k", on_conflict="return_existing") == job

        assert job.result() == Label("a")
    assert shipped == ["a"]


@pytest.mark.parametrize("uses_state", [False, True])
def test_a_repeat_is_not_compared_with_a_replaced_payload(app, ritornello_server, uses_state):
    @app.handler("orders")
    def ship(session, order: Order):
        if order.count == 2:
            return None
        if uses_state:
            return Store("1h", state=Order("a", 2))
        session.replace(Order("a", 2))
        assert not ship.new(Order("a"), key="k").created
        return Store("1h")

    with ritornello_server.run(app) as running:
        job = ship.new(Order("a"), key="k")
        running.advance(0)
        assert app.client().get(job.id).json(Order) == [Order("a", 2)]
        assert ship.new(Order("a"), key="k") == job
        job.result()
        assert ship.new(Order("a"), key="k") == job


def test_progress_and_retries_do_not_hide_another_payload(app, ritornello_server):
    @app.handler("orders")
    def ship(session, _order: Order):
        session.append("tried")
        with pytest.raises(KeyConflict):
            ship.new(Order("b"), key="k")
        return Store("1h") if session.attempts == 1 else None

    with ritornello_server.run(app) as running:
        job = ship.new(Order("a"), key="k")
        running.advance(0)
        with pytest.raises(KeyConflict):
            ship.new(Order("b"), key="k")
        job.result()
        with pytest.raises(KeyConflict):
            ship.new(Order("b"), key="k")


def test_a_finished_job_refuses_another_payload(app, ship, shipped, ritornello_server):
    with ritornello_server.run(app):
        job = ship.new(Order("a"), key="k")
        job.result()
        with pytest.raises(KeyConflict, match="other input") as raised:
            ship.new(Order("b"), key="k")
        assert (raised.value.holder, raised.value.phase) == (job.id, "done")
        with pytest.raises(KeyConflict, match="other input"):
            ship.new_many({"other": Order("c"), "k": Order("b")})

        assert ship.new(Order("b"), key="k", on_conflict="return_existing") == job
        assert ship.new(Order("a"), key="k").result() == Label("a")
    assert shipped == ["a"]


def test_an_idempotency_key_creates_one_job(app, ship, ritornello_server):
    with ritornello_server.run(app):
        assert len({ship.new(Order("a"), idempotency_key="once") for _ in range(2)}) == 1


# Many jobs


@pytest.mark.parametrize("group", [None, lambda order: order.address[-1]])
async def test_new_many_enqueues_more_than_its_transactions_hold(ritornello_server, group):
    app = ritornello.App(ritornello_server.url)

    @app.handler("orders")
    async def ship(_session, _order: Order): ...

    orders = {f"k{number}": Order(str(number)) for number in range(2_500)}
    await ship.new(orders["k2000"], key="k2000")
    jobs = await ship.new_many(orders, group=group, priority=3)

    assert [job.key for job in jobs] == [*orders]
    assert [job.key for job in jobs if not job.created] == ["k2000"]
    stored = {view.id: view.key async for view in app.client().list("orders")}
    assert stored == {job.id: job.key for job in jobs}
    last = await app.client().get(jobs[-1].id)
    assert (last.json(Order), last.priority, last.group) == ([Order("2499")], 3, "9" * bool(group))

    assert len(await asyncio.to_thread(ship.sync.new_many, iter(orders.values()))) == len(orders)
    assert await ship.new_many([]) == []


async def test_a_page_waits_only_for_earlier_pages_of_its_groups(ritornello_server):
    app = ritornello.App(ritornello_server.url)

    @app.handler("orders")
    async def ship(_session, _order: Order): ...

    orders = [Order(address) for address in "aba" for _ in range(127)]  # three pages
    fault = ritornello_server.faults.withhold(3, of="txn")
    enqueuing = asyncio.create_task(ship.new_many(orders, group=lambda order: order.address))
    await until(lambda: fault.happened == 2)
    async with ritornello_server.client() as client:
        await client.new("other", after=0)  # gives a third page the time to arrive
        assert (await client.theme("orders")).ready == 2 * 127

        fault.end()
        assert len(await enqueuing) == (await client.theme("orders")).ready == 3 * 127


def test_new_many_checks_all_payloads_first_and_reports_a_refusal(app, ship, ritornello_server):
    with ritornello_server.run(app):
        with pytest.raises(TypeError, match="the payload of ship"):
            ship.new_many([Order("a")] * 300 + [7], after="1h")
        with pytest.raises(TypeError, match="use `new` for one"):
            ship.new_many("abc")
        assert app.client().theme("orders").stored == 0

        app.client().set_policy("orders", max_sessions=200)
        with pytest.raises(DeadlineExceeded, match="max_sessions"):
            ship.new_many([Order("a")] * 300, after="1h", timeout=1)


# In durable functions


def test_a_function_starts_each_child_once_and_gets_all_results(
    app, ship, shipped, ritornello_server
):
    @app.function
    def ship_all(addresses: list[str]) -> list[str]:
        first = ship.new(Order("first"))
        app.sleep("2d")  # longer than the handler keeps results
        results = app.results([first, *ship.new_many(map(Order, addresses))])
        return [getattr(result, "text", type(result).__name__) for result in results]

    addresses = [str(number) for number in range(130)]
    with ritornello_server.run(app) as running:
        running.kill()
        assert ship_all.start(["", *addresses]).result() == ["first", "RunParked", *addresses]
    assert sorted(shipped) == sorted(["first", *addresses])


async def test_children_are_created_once_if_their_links_are_refused(app, ship, ritornello_server):
    @app.aio.function
    async def ship_all() -> list[bool]:
        orders = {str(number): Order("a") for number in range(130)}
        return [job.created for job in await ship.aio.new_many(orders, after=60)]

    async with ritornello_server.run(app.aio), ClientSession(ritornello_server.url) as http:
        # Only the first of two pages is too large with its link.
        await http.patch("/v1/cluster/limits", json={"txn_operations": 127}, raise_for_status=True)
        assert await (await ship_all.start()).result() == [True] * 130
        assert (await app.aio.client().theme("orders")).stored == 130


async def test_an_async_function_waits_for_its_children(app, ship, ritornello_server):
    @app.aio.function
    async def ship_all() -> list[Label]:
        jobs = await ship.aio.new_many({"a": Order("a"), "b": Order("b")})
        return [await job.result() async for job in app.aio.as_completed(jobs)]

    async with ritornello_server.run(app.aio) as running:
        running.kill()
        labels = await (await ship_all.start()).result()
    assert sorted(label.text for label in labels) == ["a", "b"]


def test_a_step_records_a_job_as_created(app, ship, shipped, ritornello_server):
    def enqueue() -> list[Created]:
        return [ship.new(Order("b"))]

    @app.function(keep_steps=True)
    def parent() -> Label:
        job = app.step(ship.new, Order("a"), key="k")
        assert isinstance(app.step(enqueue)[0], Created)
        assert (job.key, job.created) == ("k", True)
        return job.result()

    with ritornello_server.run(app) as running:
        running.kill()
        run = parent.start()
        assert run.result() == Label("a")
        step = run.steps()[0]
        assert step.name == "new"
        assert step.value == {"id": ship.get("k").id, "epoch": 0, "revision": 1, "created": True}
    assert sorted(shipped) == ["a", "b"]


@pytest.mark.parametrize(
    ("sealed", "options"),
    [(True, {}), (False, {"on_conflict": "reject"}), (False, {"idempotency_key": "k"})],
)
def test_a_child_that_cannot_keep_its_promise_is_refused(ritornello_server, sealed, options):
    app = ritornello.sync.App(secrets="0123456789abcdef" * 4)
    mail = app.handler("mail")(lambda _session, _to: Park("it was started"))

    @app.function(sealed=sealed)
    def parent() -> None:
        mail.new("ann", **options)

    with ritornello_server.run(app):
        with pytest.raises(RunParked, match=r"use app\.step"):
            parent.start().result()
        assert not [*app.client().list("mail")]


# A whole program

CRASHES = """
import os
from dataclasses import dataclass

import ritornello.sync

app = ritornello.sync.App(folder="sessions")

@dataclass
class Order:
    address: str

@app.handler("orders")
def ship(session, order: Order) -> str:
    if "paid" not in session.chunks:
        print("paid for a label", flush=True)
        session.append("paid")
        os.kill(os.getpid(), 9)
    return f"shipped to {order.address}"

with app.working():
    print(ship.new(Order("1 Main Street"), key="order-1").result())
"""


@pytest.mark.slow
def test_a_program_finds_its_job_again_after_a_crash(tmp_path):
    (tmp_path / "ship.py").write_text(CRASHES)
    command = [sys.executable, "ship.py"]
    ends = [
        subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)  # noqa: S603
        for _ in range(3)
    ]
    assert [(end.returncode, end.stdout) for end in ends] == [
        (-9, "paid for a label\n"),
        (0, "shipped to 1 Main Street\n"),
        (0, "shipped to 1 Main Street\n"),
    ]
