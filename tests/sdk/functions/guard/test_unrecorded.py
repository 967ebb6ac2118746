"""Calls, tasks and branches that look durable, but are not."""
# ruff: noqa: RUF006

import asyncio
import logging
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import ritornello.sync
from tests.sdk.apps import connections_of
from tests.sdk.functions.guard.marks import assert_marked_lines_warn

pytestmark = pytest.mark.live

log = logging.getLogger(__name__)


async def test_calls_in_a_step(ritornello_server, shown):
    app = ritornello.App(secrets="A" * 43, sealed=True)

    async def pack():
        await app.step(len, "")  # warns: app.step is not recorded inside the step pack of ship
        await app.sleep(0)  # warns: Call pack from the function itself
        await app.publish("packed", str(await app.now()))

    def label():
        app.sync.sleep(0)  # warns: app.sleep
        return app.sync.step(len, "abc")  # warns: app.step

    @app.function
    async def ship(card):
        await app.step.options(name=card)(pack)
        return await app.step.options(thread=True)(label)

    async with ritornello_server.run(app):
        assert await (await ship.start("4242")).result() == 3
    assert_marked_lines_warn(test_calls_in_a_step, shown)
    assert not any("4242" in str(warning.message) for warning in shown)


@pytest.mark.usefixtures("shown")
@pytest.mark.parametrize("method", ["receive", "ask", "restart"])
def test_a_refusal_has_the_advice_for_its_place(ritornello_server, method):
    app = ritornello.sync.App()

    def refusal():
        with pytest.raises(RuntimeError) as refused:
            getattr(app, method)("paid")
        return str(refused.value)

    @app.function
    def ship():
        with ThreadPoolExecutor() as pool:
            return app.step(refusal), pool.submit(refusal).result()

    with ritornello_server.run(app):
        in_step, in_thread = ship.start().result()
    assert in_step.endswith("move the call into the function itself")
    assert "only in its own thread" in in_thread
    assert refusal().endswith("start one with `start`")


@pytest.mark.parametrize("guard", [False, True])
def test_a_direct_call_warns_only_beside_a_worker(ritornello_server, caplog, monkeypatch, guard):
    monkeypatch.setattr("ritornello.functions.log._warned", set())
    app = ritornello.sync.App(ritornello_server.url, guard=guard)

    @app.function
    def ship():
        return app.step(len, "abc")

    with connections_of(app):
        with app.working():
            ship()  # in a test
        monkeypatch.delenv("PYTEST_CURRENT_TEST")
        ship()
        assert "not recorded" not in caplog.text
        with app.working():
            assert ship() == ship() == ship.start().result() == 3
    assert caplog.text.count("app.step in ship is not recorded") == guard


async def test_tasks_at_the_return(ritornello_server, shown):
    app = ritornello.App()

    async def forgotten():
        await asyncio.sleep(3600)  # warns: ship returns before its task forgotten has ended
        await app.step(len, "")

    async def wait(seconds):
        await app.sleep(seconds)

    @app.function
    async def ship():
        asyncio.create_task(forgotten())
        asyncio.create_task(app.sleep("1d"))
        reminder = asyncio.create_task(wait(3600))
        await next(iter(asyncio.as_completed([wait(5), wait(3600)])))
        reminder.cancel()

    async with ritornello_server.run(app):
        run = await ship.start()
        await run.result()
        assert len((await run.status()).warnings) == 1
    assert_marked_lines_warn(test_tasks_at_the_return, shown)


async def test_an_error_of_gather_leaves_its_other_tasks(ritornello_server, shown):
    app = ritornello.App()
    mails = []

    async def mail():
        await app.sleep("1h")  # warns: return_exceptions=True
        await app.step(lambda: mails.append("sent"))

    @app.function(final=ValueError)
    async def ship(is_patient):
        with suppress(ValueError):
            await asyncio.gather(app.step(int, "x"), mail(), return_exceptions=is_patient)

    async with ritornello_server.run(app):
        await (await ship.start(is_patient=True)).result()
        assert mails == ["sent"]
        assert not shown
        await (await ship.start(is_patient=False)).result()
    assert mails == ["sent"]
    assert_marked_lines_warn(test_an_error_of_gather_leaves_its_other_tasks, shown)


def test_an_option_with_the_name_of_a_parameter(ritornello_server, shown):
    def mail(to, priority=0):
        return to, priority

    app = ritornello.sync.App()
    send = app.function(mail)
    with ritornello_server.run(app):
        with pytest.raises(TypeError, match="priority is both an option"):
            send.start("ann", priority=1)
        assert send.start("ann", key="a").result() == ["ann", 0]
        assert send.start("ann", 2, priority=1).result() == ["ann", 2]
        assert send.options(priority=1).start("ann").result() == ["ann", 0]
    assert not shown


def test_conditions(ritornello_server, shown):
    app = ritornello.sync.App()

    @app.function
    def ship():
        if time.localtime().tm_hour > 24:  # warns: a condition in ship depends on time.localtime
            return 1
        match random.choice("ab"):  # warns: depends on random.choice
            case "c":
                return 6
        dice = random.random()
        while dice > 1:  # warns: Use app.random()
            return 2
        if time.time() > 0:
            log.debug("late")
        seeded = random.Random(1)
        if seeded.random() > 1:
            return 7
        _rare = random.random() > 1
        if _rare or app.random() > 1 or os.environ.get("NO_SUCH_SWITCH"):
            return 3
        context = {"is_trial": False, "at": time.time()}
        if context["is_trial"]:
            if time.time() < 0:
                context.clear()
            return 5
        for _ in "ab":
            app.now()
            if time.time() < 0:  # warns: Use app.now()
                break
        if time.time() < 0:  # no operation follows
            return 4
        return 0

    with ritornello_server.run(app):
        assert ship.start().result() == 0
    assert_marked_lines_warn(test_conditions, shown)
