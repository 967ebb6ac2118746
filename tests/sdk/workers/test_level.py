"""A worker waits until the cluster has the level that it relies on. The `hello` is imitated."""

import asyncio
import logging

import pytest

import ritornello
from ritornello.limits import LEVEL_MIN
from ritornello_api.websocket import connection
from tests.sdk.functions.working import in_a_task
from tests.support.waiting import until

pytestmark = [pytest.mark.live, pytest.mark.quick]


async def test_a_worker_takes_no_session_until_the_level_has_risen(
    ritornello_server, monkeypatch, caplog
):
    level = LEVEL_MIN - 1
    hellos = []
    real_hello = connection.Hello

    def hello(**fields):
        hellos.append(level)
        return real_hello(**fields | {"level": level})

    def warnings():
        return [record for record in caplog.records if record.levelno >= logging.WARNING]

    monkeypatch.setattr(connection, "Hello", hello)
    monkeypatch.setattr("ritornello.transport.consumer._LOW_LEVEL_QUIET_S", 0)
    caplog.set_level(logging.INFO, "ritornello")
    handled = asyncio.Event()
    options = ritornello.Options(backoff_min_s=0.001, backoff_max_s=0.01)

    async with ritornello_server.client(options) as client:
        worker = ritornello.Worker(client)

        @worker.handler("mail")
        async def send(_session):
            handled.set()
            return ritornello.Remove()

        created = await client.new("mail", after=0)  # a client works at any level
        async with in_a_task(worker):
            await until(lambda: len(hellos) > 10)
            assert (await client.get(created.id)).attempts == 0
            (warning,) = warnings()
            assert warning.code == "level_too_low"
            assert "has level 14, and workers need level 15" in warning.getMessage()
            assert caplog.text.count("connected") <= 2  # not at each retry

            level = LEVEL_MIN
            await asyncio.wait_for(handled.wait(), 60)
