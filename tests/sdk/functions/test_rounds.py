"""What the call of a run says about its parent, and about the round before it."""

from typing import Any

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.sdk.functions.rounds import HOUR_MS, call_of, work_for

pytestmark = pytest.mark.live


def test_a_schedule_is_failing_from_a_failure_until_a_success(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.sync.App(errors="message")
    answers: list[Any] = [None, "x" * 5_000, object(), {"rows": 3}]

    @app.function(every="1h", max_attempts=2, missed="skip")
    def report() -> Any:
        if not answers:
            raise ValueError("no rows\nat all")
        return answers.pop(0)

    def last() -> tuple[Any, Any]:
        call = call_of(ritornello_server, "report")
        return call["last"], call.get("failing")

    error = "2 failures in a row, the last with ValueError: no rows"
    with ritornello_server.run(app) as running:
        running.advance("1m")
        for result in ({"result": None}, {}, {}, {"result": {"rows": 3}}):
            assert last() == ({"outcome": "returned", **result}, None)
            running.advance("1h")
        assert last() == ({"outcome": "failed", "error": error, "failures": 2}, error)
    ritornello_server.clock.advance("3h")
    with ritornello_server.run(app) as running:
        running.advance(0)
        assert last() == ({"outcome": "skipped", "error": "it missed its time"}, error)
        answers.append(1)
        running.advance("1h")
        assert last() == ({"outcome": "returned", "result": 1}, None)


@pytest.mark.parametrize("how", [{"history": "summary"}, {"keep": 0}])
def test_a_round_has_no_result_if_details_are_not_kept(
    ritornello_server: LocalServer, how: dict[str, Any]
) -> None:
    app = ritornello.sync.App()
    app.function(name="report", every="1h", **how)(lambda: "Anna")
    work_for(ritornello_server, app, 0)
    assert call_of(ritornello_server, "report")["last"] == {"outcome": "returned"}


async def test_a_child_knows_its_parent_after_a_restart_and_a_rewind(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def count(number: int) -> None:
        if number:
            app.restart(number - 1)
        await app.receive("never")

    @app.function
    async def ship() -> None:
        await count.start(1, key="one")
        await count.start_many({"many": (0,)})

    async with ritornello_server.run(app) as running:
        run = await ship.start()
        await running.advance(0)
        restarted = call_of(ritornello_server, "count", "one")
        await (await count.get("one")).rewind(0)
    assert (restarted["parent"], restarted["last"]) == (run.id, {"outcome": "restarted"})
    assert call_of(ritornello_server, "count", "one") == restarted
    assert call_of(ritornello_server, "count", "many")["parent"] == run.id


@pytest.mark.parametrize("missed", ["once", "skip"])
def test_a_failing_run_can_give_way_to_its_next_time(
    ritornello_server: LocalServer, missed: Any
) -> None:
    app, clock = ritornello.sync.App(), ritornello_server.clock
    firsts: dict[float, int] = {}

    @app.function(every="1h", missed=missed, give_way=True, repeat_ms="25m", repeat_cap_ms="25m")
    def report() -> None:
        firsts.setdefault(ritornello.current_run().scheduled.timestamp() * 1000, clock.now_ms)
        raise ValueError("no rows")

    with ritornello_server.run(app) as running:
        begun_ms = clock.now_ms
        running.advance("121m")
    assert [*firsts.values()] == [begun_ms, begun_ms + HOUR_MS, begun_ms + 2 * HOUR_MS]
    assert [*firsts] == pytest.approx([*firsts.values()], abs=1)
    assert call_of(ritornello_server, "report")["last"]["failures"] > 1

    clock.advance(3_570)  # without a worker, until just after the next time
    work_for(ritornello_server, app, 0)
    assert [*firsts][3:] == pytest.approx([begun_ms + 3 * HOUR_MS], abs=1)


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ({"give_way": True}, "either `every` or `cron`"),
        ({"history": False}, "summary, keep or full"),
    ],
)
def test_invalid_options_are_refused(how: dict[str, Any], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        ritornello.sync.App().function(name="report", **how)(lambda: None)
