"""Handlers do not notice that the cluster defers or refuses work on many messages."""

import asyncio
from collections import defaultdict

import pytest
from aiohttp import ClientSession

import ritornello
from ritornello import Remove, Store
from tests.support.waiting import until

pytestmark = pytest.mark.live

KEYS = [f"user-{number}" for number in range(10)]
NUMBERS = list(range(24))


@pytest.mark.parametrize("verdict", [Remove, lambda: Store(state=1)], ids=["remove", "store"])
async def test_verdicts_in_one_entry_are_retried_and_repeat_no_message(ritornello_server, verdict):
    async with ClientSession(ritornello_server.url, raise_for_status=True) as http:
        await http.patch("/v1/cluster/limits", json={"tick_page": 1})

    app = ritornello.App(ritornello_server.url)
    received = defaultdict(list)
    all_are_busy = asyncio.Barrier(len(KEYS))

    @app.handler("talk")
    async def talk(session, _state: int):
        is_first = not received[session.key]
        received[session.key] += [int(message.data) for message in session.receive()[:12]]
        if is_first:
            await all_are_busy.wait()
        return verdict()

    async with ritornello.Client(ritornello_server.url) as client:
        for number in NUMBERS:
            for key in KEYS:
                await client.send(("talk", key), "said", str(number), start="0")

    async with app.working(concurrency=len(KEYS)):
        await until(lambda: sum(map(len, received.values())) >= len(KEYS) * len(NUMBERS))
    assert received == dict.fromkeys(KEYS, NUMBERS)
