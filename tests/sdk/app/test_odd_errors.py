"""An exception is a failure, whatever its class overrides."""

import asyncio
from dataclasses import dataclass

import pytest

import ritornello
import ritornello.sync
from ritornello import Cancelled, GivenUp
from ritornello.errors import RunParked

pytestmark = pytest.mark.live


class Problems(Exception):
    def __len__(self):
        return 0


@dataclass(frozen=True)
class Declined(Exception):
    code: int = 51


def fail(kind):
    raise kind


@pytest.mark.parametrize("kind", [Problems, Declined])
@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_is_retried_and_its_worker_continues(ritornello_server, kind, batch, is_async):
    app, calls = ritornello.sync.App(), []

    def handle(_session, payload):
        calls.append(payload)
        fail(kind)

    async def handle_async(session, payload):
        handle(session, payload)

    options = {"batch": batch, "max_attempts": 12, "payload": int}
    if is_async:
        job = app.aio.handler("job", **options)(handle_async).sync
    else:
        job = app.handler("job", **options)(handle)
    with ritornello_server.run(app), pytest.raises(RunParked):
        job.new(1).result()
    assert len(calls) == 12  # more than the worker has threads


@pytest.mark.parametrize("place", ["body", "step", "thread", "gather", "group", "cleanup"])
async def test_a_false_exception_fails_its_run(ritornello_server, place):
    app, alarms = ritornello.App(), []

    @app.function
    async def alarm(cause: GivenUp) -> None:
        alarms.append(cause.error_type)

    async def clean_up() -> None:
        try:
            await app.sleep("1d")
        except Cancelled:
            await app.step(fail, Problems)
            raise

    @app.function(max_attempts=2, on_give_up=alarm)
    async def work() -> None:
        match place:
            case "body":
                fail(Problems)
            case "step" | "thread":
                await app.step.options(thread=place == "thread")(fail, Problems)
            case "gather":
                await asyncio.gather(app.step(fail, Problems), app.step(int))
            case "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(app.step(fail, Problems))
            case "cleanup":
                await asyncio.gather(clean_up(), app.sleep("1d"))

    async with ritornello_server.run(app) as running:
        run = await work.start()
        if place == "cleanup":
            await running.advance("1m")
            await run.cancel()
        with pytest.raises(RunParked, match="Problems"):
            await run.result()
        await running.advance("1m")
    assert alarms == ["Problems"]


def test_a_false_exception_fails_a_blocking_run(ritornello_server):
    app = ritornello.sync.App()
    work = app.function(name="work", max_attempts=2)(lambda: app.step(fail, Problems))
    with ritornello_server.run(app), pytest.raises(RunParked, match="Problems"):
        work.start().result()
