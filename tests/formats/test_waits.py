"""In 0.11.0, `asyncio.wait` returned although its task was cancelled. It does so in a replay."""

import asyncio
import json

import pytest

import ritornello
from ritornello import Cancelled

pytestmark = pytest.mark.live

# Written by 0.11.0, which was in the `except` block
JOURNAL = [
    {"n": 1, "wait": "paid", "at": 1799502400723},
    {"n": 1, "cancelled": "run", "receive": "paid", "at": 1799502400723},
    {"n": 2, "sleep": 1, "at": 1799502400723},
]


async def test_a_cleanup_that_follows_a_wait_continues(ritornello_server):
    app = ritornello.App()

    @app.function(max_attempts=1)
    async def book() -> str:
        done, _ = await asyncio.wait([asyncio.create_task(app.receive("paid"))])
        try:
            return done.pop().result()
        except Cancelled:
            await app.sleep("1m")
            await app.sleep("1m")  # causes another replay
            return await app.step(str, "released")

    async with ritornello_server.run(app), ritornello_server.client() as client:
        session = await client.new("book", '{"function":"book"}', key="old", after="1m")
        for record in JOURNAL:
            await client.append(session.id, json.dumps(record))
        run = await book.get("old")
        await run.cancel()
        assert await run.result() == "released"
