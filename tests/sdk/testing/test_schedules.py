"""A test chooses the schedules that run."""

import warnings
from collections import Counter
from types import SimpleNamespace

import pytest

import ritornello
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


@pytest.fixture
def shop() -> SimpleNamespace:
    app, calls = ritornello.App(), Counter[str]()

    @app.function(every="30s")
    async def poll() -> None:
        calls["poll"] += 1

    @app.sync.function(every="1h")
    def report() -> None:
        calls["report"] += 1

    @app.function
    async def ship() -> None: ...

    return SimpleNamespace(app=app, calls=calls, poll=poll, report=report, ship=ship)


async def test_without_schedules_a_function_runs_only_if_it_is_started(
    ritornello_server: LocalServer, shop: SimpleNamespace
) -> None:
    async with ritornello_server.run(shop.app, schedules=False) as running:
        await shop.poll.start()
        await running.advance("25h")
    assert shop.calls == {"poll": 1}
    async with ritornello_server.run(shop.app) as running:
        await running.advance("1m")
    assert shop.calls["poll"] >= 3


def test_a_list_keeps_only_its_schedules_also_after_a_block_with_all(
    ritornello_server: LocalServer, shop: SimpleNamespace
) -> None:
    with ritornello_server.run(shop.app.sync) as running:
        running.advance(0)
    shop.calls.clear()
    with ritornello_server.run(shop.app.sync, schedules=[shop.report]) as running:
        assert [one.function for one in shop.app.sync.runs(phase="planned")] == ["report"]
        running.advance("3h")
    assert shop.calls == {"report": 3}
    with ritornello_server.run(shop.app.sync) as running:
        running.advance("1m")
    assert shop.calls["poll"] >= 2


def test_a_wrong_choice_is_refused(ritornello_server: LocalServer, shop: SimpleNamespace) -> None:
    with pytest.raises(ValueError, match=r"ship has no schedule .* are: poll, report"):
        ritornello_server.run(shop.app, schedules=[shop.ship])
    for wrong in (shop.poll, "poll", ["poll"], None):
        with pytest.raises(TypeError, match="a list of durable functions, handlers and tasks"):
            ritornello_server.run(shop.app, schedules=wrong)


async def test_many_rounds_in_one_advance_get_a_warning_that_fails_no_test(
    ritornello_server: LocalServer, shop: SimpleNamespace
) -> None:
    async with ritornello_server.run(shop.app) as running:
        with warnings.catch_warnings(record=True, action="error") as shown:
            await running.advance("1h")
            await running.advance("200m")
            assert not shown
            await running.advance("5h")
    (warning,) = shown
    assert "the schedule of poll" in str(warning.message)
    assert "schedules=False" in str(warning.message)
