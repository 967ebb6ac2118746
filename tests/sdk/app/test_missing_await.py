"""A handler that does not await a call fails its attempt."""

import asyncio
from inspect import iscoroutinefunction

import pytest
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import create_async_engine

import ritornello
from ritornello.errors import RunParked
from ritornello.sqlalchemy import Outbox

pytestmark = pytest.mark.live


@pytest.mark.parametrize("options", [{}, {"timeout": 60}, {"batch": 2}], ids=str)
@pytest.mark.parametrize("call", ["mail.new", "ship.start", "client.new", "client.send"])
async def test_a_call_without_await_fails_the_attempt(ritornello_server, caplog, call, options):
    app = ritornello.App()

    @app.handler("mail")
    async def mail(_session: ritornello.Session, _address: str):
        return ritornello.Remove()

    @app.function
    async def ship() -> None: ...

    calls = {
        "mail.new": lambda: mail.new("ada"),
        "ship.start": ship.start,
        "client.new": lambda: app.client().new("mail", after=0),
        "client.send": lambda: app.client().send(("mail", "ada"), "hello"),
    }

    @app.handler("order", **options)
    async def order(_session):
        calls[call]()
        await mail.new("bob")
        return ritornello.Remove()

    async with ritornello_server.run(app) as running:
        created = await app.client().new("order", after=0)
        await running.advance(0)
        last = (await app.client().get(created.id)).history[-1]
    assert (last.cause, last.reason) == ("failed", f"the handler has not awaited {call}(...)")
    assert "Add `await`" in caplog.text


async def test_a_start_through_the_outbox_needs_await(ritornello_server, tmp_path):
    app = ritornello.App()
    engine, metadata = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/db"), MetaData()
    outbox = Outbox(app, engine, metadata)
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)

    @app.handler("order", max_attempts=1)
    async def order(_session, number: int):
        async with engine.begin() as connection:
            outbox.astart_on_commit(connection, order, number + 1)

    async with ritornello_server.run(app):
        with pytest.raises(RunParked, match=r"has not awaited outbox\.astart_on_commit"):
            await (await order.new(1)).result()
    await asyncio.to_thread(outbox.close)
    await engine.dispose()


@pytest.mark.parametrize(
    "wrap", [lambda call: call, lambda call: asyncio.wait_for(call, 50)], ids=["bare", "wait_for"]
)
async def test_a_call_in_a_new_task_counts_as_awaited(ritornello_server, wrap):
    app, tasks = ritornello.App(), []

    @app.handler("order", max_attempts=1)
    async def order(_session):
        tasks.append(asyncio.create_task(wrap(app.client().new("mail", after="1h"))))
        return ritornello.Finish(b"", keep="1h")

    async with ritornello_server.run(app):
        created = await app.client().new("order", after=0)
        assert (await app.client().get(created.id, wait=50)).phase == "done"
        assert (await tasks[0]).created


def test_frameworks_can_tell_which_calls_to_await():
    """Starlette's background tasks and `create_autospec` ask `iscoroutinefunction`."""
    app, sync_app = ritornello.App(), ritornello.sync.App()

    @app.handler("mail")
    async def mail(_session: ritornello.Session, _address: str): ...

    @sync_app.handler("mail")
    def sync_mail(_session: ritornello.sync.Session, _address: str): ...

    assert iscoroutinefunction(mail.new)
    assert iscoroutinefunction(mail.new_many)
    assert iscoroutinefunction(ritornello.Client.send)
    assert iscoroutinefunction(ritornello.Session.append)
    assert iscoroutinefunction(Outbox.astart_on_commit)
    assert not iscoroutinefunction(ritornello.sync.Session.append)
    assert not iscoroutinefunction(sync_mail.new)
    assert not iscoroutinefunction(ritornello.sync.Client.send)
