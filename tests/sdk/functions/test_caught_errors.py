"""After an error of a step that is not final, a function can end, but begin nothing new."""

import asyncio
from contextlib import suppress

import pytest

import ritornello.sync
from ritornello.errors import RunParked

pytestmark = pytest.mark.live

WAYS = pytest.mark.parametrize(
    ("way", "result", "calls"),
    [
        ("return", "fallback", ["fetch"]),
        ("raise", "fetched", ["fetch", "fetch"]),
        ("step", "fetched", ["fetch", "fetch"]),
        ("sleep", "fetched", ["fetch", "fetch"]),
    ],
)


class Provider:
    """Its first fetch fails."""

    def __init__(self):
        self.calls = []

    def fetch(self) -> str:
        self.calls.append("fetch")
        if len(self.calls) == 1:
            raise ConnectionError
        return "fetched"

    def report(self) -> None:
        self.calls.append("report")


@WAYS
async def test_an_async_function_can_only_end(app, run_to_end, shown, way, result, calls):
    provider = Provider()

    @app.function(max_attempts=2)
    async def load() -> str:
        try:
            return await app.step(provider.fetch)
        except ConnectionError as error:
            if way == "raise":
                raise ValueError("no data") from error
            if way == "step":
                await app.step(provider.report)
            if way == "sleep":
                await app.sleep(0)
            return "fallback"

    assert await run_to_end(app, load) == result
    assert len(shown) == (way == "return")
    assert provider.calls == calls


@WAYS
@pytest.mark.usefixtures("shown")
def test_a_def_function_can_only_end(run_to_end_sync, way, result, calls):
    app = ritornello.sync.App()
    provider = Provider()

    @app.function(max_attempts=2)
    def load() -> str:
        try:
            return app.step(provider.fetch)
        except ConnectionError as error:
            if way == "raise":
                raise ValueError("no data") from error
            if way == "step":
                app.step(provider.report)
            if way == "sleep":
                app.sleep(0)
            return "fallback"

    assert run_to_end_sync(app, load) == result
    assert provider.calls == calls


async def test_a_warning_names_the_dropped_last_step_of_a_loop(app, run_to_end, shown):
    @app.function
    async def load() -> None:
        for text in ("1", "two"):
            with suppress(Exception):
                await app.step(int, text)

    await run_to_end(app, load)
    (warning,) = shown
    assert "load returns after the step int has failed with ValueError" in str(warning.message)
    assert warning.category is ritornello.UsageWarning


@pytest.mark.parametrize("name", [None, "fetch"])
async def test_a_retry_need_not_repeat_the_reaction_of_another_task(app, run_to_end, name):
    provider = Provider()

    async def watch(task) -> None:
        try:
            await task
        except ConnectionError:
            await app.step(provider.report)

    async def fetch() -> str:
        return await app.step.options(name=name)(provider.fetch)

    @app.function(max_attempts=2)
    async def load() -> str:
        task = asyncio.create_task(fetch())
        await asyncio.create_task(watch(task))
        return await task

    assert await run_to_end(app, load) == "fetched"
    assert provider.calls == ["fetch", "report", "fetch"]


REFUSALS = {
    "cannot have a timeout": lambda app: app.step.options(timeout="10s")(print),
    "takes a function and its arguments": lambda app: app.step(None),
    "two steps have the name": lambda app: app.step.options(name="first")(print),
    "receive takes a name": lambda app: app.receive([]),
    "is an `async def`": lambda app: app.sync.step(asyncio.sleep, 0),
}


@pytest.mark.parametrize("reason", REFUSALS)
async def test_a_function_cannot_swallow_a_refusal(app, run_to_end, reason):
    @app.function(max_attempts=1)
    async def waiting() -> None:
        await app.step.options(name="first")(str)
        with suppress(BaseException):
            await REFUSALS[reason](app)

    @app.sync.function(max_attempts=1)
    def blocking() -> None:
        app.sync.step.options(name="first")(str)
        with suppress(BaseException):
            REFUSALS[reason](app.sync)

    for function in (waiting, blocking.aio):
        with pytest.raises(RunParked, match=reason):
            await run_to_end(app, function)


async def test_a_refusal_that_can_be_caught_warns(app, ritornello_server, shown):
    @app.function
    async def mail() -> str:
        with suppress(Exception):  # an earlier release has gone on after this
            await app.step.options(timeout="10s")(print)
        fallback = await app.step(str)
        with suppress(ValueError):
            await app.step.options(max_attempts=-1)(print)
        return fallback

    run = await mail.start(after="1m")
    await (await app._opened()).append(run.id, '{"n":1,"step":"str","value":"letter"}')
    async with ritornello_server.run(app):
        assert await run.result() == "letter"
    in_replay, of_option = (str(warning.message) for warning in shown)
    assert "cannot have a timeout" in in_replay
    assert "max_attempts is -1" in of_option
