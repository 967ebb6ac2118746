"""A change of many sessions survives a lost connection."""

import asyncio
from urllib.parse import urlsplit

import pytest

from ritornello import Client
from tests.api.servers import Running
from tests.sdk.proxy import proxy

pytestmark = pytest.mark.live


async def test_a_changed_session_is_skipped_after_a_lost_connection(
    client: Client, node: Running
) -> None:
    jobs = [await client.new("mail", after="1d") for _ in range(5)]
    interruptions: list[asyncio.Task[None]] = []

    async def interrupt() -> None:
        await client.append(jobs[3].id, "changed")
        await link.has_lost_data.wait()
        link.is_silent = False
        link.drop()

    def on_progress(_count: int) -> None:
        if not interruptions:
            link.is_silent = True
            interruptions.append(asyncio.create_task(interrupt()))

    async with (
        proxy(urlsplit(node.url).port or 0) as link,
        Client(f"http://127.0.0.1:{link.port}") as remote,
    ):
        changes = await remote.change_sessions("remove", "mail", per_second=3, progress=on_progress)
    assert interruptions
    assert (changes.found, changes.count) == (5, 4)
    assert [job.id async for job in client.list("mail")] == [jobs[3].id]
