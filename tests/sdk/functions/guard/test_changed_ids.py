"""A run stops before a new step gets another id or time than a recorded step got."""

import asyncio
import os
import secrets
import time
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from itertools import count
from uuid import UUID, uuid4

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import RunParked

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]

TENANT = UUID(int=7)


@dataclass
class Order:
    price: float = 9.5
    id: UUID = field(default_factory=uuid4)
    at: datetime = field(default_factory=lambda: datetime.now(UTC))


async def an_id(app, do):
    order = uuid4()
    await app.step(do, order)
    await app.sleep("1h")
    await app.step(do, f"ship {order}")


async def an_id_beside_a_time(app, do):
    order = uuid4().hex
    await app.step(do, {"id": order, "at": time.time()})
    await app.sleep("1h")
    await app.step(do, order)


async def a_time(app, do):
    order = time.time()
    await app.step(do, order)
    await app.sleep("1h")
    await app.step(do, [order])


async def default_fields(app, do):
    order = Order()
    await app.step(do, order)
    await app.sleep("1h")
    await app.step(do, order)


async def named_steps(app, do):
    order = secrets.token_hex(32)
    await app.step.options(name="create")(do, order)
    await app.sleep("1h")
    await app.step.options(name="ship")(do, order)


async def lambdas_in_tasks(app, do):
    order = str(uuid4())
    await asyncio.gather(app.step(lambda: do(order)))
    await app.sleep("1h")
    await asyncio.gather(app.step(lambda: do(order)), return_exceptions=True)


@pytest.mark.parametrize(
    "body", [an_id, an_id_beside_a_time, a_time, default_fields, named_steps, lambdas_in_tasks]
)
async def test_the_second_step_is_not_done(run_to_end, app, body):
    done = []

    def do(value):
        done.append(value)

    @app.function
    async def place():
        await body(app, do)

    with pytest.raises(RunParked, match=f"the variable order of {body.__name__} has another id"):
        await run_to_end(app, place)
    assert len(done) == 1


def test_without_an_event_loop(run_to_end_sync):
    app, done = ritornello.sync.App(), []

    @app.function
    def place():
        order = str(uuid4())
        app.step(done.append, order)
        app.sleep("1h")
        app.step(done.append, order)

    with pytest.raises(RunParked, match="the variable order of place has another id"):
        run_to_end_sync(app, place)
    assert len(done) == 1


async def an_id_for_each_step(app, _replay):
    for _ in range(2):
        request = uuid4()
        await app.step(str, request)
        await app.sleep("1h")


async def a_constant_beside_a_new_id(app, _replay):
    tenant = TENANT
    await app.step(str, (tenant, uuid4()))
    await app.sleep("1h")
    await app.step(str, tenant)


async def a_variable_that_may_differ(app, _replay):
    _trace = uuid4()
    await app.step(str, _trace)
    await app.sleep("1h")
    await app.step(str, _trace)


async def the_date_of_each_step(app, replay):
    event = {}
    for _ in range(2):
        event["day"] = date(2030, 1, replay)
        await app.step(str, event)
        await app.sleep("1h")


async def a_rotated_key(app, replay):
    key = f"key{replay:020}"
    await app.step(str, key)
    await app.sleep("1h")
    await app.step(str, key)


async def a_key_from_the_environment(app, _replay):
    key = os.environ["SHOP_KEY"]
    await app.step(str, key)
    await app.sleep("1h")
    await app.step(str, key)


@pytest.mark.parametrize(
    "body",
    [
        an_id_for_each_step,
        a_constant_beside_a_new_id,
        a_variable_that_may_differ,
        the_date_of_each_step,
        a_rotated_key,
        a_key_from_the_environment,
    ],
)
async def test_a_run_goes_on_without_certain_evidence(run_to_end, app, monkeypatch, body):
    replays = count(1)

    @app.function(max_attempts=1)
    async def place():
        monkeypatch.setenv("SHOP_KEY", str(uuid4()))
        await body(app, next(replays))

    await run_to_end(app, place)
    assert next(replays) > 2


async def test_it_is_off_without_the_guard(run_to_end):
    app = ritornello.App(guard=False)

    @app.function
    async def place():
        await an_id(app, str)

    await run_to_end(app, place)
