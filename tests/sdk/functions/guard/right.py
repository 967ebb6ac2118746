"""Correct functions that a careless detector of replay mistakes might flag."""

import asyncio
import contextlib
import enum
import functools
import itertools
import logging
import random
import re
import time
import uuid
from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import httpx2
import pydantic
import requests

import ritornello

app = ritornello.App()
ITEMS = ("pen", "book", "chair")


def save(value: object) -> None: ...
def price_of(item: str) -> int:
    return 100 * len(item)


class Status(enum.Enum):
    NEW = "new"
    PAID = "paid"


@dataclass
class Order:
    status: Status = Status.NEW
    id: uuid.UUID = field(default_factory=uuid.uuid4)


class Event(pydantic.BaseModel):
    tags: set[str] = set()
    at: datetime = pydantic.Field(default_factory=lambda: datetime.now(UTC))


class Declined(Exception): ...


class Catalog:
    @functools.cached_property
    def prices(self) -> dict[str, int]:
        return {item: price_of(item) for item in ITEMS}

    def look_up(self, item: str) -> int:
        return self.prices[item]


def new_order() -> Order:
    return Order()


def new_event() -> Event:
    return Event(tags={"web", "trial"})


def paid(order: Order) -> Order:
    return replace(order, status=Status.PAID)


def enrich(profile: dict[str, str]) -> dict[str, str]:
    profile["id"] = uuid.uuid4().hex
    return profile


def charge() -> None:
    raise Declined(f"request {uuid.uuid4()}")


@contextlib.asynccontextmanager
async def reserved(seat: str):
    await app.step(save, f"hold {seat}")
    try:
        yield {"seat": seat}
    finally:
        await app.step.options(always=True)(save, f"free {seat}")


@app.function
async def child_price(item: str) -> int:
    return await app.step(price_of, item)


@app.function
async def recorded_time_id_and_chance() -> str:
    expires = await app.now() + timedelta(days=1)
    reference = (await app.uuid()).hex[:8]
    variant = "a" if await app.random() < 0.5 else "b"
    await app.sleep("1h")
    return f"{reference} {variant} {expires}"


@app.sync.function
def clock_and_id_in_steps() -> str:
    started = app.sync.step(time.time)
    token = app.sync.step(lambda: uuid.uuid4().hex)
    app.sync.sleep("1h")
    return f"{token} {app.sync.step(time.time) - started}"


@app.function
async def rebinds_dataclass_with_enum() -> Order:
    order = await app.step(new_order)
    order = await app.step(paid, order)
    await app.sleep("1h")
    return order


@app.function
async def rebinds_changed_argument() -> dict[str, str]:
    profile = {"name": "ann"}
    profile = await app.step(enrich, profile)
    await app.sleep("1h")
    return profile


@app.sync.function
def decimal_accumulator() -> Decimal:
    total = Decimal(0)
    for item in ITEMS:
        total += Decimal(app.sync.step(price_of, item)) / 100
        app.sync.sleep("1h")
    return total


@app.function
async def gather_with_shared_list() -> list[int]:
    prices = []

    async def add(item: str) -> None:
        prices.append(await app.step(price_of, item))

    await asyncio.gather(*(add(item) for item in ITEMS))
    await app.sleep("1h")
    return prices


@app.sync.function
def set_for_membership() -> list[str]:
    seen = set()
    for item in ITEMS * 2:
        if item not in seen:
            app.sync.step(save, item)
            seen.add(item)
    app.sync.sleep("1h")
    return sorted(seen)


@app.function
async def semaphore_and_nonlocal_count() -> int:
    limit, done = asyncio.Semaphore(2), 0

    async def send(item: str) -> None:
        nonlocal done
        async with limit:
            await app.step(save, item)
            done += 1

    await asyncio.gather(*map(send, ITEMS))
    await app.sleep("1h")
    return done


@app.function
async def queue_of_work() -> dict[str, int]:
    queue, prices = asyncio.Queue(), {}
    for item in ITEMS:
        queue.put_nowait(item)

    async def work() -> None:
        while not queue.empty():
            item = queue.get_nowait()
            prices[item] = await app.step(price_of, item)

    await asyncio.gather(work(), work())
    await app.sleep("1h")
    return prices


@app.function
async def loop_time_deadline() -> bool:
    deadline = asyncio.get_running_loop().time() + 1800
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout_at(deadline) as scope:
            await app.receive("answer", timeout="1h")
    await app.sleep("1h")
    return scope.expired()


@app.function
async def race_of_tasks() -> bool:
    timer = asyncio.create_task(app.sleep("10m"))
    answer = asyncio.create_task(app.receive("answer", timeout="1h"))
    done, pending = await asyncio.wait([timer, answer], return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    await app.sleep("1h")
    return timer in done


@app.sync.function
def logger_used_in_step() -> None:
    log = logging.LoggerAdapter(logging.getLogger("corpus"), {"order": 7})
    app.sync.step(lambda: log.info("packing"))
    app.sync.sleep("1h")
    log.debug("awake at %s", datetime.now(UTC))


@app.function
async def timing_only_for_the_log() -> int:
    started = time.perf_counter()
    cents = await app.step(price_of, "book")
    logging.getLogger("corpus").debug("took %f", time.perf_counter() - started)
    await app.sleep("1h")
    return cents


@app.function
async def httpx_client_shared_by_steps() -> int:
    transport = httpx2.MockTransport(lambda _: httpx2.Response(200))
    client = httpx2.AsyncClient(transport=transport, trust_env=False)

    async def check() -> int:
        return (await client.get("http://shop.invalid/")).status_code

    await app.step(check)
    await app.sleep("1h")
    return await app.step(check)


@app.sync.function
def requests_session() -> str:
    with requests.Session() as session:
        session.trust_env = False
        request = requests.Request("GET", "http://shop.invalid/")
        app.sync.step(lambda: session.prepare_request(request).url)
        app.sync.sleep("1h")
        return app.sync.step(lambda: session.prepare_request(request).method)


@app.function
async def pydantic_model_from_step() -> Event:
    event = await app.step(new_event)
    event.tags.add("welcomed")
    await app.step(save, event)
    await app.sleep("1h")
    return event


@app.function
async def default_factory_overridden() -> Order:
    order = Order(id=await app.uuid())
    await app.step(save, order)
    await app.sleep("1h")
    order.status = Status.PAID
    return order


@app.sync.function
def generator_in_batches() -> int:
    rows, numbers = (n * n for n in range(5)), itertools.count()
    while batch := list(itertools.islice(rows, 2)):
        app.sync.step(save, {"number": next(numbers), "rows": batch})
        app.sync.sleep("1h")
    return next(numbers)


@app.function
async def async_generator_and_counter() -> int:
    async def prices():
        for item in ITEMS:
            yield await app.step(price_of, item)

    counts = Counter([cents > 300 async for cents in prices()])
    await app.sleep("1h")
    return counts[True]


@app.function
async def helper_coroutine_changes_argument() -> list[str]:
    async def remind(sent: list[str]) -> None:
        sent.append((await app.now()).isoformat())
        await app.receive("answer", timeout="1h")

    sent = []
    await remind(sent)
    await remind(sent)
    return sent


@app.function
async def context_manager_with_steps() -> str:
    async with reserved("14C") as hold:
        await app.receive("answer", timeout="1h")
    return hold["seat"]


@app.function
async def handles_of_children() -> int:
    first = await child_price.start("desk", key=str(await app.uuid()))
    others = await child_price.start_many([(item,) for item in ITEMS])
    await app.sleep("1h")
    return await first.result() + sum(await app.results(others))


@app.function(final=Declined)
async def caught_final_error() -> list[str]:
    errors = []
    try:
        await app.step(charge)
    except Declined as error:
        errors.append(error)
    await app.sleep("1h")
    return [str(error) for error in errors]


@app.function
async def lazy_cache_filled_by_step() -> int:
    catalog = Catalog()
    cents = await app.step(catalog.look_up, "pen")
    await app.sleep("1h")
    return cents + await app.step(catalog.look_up, "book")


@app.sync.function
def seeded_random() -> list[int]:
    rng = random.Random(app.sync.random())
    winners = rng.sample(range(50), 3)
    app.sync.step(save, winners)
    app.sync.sleep("1h")
    return [*winners, rng.randrange(50)]


@app.sync.function
def regex_path_and_uuid5() -> str:
    pattern = re.compile("[0-9]+")
    match = pattern.search("order-17")
    path = Path("exports") / uuid.uuid5(uuid.NAMESPACE_OID, match[0]).hex
    app.sync.step(lambda: save(str(path)))
    app.sync.sleep("1h")
    return f"{path} {match[0]}"


@app.function
async def undo_list_of_callables() -> int:
    undo = []
    for item in ITEMS:
        await app.step(save, item)
        undo.append(functools.partial(save, f"cancel {item}"))
    if await app.receive("answer", timeout="1h") is None:
        for action in reversed(undo):
            await app.step(action)
    return len(undo)


@app.function
async def named_steps_over_a_set() -> int:
    prices = {}
    for item in set(ITEMS):
        prices[item] = await app.step.options(name=f"price {item}")(price_of, item)
    await app.sleep("1h")
    return sum(prices.values())


@app.function
async def task_group_results() -> list[int]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(app.step(price_of, item)) for item in ITEMS]
    await app.sleep("1h")
    return [task.result() for task in tasks]


@app.function
async def current_run_and_sentinel() -> str:
    run, missing = ritornello.current_run(), object()
    answer = await app.receive("answer", timeout="1h") or missing
    await app.sleep("1h")
    return f"{run.key}: {answer is missing}"
