"""Before level 14, a hand-back can lose its position. So prefetch stays off, but batches work."""

import asyncio
from dataclasses import replace

import pytest

import ritornello
from ritornello import Remove
from tests.api.servers import REPLICA, server
from tests.sdk.app.test_commits import Commits, fill
from tests.sdk.apps import connections_of
from tests.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
async def node(tmp_path):
    async with server(tmp_path, replica=replace(REPLICA, level=13)) as running:
        status = running.front.gateway._node.status  # noqa: SLF001 - only the node knows
        await until(lambda: status().level == 13)
        yield running


async def test_prefetch_stays_off_and_says_so(node, client, caplog):
    await fill(client, 10)
    commits = Commits(node)
    worker = ritornello.Worker(client, concurrency=1, prefetch=100)

    @worker.handler("job")
    async def job(_):
        return Remove()

    running = asyncio.create_task(worker.run())
    await until(lambda: commits.ended == 10)
    worker.stop()
    await running

    assert commits.count == 11  # one for each session, and the first delivery
    [warning] = [text for text in caplog.messages if "prefetch is off" in text]
    assert "it needs level 14" in warning


async def test_batches_work(node, client):
    await fill(client, 100)
    commits = Commits(node)
    app = ritornello.App(node.url)
    sizes = []

    @app.handler("job", batch=50, linger="1h")
    async def job(sessions):
        sizes.append(len(sessions))
        return Remove()

    with connections_of(app):
        async with app.working():
            await until(lambda: commits.ended == 100)
    assert sizes == [50, 50]
