"""Starts with `options`. tests/sdk/typing checks their types."""

from datetime import time
from zoneinfo import ZoneInfo

import pytest

import ritornello
import ritornello.sync
from ritornello import current_run
from ritornello.errors import KeyConflict
from ritornello.testing import LocalServer
from ritornello.testing.ports import free_ports
from tests.sdk.functions.working import RunToEnd
from tests.sdk.values.generator import Color

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]


def test_options_and_arguments_can_have_the_same_names(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def unlock(group: str, *, key: str = "none") -> list[str | None]:
        return [group, key, current_run().key]

    with ritornello_server.run(app):
        starter = unlock.options(key="door-1", group="house", priority=1, after="1h")
        run = starter.start(group="cellar", key="brass")
        assert not starter.start("cellar", key="brass").created
        assert run.result() == ["cellar", "brass", "door-1"]
    with pytest.raises(TypeError, match=r"has it too.* unlock\.options\(\)\.start\(key=\.\.\.\)"):
        unlock.start("cellar", key="brass")


async def test_an_open_run_can_change_to_options(run_to_end: RunToEnd) -> None:
    app, started = ritornello.App(), []

    @app.function
    async def double(number: int) -> int:
        return 2 * number

    @app.function
    async def parent() -> int:
        if started:
            run = await double.options(priority=3).start(number=4)
        else:
            run = await double.start(number=4, priority=3)
        started.append(run)
        await app.sleep("1h")
        return await run.result()

    assert await run_to_end(app, parent) == 8
    assert len(started) > 1
    assert len(set(started)) == 1


async def test_a_start_is_refused_without_a_cluster() -> None:
    app = ritornello.App()

    @app.function(deadline="1h")
    async def invite(group: str) -> None: ...

    with pytest.raises(TypeError, match=r"missing .* invite\.options\(\)\.start\(group=\.\.\.\)"):
        await invite.start(group="admins")
    with pytest.raises(TypeError, match=r"unexpected .* invite\.options\(key=\.\.\.\)"):
        invite._prepare("admins", key="k")
    for name, value in {"key": "", "group": "", "priority": -1, "after": "2h"}.items():
        with pytest.raises(ValueError, match=name):
            await invite.options(**{name: value}).start("admins")


@pytest.mark.live
@pytest.mark.parametrize("way", ["open", "ended", "async def", "def"])
async def test_a_repeated_start_with_other_arguments_is_refused(ritornello_server, way):
    app = ritornello.App()

    @app.function
    async def pay(cents: int, currency: str = "EUR") -> int:
        await app.sleep("1h")
        return cents if currency == "EUR" else 0

    async def twice(cents: int) -> int | str:
        first = await pay.start(1, key=f"k{cents}")
        if way != "open":
            await first.result()
        assert await pay.start(cents, key=first.key, on_conflict="return_existing") == first
        try:
            return await (await pay.start(cents=cents, key=first.key)).result()
        except KeyConflict as error:
            return str(error)

    @app.sync.function
    def blocking(cents: int) -> int | str:
        pay.sync.start(1, key=f"k{cents}")
        try:
            return pay.sync.start(cents, key=f"k{cents}").result()
        except KeyConflict as error:
            return str(error)

    parent = {"async def": app.function(twice), "def": blocking.aio}.get(way)
    async with ritornello_server.run(app):
        same, other = [
            await ((await parent.start(cents)).result() if parent else twice(cents))
            for cents in (1, 2)
        ]
    assert same == 1
    assert 'pass on_conflict="return_existing"' in other


async def test_an_open_run_can_change_to_the_values_that_arrived(run_to_end, monkeypatch):
    app, started = ritornello.App(), []
    # 0.11.0 has recorded the start without this check.
    monkeypatch.setattr("ritornello.values.changes._loss_despite_equality", lambda *_: None)

    @app.function
    async def paint(color: Color | str, at: time) -> str:
        return f"{color} {at}"

    @app.function
    async def parent() -> str:
        if started:
            run = await paint.start("red", time(9))
        else:
            run = await paint.start(Color.RED, time(9, tzinfo=ZoneInfo("Europe/Berlin")))
        started.append(run)
        await app.sleep("1h")
        return await run.result()

    assert await run_to_end(app, parent) == "red 09:00:00"
    assert len(started) > 1


def test_each_run_of_start_many_is_compared(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def pay(cents: int) -> int:
        return cents

    calls = {str(number): (number,) for number in range(30)}
    with ritornello_server.run(app):
        runs = pay.start_many(calls)
        assert pay.start_many(calls) == runs
        with pytest.raises(KeyConflict) as raised:
            pay.start_many({"new": (1,)} | calls | {"29": (900,)})
        assert raised.value.holder == runs[-1].id
        assert pay.start(1, key="new").created
        assert pay.start_many(calls | {"29": (900,)}, on_conflict="return_existing") == runs


def test_a_run_that_has_restarted_is_compared_with_its_first_arguments(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def count(number: int) -> int:
        if number == 0:
            app.restart(1)
        return number

    with ritornello_server.run(app):
        assert count.start(0, key="k").result() == 1
        assert not count.start(0, key="k").created
        with pytest.raises(KeyConflict):
            count.start(1, key="k")


def test_an_option_that_may_be_meant_for_a_parameter_is_refused(ritornello_server):
    app = ritornello.sync.App(guard=False)

    @app.function
    def invite(name: str, group: str = "users") -> list[str]:
        return [name, group]

    with ritornello_server.run(app):
        with pytest.raises(TypeError, match=r"invite\.options\(\)\.start\(group=\.\.\.\)"):
            invite.start("ann", group="admins")
        assert [*invite.runs()] == []
        assert invite.start("ann", "admins", group="acme").result() == ["ann", "admins"]


@pytest.mark.usefixtures("ritornello_server")
def test_a_test_cannot_write_outside_of_its_server():
    (closed,) = free_ports(1)
    app = ritornello.sync.App(f"127.0.0.1:{closed}")

    @app.function
    def ship() -> None: ...

    for write in (
        ship.start,
        lambda: ship.send("k", "paid"),
        lambda: app.client().new("mail", after=0),
    ):
        with pytest.raises(RuntimeError, match=r"Move the call into `with ritornello_server\.run"):
            write()
