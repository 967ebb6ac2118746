"""Threads of a function, and other code on a worker's event loop."""

import asyncio
import concurrent.futures
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock, MagicMock, Mock

import anyio
import pytest

from ritornello.errors import RunParked

pytestmark = pytest.mark.live


def in_thread(call):
    errors = []

    def work():
        try:
            call()
        except RuntimeError as error:
            errors.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]


def in_pool(call):
    with ThreadPoolExecutor() as pool:
        return pool.submit(call).result()


PLACES = {
    "executor": lambda call: asyncio.get_running_loop().run_in_executor(None, call),
    "to_thread": asyncio.to_thread,
    "pool": in_pool,
    "thread": in_thread,
}


@pytest.mark.parametrize(
    ("place", "is_async"),
    [*((one, True) for one in PLACES), ("pool", False), ("thread", False)],
)
@pytest.mark.usefixtures("shown")
async def test_an_operation_in_another_thread_is_refused(app, ritornello_server, place, is_async):
    done, blocking = [], app.sync

    @blocking.function
    def child() -> None:
        blocking.step(done.append, "child")

    async def step() -> None:
        await app.step(done.append, "step")

    calls = {
        "step": lambda: blocking.step(done.append, "step"),
        "named": lambda: blocking.step.options(name="a")(done.append, "step"),
        "async step": lambda: asyncio.run(step()),
        "sleep": lambda: blocking.sleep(0),
        "receive": lambda: blocking.receive("x"),
        "publish": lambda: blocking.publish("x", 1),
        "uuid": blocking.uuid,
        "start": child.start,
        "start_many": lambda: child.start_many([()]),
        "send": lambda: child.send("a", "x", start=()),
        "direct call": child,
        "restart": lambda: blocking.restart("step"),
    }
    if place != "to_thread":  # that has the function's context
        calls["patched"] = lambda: app.patched("x")

    async def waiting(name: str) -> None:
        if inspect.isawaitable(found := PLACES[place](calls[name])):
            await found

    def parent(name: str) -> None:
        PLACES[place](calls[name])

    define = app.function if is_async else blocking.function
    function = define(max_attempts=1)(waiting if is_async else parent).aio
    async with ritornello_server.run(app):
        for name in calls:
            with pytest.raises(RunParked, match=r"own thread|only a run can|blocking call"):
                await (await function.start(name)).result()
    assert done == []


async def test_threads_of_steps_and_of_other_code_are_not_refused(app, ritornello_server):
    pool = ThreadPoolExecutor(1)

    @app.function
    async def child() -> None: ...

    def use_app() -> str:
        child.sync.start()
        return app.sync.step(str, "done")

    @app.function(max_attempts=1)
    async def parent() -> str:
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(pool, lambda: child.sync.start(key="once"))
        return await app.step(lambda: loop.run_in_executor(pool, use_app))

    with pool:
        async with ritornello_server.run(app):
            assert await (await parent.start()).result() == "done"
            assert await asyncio.wrap_future(pool.submit(use_app)) == "done"


async def test_the_methods_of_the_loop_keep_their_signatures(app, ritornello_server):
    async def use_loop() -> list[int]:
        loop, found = asyncio.get_running_loop(), asyncio.Queue()
        loop.call_soon(callback=lambda: found.put_nowait(1), context=None)
        loop.call_later(delay=0, callback=lambda: found.put_nowait(2), context=None)
        loop.call_at(when=loop.time() + 0.002, callback=lambda: found.put_nowait(3), context=None)
        first = sorted([await found.get() for _ in range(3)])  # uvloop runs due timers first
        task = loop.create_task(coro=asyncio.sleep(0, 4), name="four")
        assert (task.get_name(), loop.get_task_factory()) == ("four", None)
        return [*first, await task, await loop.run_in_executor(executor=None, func=lambda: 5)]

    @app.function(max_attempts=1)
    async def use() -> list[list[int]]:
        return [await app.step(use_loop), await use_loop()]

    async with ritornello_server.run(app):
        found = [await use_loop(), *await (await use.start()).result()]
    assert found == [[1, 2, 3, 4, 5]] * 3


def test_anyio_works_on_a_loop_with_eager_tasks(app, ritornello_server):
    async def together(call) -> list[str]:
        found = []

        async def one(name):
            with anyio.fail_after(60):
                found.append(await call(name))

        async with anyio.create_task_group() as group:
            for name in "ab":
                group.start_soon(one, name)
        return found

    async def plain() -> list[str]:
        return await together(lambda name: asyncio.sleep(0, name))

    @app.function(max_attempts=1)
    async def spread() -> list[list[str]]:
        found = [await together(lambda name: app.step(str, name)), await app.step(plain)]
        await app.sleep("1h")
        return found

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with ritornello_server.run(app):
            return [await plain(), *await (await spread.start()).result()]

    assert asyncio.run(main()) == [["a", "b"]] * 3


class Chain:
    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return lambda **_: Chain()


async def test_a_step_can_get_objects_that_have_every_method(app, run_to_end):
    mocks = [Mock(), MagicMock(), AsyncMock()]

    @app.function(max_attempts=1)
    async def waiting() -> list[bool]:
        return [await app.step(callable, one) for one in (*mocks, Chain())]

    @app.sync.function(max_attempts=1)
    def blocking() -> int:
        return app.sync.step(len, [*mocks, Chain()])

    assert await run_to_end(app, waiting, kills=True) == [True, True, True, False]
    assert await run_to_end(app, blocking.aio) == 4
    assert not any(one.method_calls for one in mocks)


async def test_a_function_can_use_other_interpreters(app, run_to_end):
    @app.function(max_attempts=1)
    async def waiting() -> int:
        return await asyncio.get_running_loop().run_in_executor(pool, pow, 2, 3)

    @app.sync.function(max_attempts=1)
    def blocking() -> int:
        return pool.submit(pow, 2, exp=3).result()

    with concurrent.futures.InterpreterPoolExecutor(1) as pool:
        assert await run_to_end(app, waiting) == await run_to_end(app, blocking.aio) == 8
