"""Count runs by cause, and change all runs that pass a filter, over HTTP."""

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from aiohttp import ClientSession

import ritornello
from ritornello.testing import LocalServer
from ritornello_api.runs import bulk_actions
from tests.api.http.client import Client, token_holders
from tests.api.runs.calls import act
from tests.api.servers import REPLICA, server

pytestmark = pytest.mark.live


CHANGED = "the run has changed since this action began"


async def counts(http: Client, **query: str) -> dict[str, int]:
    found = (await http.get(f"/v1/run_counts?{urlencode(query)}")).json
    assert found["total"] == sum(one["count"] for one in found["counts"])
    return {one["value"]: one["count"] for one in found["counts"]}


async def parked(http: Client, function: str = "ship", reason: str = "broken", **start: Any) -> str:
    id: str = (await http.post(f"/v1/functions/{function}/runs", json=start)).json["id"]
    await park(http, id, reason)
    return id


async def park(http: Client, id: str, reason: str = "broken") -> None:
    epoch = (await http.post(f"/v1/sessions/{id}/acquire")).json["epoch"]
    answer = await http.post(f"/v1/sessions/{id}/park", json={"reason": reason}, epoch=epoch)
    assert answer.status == 200


async def test_the_same_error_at_the_same_place_is_one_cause(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    def charge(name: str) -> int:
        return dict[str, int]()[name]

    @app.function(max_attempts=2)
    async def ship(how: str, name: str) -> None:
        if how == "step":
            await app.step(charge, name)
        if how == "park":
            raise ritornello.Park(f"customer '{name} smith' isn't known in order a-{len(name)}")
        if how == "sleep":
            await app.sleep("30d")
        if how == "first":
            raise KeyError(name)
        raise KeyError(name)

    async with ritornello_server.run(app) as running:
        for how, number in (("step", 5), ("park", 4), ("first", 3), ("second", 2), ("sleep", 1)):
            for name in ("anna", "bob", "claire", "dietmar", "x" * 2000)[:number]:
                await ship.start(how, name, group=name[:4])
        await running.advance(0)
        failing = await counts(http, phase="failing")
        await running.advance("1h")
        found = await counts(http)
        line, first = charge.__code__.co_firstlineno + 1, charge.__code__.co_firstlineno + 12
        in_step = next(iter(found))
        assert in_step.startswith("KeyError in the step ")
        assert in_step.endswith(f"charge at test_actions.py:{line}")
        assert list(found.items())[1:] == [
            ("customer … isn't known in order …", 4),
            (f"KeyError at test_actions.py:{first}", 3),
            (f"KeyError at test_actions.py:{first + 1}", 2),
            ("", 1),
        ]
        assert failing == {cause: one for cause, one in found.items() if "KeyError" in cause}
        for cause, number in (*list(found.items())[:4], ("KeyError", 10), ("Key", 0)):
            listed = await http.get(f"/v1/runs?{urlencode({'cause': cause})}")
            assert len(listed.json["runs"]) == number
        row = (await http.get("/v1/run_counts")).json["counts"][0]
        assert (row["function"], row["parked"], row["error"]) == ("ship", 5, "KeyError: 'anna'")
        assert "in charge" in (await http.get(f"/v1/runs/{row['example']}")).json["trace"]
        assert await counts(http, step=row["step"]) == {in_step: 5}
        assert await counts(http, phase="sleeping", by="group") == {"anna": 1}
        assert await counts(http, failed="false") == {"": 1}
        await act(http, "cause=KeyError", "cancel", force=True)
        assert await counts(http, ended="true") == failing
        assert await counts(http, ended="true", cause=f'"{in_step}"') == {in_step: 5}
        assert await counts(http, ended="true", cause="KeyError at an unknown place") == failing
        assert await counts(http, ended="true", cause="ValueError") == {}
        assert (await act(http, "reason=CUSTOMER", "cancel", force=True))["count"] == 4


async def test_a_quoted_cause_selects_no_other(http: Client) -> None:
    for reason in ("Declined", "1 failure in a row, the last with Declined: no funds"):
        await parked(http, reason=reason)
    assert len(await counts(http, cause="Declined")) == 2
    assert await counts(http, cause='"Declined"') == {"Declined": 1}
    assert await counts(http, cause='""') == {}


async def test_unparking_keeps_the_count_of_failures_and_parking_by_hand_adds_none(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function(max_attempts=1)
    async def ship() -> None:
        raise KeyError("street")

    async with ritornello_server.run(app) as running:
        id = (await ship.start()).id
        await running.advance(0)
        first = (await http.get(f"/v1/runs/{id}")).json
        for _ in range(3):
            await running.advance("1h")
            await http.post(f"/v1/runs/{id}/unpark")
            await running.advance(0)
    last = (await http.get(f"/v1/runs/{id}")).json
    assert (first["failures"], last["failures"]) == (1, 4)
    assert last["failed_ms"] == last["updated_ms"] >= first["failed_ms"] + 3 * 3_600_000

    causes = await counts(http)
    await http.post(f"/v1/runs/{id}/unpark")
    await park(http, id, "parked by hand: wait for the fix")
    held = (await http.get(f"/v1/runs/{id}")).json
    assert (held["failures"], held["error"]) == (4, "KeyError: 'street'")
    assert await counts(http) == causes

    sound = await parked(http, reason="parked by hand")
    assert (await http.get(f"/v1/runs/{sound}")).json["failures"] == 0
    assert await counts(http, failed="true") == causes
    await act(http, "function=ship", "cancel", force=True)


async def test_a_loss_and_a_timeout_are_causes(
    ritornello_server: LocalServer, http: Client
) -> None:
    for reason in ("the loss of its worker", "not done within 5 s", "not done within 0.5 s"):
        await parked(http, reason=f"3 failures in a row, the last with {reason}")
    id = (await http.post("/v1/functions/ship/runs")).json["id"]
    await http.post(f"/v1/sessions/{id}/acquire")
    ritornello_server.clock.advance(120)
    assert await counts(http) == {"the loss of its worker": 2, "not done within … s": 2}


@pytest.mark.quick
async def test_an_action_goes_page_by_page_acts_once_and_is_one_line_of_the_audit_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "ritornello_api.audit")
    slow_clock = replace(REPLICA, pulse_ms=1000)  # all of this could happen at one time
    async with server(tmp_path, replica=slow_clock) as node, ClientSession() as session:
        http = Client(session, node.url, {})
        ids = [await parked(http) for _ in range(3)]
        await http.post("/v1/functions/ship/runs")
        body = {"action": "unpark", "dry_run": True}
        plan = (await http.post("/v1/run_actions?function=ship", json=body)).json
        assert (plan["found"], plan["count"]) == (4, 3)
        assert plan["skipped"] == {"the run is ready, and only a parked one can be unparked": 1}
        assert await counts(http, phase="parked") == {"broken": 3}
        assert "runs_unpark_all" not in caplog.messages
        first = await act(http, "phase=parked&limit=2", "unpark", id=plan["id"])
        assert (first["count"], bool(first["cursor"])) == (2, True)
        await park(http, ids[2])
        again = await act(http, "phase=parked", "unpark", id=plan["id"])
        assert (again["count"], again["skipped"], again["cursor"]) == (1, {CHANGED: 1}, None)
        parking = {"runs_take", "runs_park"}
        (line,) = (one for one in caplog.records if one.getMessage() not in parking)
        assert line.getMessage() == "runs_unpark_all"
        assert vars(line)["details"] == {
            "id": plan["id"],
            "filter": {"phase": "parked"},
        }


async def test_cancelled_runs_undo_their_steps_and_are_started_again_once(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    seats: list[str] = []
    is_broken = True

    @app.function(max_attempts=1)
    async def ship(name: str) -> str:
        await app.step(seats.append, name)
        try:
            if is_broken:
                await (app.step(int, "x") if name == "parked" else app.sleep("1d"))
        except ritornello.Cancelled:
            await app.step(seats.remove, name)
            raise
        return name

    @app.function(every="1d")
    async def report() -> None: ...

    async with ritornello_server.run(app) as running:
        await ship.start("parked", key="a", group="g")
        await ship.start("asleep")
        await running.advance(1)
        done = await act(http, "since=2020-01-01", "cancel")
        assert done["effects"] == {"runs that clean up, and cancel their children": {"ship": 2}}
        assert done["skipped"] == {"the run is a schedule, which is cancelled only by its key": 1}
        by_key = await act(http, "key=schedule", "cancel")
        assert any("themes pause" in reason for reason in by_key["skipped"])
        await running.advance(1)
        assert seats == []
        is_broken = False
        cancelled = "function=ship&phase=cancelled"
        assert (await act(http, cancelled, "start_again"))["count"] == 2
        for pause in (1, "3d"):  # also when the results are no longer kept
            await running.advance(pause)
            again = await act(http, cancelled, "start_again")
            assert (again["found"], again["count"]) == (2, 0)
        assert sorted(seats) == ["asleep", "parked"]
        run = (await http.get("/v1/functions/ship/keys/a")).json
        assert (run["phase"], run["group"]) == ("returned", "g")


async def test_a_retry_ends_no_sleep_and_a_rewind_says_what_is_done_again(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function(max_attempts=5)
    async def ship(name: str) -> None:
        await app.step(len, name)
        await (app.step(int, name) if name == "failing" else app.sleep("1d"))

    async with ritornello_server.run(app) as running:
        failing, _ = await ship.start("failing"), await ship.start("asleep")
        await running.advance(0)
        done = await act(http, "function=ship", "bring_forward")
        assert done["skipped"] == {"the run is sleeping, and does not wait for a retry": 1}
        await running.advance(0)
        assert (await failing.status()).failures == 2
        done = await act(http, "function=ship", "rewind", step="len")
        assert done["effects"]["steps that are done again"] == {"len": 2}
        await running.advance(0)
        done = await act(http, "function=ship", "rewind", step="int", dry_run=True)
        assert (done["count"], done["skipped"]) == (1, {"the run has no step int": 1})
        assert (await act(http, "phase=sleeping", "bring_forward"))["count"] == 1


@pytest.mark.parametrize(
    ("query", "body", "text"),
    [
        ("", {"action": "cancel", "dry_run": True}, "say which runs"),
        ("function=ship", {"action": "cancel"}, "begin with a `dry_run`"),
        ("function=ship", {}, "action"),
        ("function=ship", {"action": "rewind", "dry_run": True}, "either `to` or `step`"),
        ("function=ship", {"action": "unpark", "force": True}, "only `cancel`"),
        ("function=ship&ended=true", {"action": "unpark"}, "is for open runs"),
        ("step=charge", {"action": "start_again", "dry_run": True}, "only open runs"),
        ("function=ship", {"action": "start_again", "id": "1f"}, "the action, not a run"),
        ("cause=", {"action": "cancel", "dry_run": True}, "cause is empty"),
    ],
)
async def test_unclear_actions_are_refused(http: Client, query: str, body: Any, text: str) -> None:
    answer = await http.post(f"/v1/run_actions?{query}", json=body)
    assert (answer.status, text in answer.json["detail"]) == (400, True)


async def test_a_token_counts_and_changes_only_its_own_functions(tmp_path: Path) -> None:
    rights = {"all": "operate", "bill": 'operate ["bill"]', "call": "call"}
    async with token_holders(tmp_path, **rights) as (_, every, bill, caller):
        await parked(every, "ship", "no ship")
        await parked(every, "bill", "no bill")
        assert await counts(bill) == {"no bill": 1}
        body = {"action": "unpark", "dry_run": True}
        assert (await caller.post("/v1/run_actions?phase=parked", json=body)).status == 403
        assert (await bill.post("/v1/run_actions?function=ship", json=body)).status == 403
        assert (await act(bill, "phase=parked", "unpark"))["found"] == 1
        assert await counts(every, phase="parked") == {"no ship": 1}


@pytest.mark.parametrize("query", ["older_than=1h", "until=1h"])
async def test_times_count_from_the_dry_run(
    ritornello_server: LocalServer, http: Client, query: str
) -> None:
    for _ in range(2):
        await parked(http)
        ritornello_server.clock.advance(2400)
    plan = await act(http, query, "unpark", dry_run=True)
    ritornello_server.clock.advance(2400)
    assert (plan["count"], (await act(http, query, "unpark", id=plan["id"]))["count"]) == (1, 1)


async def test_a_rewind_starts_no_run_before_its_time(http: Client) -> None:
    await http.post("/v1/functions/ship/runs", json={"after": "1d"})
    done = await act(http, "function=ship", "rewind", to=0)
    assert done["skipped"] == {"the run has not begun": 1}


async def test_a_child_is_started_again_only_by_choice_and_keeps_its_parent(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def pack() -> None:
        await app.sleep("1d")

    @app.function
    async def ship() -> None:
        await (await pack.start()).result()

    async with ritornello_server.run(app) as running:
        run = await ship.start()
        await running.advance(1)
        await run.cancel()
        await running.advance(1)
        for query, function in (("phase=cancelled", "ship"), ("function=pack", "pack")):
            plan = await act(http, query, "start_again", dry_run=True)
            assert plan["effects"] == {"new runs that do all steps again": {function: 1}}
        assert (await act(http, "function=pack", "start_again"))["count"] == 1
        erased = await act(http, f"id={run.id}", "erase")
        assert erased["effects"]["descendants that are erased too"] == {"pack": 2}


async def test_only_sealed_runs_of_a_sealed_function_are_started_again(
    ritornello_server: LocalServer, http: Client
) -> None:
    async def ship() -> None: ...

    for sealed in (False, True):
        app = ritornello.App(secrets=bytes(range(32)).hex(), sealed=sealed)
        function = app.function(ship)
        async with ritornello_server.run(app) as running:
            await (await function.start(after="1d")).cancel()
            await running.advance(1)
    done = await act(http, "function=ship", "start_again")
    assert (done["found"], done["count"]) == (2, 1)
    assert "is now sealed" in str(done["skipped"])


async def test_a_plain_session_is_erased_by_its_id(http: Client) -> None:
    id = (await http.post("/v1/themes/plain/sessions?repeat_after=0", b"anna")).json["id"]
    assert (await http.post(f"/v1/runs/{id}/erase")).json["count"] == 1
    assert (await http.get(f"/v1/sessions/{id}")).status == 404


async def test_a_cause_says_since_when_its_runs_have_failed(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    errors = [OSError("down"), KeyError(1), KeyError(2), KeyError(3), KeyError(4), KeyError(5)]

    @app.function(max_attempts=3, repeat_ms="1h", repeat_cap_ms="1h")
    async def ship() -> None:
        raise errors.pop(0)

    async with ritornello_server.run(app) as running:
        first = await ship.start()
        await running.advance("1d")
        second = await ship.start()
        await running.advance("1d")
        assert {(await one.status()).phase for one in (first, second)} == {"parked"}
    history = (await http.get(f"/v1/sessions/{first.id}")).json["history"]
    second_attempt_ms = history[1]["first_ms"]
    for query in ("", "?older_than=0"):  # from notes, and from the runs
        (found,) = (await http.get(f"/v1/run_counts{query}")).json["counts"]
        assert found["parked"] == 2
        assert 0 <= second_attempt_ms - found["first_failure_ms"] < 60_000


@pytest.mark.parametrize(
    ("query", "skipped"),
    [
        ("function=ship", {}),
        ("phase=planned", {"the run has ended, or no longer passes the filter": 1}),
    ],
)
async def test_after_a_conflict_a_run_is_cancelled_if_it_still_passes_the_filter(
    http: Client, monkeypatch: pytest.MonkeyPatch, query: str, skipped: dict[str, int]
) -> None:
    id = (await http.post("/v1/functions/ship/runs", json={"after": "1d"})).json["id"]
    submit = bulk_actions.submit

    async def after_another_change(call: Any, *args: Any, **kwargs: Any) -> bool:
        monkeypatch.undo()
        assert await submit(call, [{"op": "store", "id": id, "repeat_after": 0.0}], None)
        return await submit(call, *args, **kwargs)

    monkeypatch.setattr(bulk_actions, "submit", after_another_change)
    done = await act(http, query, "cancel", force=True)
    assert (done["count"], done["skipped"]) == (0 if skipped else 1, skipped)
    assert (await http.get(f"/v1/sessions/{id}")).status == (200 if skipped else 404)


async def test_a_run_that_is_parked_during_the_action_is_cancelled(
    ritornello_server: LocalServer, http: Client
) -> None:
    await http.post("/v1/functions/ship/runs")
    plan = await act(http, "function=ship", "cancel", dry_run=True)
    ritornello_server.clock.advance(1)
    await park(http, "1")
    done = await act(http, "function=ship", "cancel", id=plan["id"])
    assert (done["count"], done["skipped"]) == (1, {})


async def test_a_cancellation_says_why_it_leaves_runs_out(
    ritornello_server: LocalServer, http: Client
) -> None:
    await http.post("/v1/functions/ship/runs")
    plan = await act(http, "function=ship", "cancel", dry_run=True)
    ritornello_server.clock.advance(1)
    await http.post("/v1/functions/ship/runs")
    assert (await act(http, "function=ship", "cancel", id=plan["id"]))["skipped"] == {
        "the run is newer than this action": 1,
    }


async def test_a_dry_run_counts_the_runs_that_match_a_search_only_in_part(http: Client) -> None:
    for key in ("customer-7", "customer-70", "Customer-7"):
        await parked(http, key=key)
    await parked(http, "bill", group="customer-71")
    await parked(http, "bill", group="customer-7", key="customer-7-march")
    partial = "runs whose key or group matches the search only in part"
    for action in ("erase", "unpark"):
        plan = await act(http, "search=customer-7", action, dry_run=True)
        assert (plan["count"], plan["effects"][partial]) == (5, {"ship": 2, "bill": 1})
        assert partial not in (await act(http, "key=customer-7", action, dry_run=True))["effects"]


async def test_a_filter_that_may_mean_months_is_refused(ritornello_server):
    app = ritornello.App(ritornello_server.url)
    with pytest.raises(ValueError, match="'7M' can mean minutes or months"):
        await app.change_runs("cancel", "ship", older_than="7M", dry_run=True)
