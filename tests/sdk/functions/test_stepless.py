"""After its worker has died, a cancelled run is called again only if it may have to clean up."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from ritornello.errors import RunNotFound

# The steps of `Shop` change `self` only to report to the test.
pytestmark = [
    pytest.mark.live,
    pytest.mark.filterwarnings("ignore::ritornello.DeterminismWarning"),
]


class Shop:
    """Each public method is the body of a function, whose worker dies in `_reserve`."""

    def __init__(self, app, client):
        self._app = app
        self._client = client
        self.done = []
        self.journal = ()  # as the dying worker leaves it

    def _reserve(self):
        self.done.append("reserve")
        self.journal = self._client.get(("ship", "first")).chunks

    def _release(self):
        return self._app.step(self.done.append, "release")

    @asynccontextmanager
    async def _releasing(self):
        try:
            yield
        finally:
            await self._release()

    async def without_steps(self):
        self._reserve()

    async def without_cleanup(self):
        self.done.append("call")
        await self._app.step(self._reserve)

    async def in_try(self):
        try:
            await self._app.step(self._reserve)
        finally:
            await self._release()

    async def in_with(self):
        async with self._releasing():
            await self.without_cleanup()

    async def in_task(self):
        task = asyncio.create_task(self._app.step(self._reserve))
        async with self._releasing():
            await task

    async def always(self):
        await self._app.step.options(always=True)(self._reserve)
        await self._app.sleep(0)


@pytest.mark.parametrize("by_message", [False, True])
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("without_steps", []),
        ("without_cleanup", []),
        ("in_try", ["release"]),
        ("in_with", ["call", "release"]),
        ("in_task", ["release"]),
        ("always", ["reserve"]),
    ],
)
async def test_only_a_cleanup_is_done(ritornello_server, app, body, expected, by_message):
    @app.function
    async def ship() -> None:
        await getattr(shop, body)()

    with ritornello_server.sync_client() as client:
        shop = Shop(app, client)
        async with ritornello_server.run(app):
            await (await ship.start(key="first")).result()
        shop.done.clear()

        call, *records = shop.journal
        made = client.new("ship", call, key="second", after=0)
        session = client.acquire("ship")
        for record in records:
            session.append(record)
        ritornello_server.clock.advance(600, heartbeats=False)

        run = await ship.get("second")
        if by_message:
            client.send(made.id, "ritornello.cancel")
        else:
            await run.cancel()
        async with ritornello_server.run(app):
            with pytest.raises(RunNotFound):
                await run.result()
    assert shop.done == expected
