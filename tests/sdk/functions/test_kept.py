"""With `keep_steps`, each step of a run is kept, or marked as left out."""

import asyncio

import msgspec
import pytest
from aiohttp import ClientSession

import ritornello
import ritornello.sync
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


def test_only_the_largest_results_are_left_out(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function(keep_steps=True)
    def render() -> None:
        for size in (700_000, 2, 600_000):
            app.step("x".__mul__, size)

    with ritornello_server.run(app):
        run = render.start()
        run.result()
        found = [(one.value and len(one.value), one.is_left_out) for one in run.steps()]
        assert found == [(None, True), (2, False), (600_000, False)]


def test_steps_are_kept_after_a_key_was_freed(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function(keep_steps=True)
    def count() -> None:
        app.step(int, 7)

    with ritornello_server.run(app):
        for _ in range(2):
            run = count.start(key="a")
            run.result()
            assert [one.value for one in run.steps()] == [7]
            run.delete()  # from now on, sessions with a key begin with a higher epoch


async def test_a_long_timeline_is_kept_and_deleted(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    async def same(number: int) -> int:
        return number

    @app.function(keep_steps=True)
    async def count() -> None:
        for first in range(0, 7000, 100):  # these share a write, which a busy machine needs
            await asyncio.gather(*(app.step(same, one) for one in range(first, first + 100)))

    async with ritornello_server.run(app), ritornello_server.client() as client:
        run = await count.start()
        await run.result()
        assert [one.value for one in await run.steps()] == [*range(7000)]
        first = msgspec.json.decode((await client.get(("steps.count", run.id))).data)
        assert first[-1]["error"] == f"the entries {len(first):,} to 7,000 are left out"
        await run.delete()
        assert [one async for one in client.list("steps.count")] == []


async def test_steps_that_the_cluster_refuses_are_marked(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function(keep_steps=True)
    async def count() -> None:
        for number in range(20):
            await app.step(str, number)

    async with ritornello_server.run(app), ClientSession(ritornello_server.url) as http:
        await http.patch("/v1/cluster/limits", json={"chunk_bytes": 2000}, raise_for_status=True)
        run = await count.start()
        await run.result()
        (only,) = await run.steps()
        assert (only.is_left_out, only.error) == (True, "the entries 1 to 20 are left out")
