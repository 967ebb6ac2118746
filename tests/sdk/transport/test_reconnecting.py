"""The backoff between a client's attempts to connect."""

import asyncio

import pytest

from ritornello import Client, limits
from tests.sdk.proxy import proxy
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.live


async def test_only_a_client_that_holds_sessions_cuts_its_backoff_short(node, monkeypatch):
    pauses = []
    own_options = limits.Options()

    def pause_s(options, *_):
        if options is own_options:  # the patch also reaches the clients of shared fixtures
            pauses.append(3600)
        return 3600

    monkeypatch.setattr(limits, "pause_s", pause_s)
    monkeypatch.setattr(limits, "STEADY_S", 3600)  # so that a pause follows each connection
    async with (
        proxy(int(node.url.rpartition(":")[2])) as between,
        Client(f"127.0.0.1:{between.port}", options=own_options) as holder,
        Client(f"127.0.0.1:{between.port}", options=own_options) as idle,
    ):
        await idle.new("ship", after=60)
        session = await holder.new("ship")
        for count in (2, 3, 4):  # the idle client stays in its first pause
            between.drop()
            await until(lambda count=count: len(pauses) >= count)
            await asyncio.wait_for(session.touch(), PATIENCE_S)
        await session.remove()
        assert len(pauses) == 4
