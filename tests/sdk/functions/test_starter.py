"""Starts with `options`. tests/sdk/typing checks their types."""

import pytest

import ritornello
import ritornello.sync
from ritornello import current_run
from ritornello.testing import LocalServer
from tests.sdk.functions.working import RunToEnd

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]


def test_options_and_arguments_can_have_the_same_names(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def unlock(group: str, *, key: str = "none") -> list[str | None]:
        return [group, key, current_run().key]

    with ritornello_server.run(app):
        starter = unlock.options(key="door-1", group="house", priority=1, after="1h")
        run = starter.start(group="cellar", key="brass")
        assert not starter.start("attic").created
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
            invite.options(**{name: value})._prepare("admins")


@pytest.mark.live
@pytest.mark.parametrize("way", ["open", "ended", "async def", "def"])
async def test_a_repeated_start_warns_of_other_arguments(ritornello_server, shown, way):
    app = ritornello.App()

    @app.function
    async def pay(cents: int, currency: str = "EUR") -> int:
        await app.sleep("1h")
        return cents if currency == "EUR" else 0

    async def twice(cents: int) -> int:
        first = await pay.start(1, key=f"k{cents}")
        if way != "open":
            await first.result()
        return await (await pay.start(cents=cents, currency="EUR", key=first.key)).result()

    @app.sync.function
    def blocking(cents: int) -> int:
        pay.sync.start(1, key=f"k{cents}")
        return pay.sync.start(cents, key=f"k{cents}").result()

    parent = {"async def": app.function(twice), "def": blocking.aio}.get(way)
    async with ritornello_server.run(app):
        for cents, expected in ((1, []), (2, [__file__])):
            assert await ((await parent.start(cents)).result() if parent else twice(cents)) == 1
            files = [one.filename for one in shown if "other arguments" in str(one.message)]
            assert files == expected
