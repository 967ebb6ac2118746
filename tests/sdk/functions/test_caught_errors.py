"""After an error of a step that is not final, a function can end, but begin nothing new."""

import pytest

import ritornello.sync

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
async def test_an_async_function_can_only_end(app, run_to_end, way, result, calls):
    provider = Provider()

    @app.function(attempts=2)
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
    assert provider.calls == calls


@WAYS
def test_a_def_function_can_only_end(run_to_end_sync, way, result, calls):
    app = ritornello.sync.App()
    provider = Provider()

    @app.function(attempts=2)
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
