"""`ritornello runs`: show, rewind and repair runs of functions."""

import time
from collections.abc import Iterator

import pytest

import ritornello.sync
from ritornello.cli.commands.runs import bulk
from ritornello.sync import App, Function
from tests.api.servers import Running
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.working import in_background
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


BANK = {"is_open": False}


def rate(currency: str) -> int:
    return len(currency) if BANK["is_open"] else 0


@pytest.fixture
def pay(node: Running, theme: int) -> Iterator[Function[[str], int]]:
    """A function with a running worker. Its runs fail and are parked while `BANK` is closed."""
    app = App(node.url, errors="message")

    @app.function(name=f"audit-{theme}")
    def audit() -> None:
        app.sleep("1h")

    @app.function(name=f"pay-{theme}", max_attempts=1)
    def pay(currency: str) -> int:
        app.step(len, currency)
        found = app.step(rate, currency)
        cents = app.receive("cents")
        audit.start()
        return cents // found

    BANK["is_open"] = False
    with in_background(app.worker()):
        yield pay


def parked(pay: Function[[str], int], key: str) -> ritornello.sync.Run[int]:
    run = pay.start("EUR", key=key)
    pay.send(key, "cents", 900)
    until_sync(lambda: run.status().phase == "parked")
    return run


def test_a_run_is_shown_and_rewound(shell: Shell, pay: Function[[str], int]) -> None:
    run = parked(pay, "order-1")
    name = f"{pay.__name__}/order-1"
    status, *steps = shell.good("runs", "show", name).rows
    assert status[:4] == [run.id, "order-1", "parked", "1"]
    assert status[-1].startswith("it is parked: 1 failure in a row, the last with ZeroDivision")
    assert [row[:3] for row in steps[:4]] == [
        ["1", "step", "len"],
        ["2", "step", "rate"],
        ["3", "message", "cents"],
        ["4", "step", f"audit-{pay.__name__[4:]}.start"],
    ]
    assert [row[-1] for row in steps[:3]] == ["3", "0", "message 0: 900"]
    assert steps[4] == ["Traceback (most recent call last):"]
    assert steps[-1][0].startswith("ZeroDivisionError: ")
    shown = shell.good("--json", "runs", "show", name).json
    assert (shown["phase"], shown["steps"][1]["value"]) == ("parked", 0)
    BANK["is_open"] = True
    result = shell.good("runs", "rewind", name, "--before", "rate")
    assert result.rows == [[name, "rewound"]]
    assert "steps that are done again: 1 rate\n" in result.errors
    assert "runs that were started by forgotten steps, and are not stopped: audit" in result.errors
    assert "starts and messages are repeated" in result.errors
    assert "messages that are received again: 1 cents" in result.errors
    assert run.result(timeout=60) == 300
    row = shell.good("runs", "show", name).rows[0]
    assert row[2] == "returned"


def test_a_rewind_counts_all_children_that_it_leaves(
    shell: Shell, node: Running, theme: int
) -> None:
    with ritornello.sync.Client(node.url) as client:
        run = client.new(theme, b'{"function":"fan"}', after="1h")
        client.append(run.id, b'{"n":1,"step":"mail.start_many","value":["1-3e8"]}')
    errors = shell.good("runs", "rewind", run.id, "--to", "0").errors
    assert "900 other runs of mail, mail 1, mail 2, mail 3, mail 4, and 96 more" in errors


def test_a_key_of_several_runs_deletes_none(shell: Shell, pay: Function[[str], int]) -> None:
    name, runs = f"{pay.__name__}/twice", []
    for _ in range(2):
        runs.append(parked(pay, "twice"))
        runs[-1].cancel(force=True)
    refused = shell("runs", "delete", name)
    assert (refused.status, f"{runs[1].id} and {runs[0].id}" in refused.errors) == (4, True)
    shell.good("runs", "delete", runs[0].id)
    assert [shell("runs", "delete", name).status for _ in range(2)] == [0, 3]


def test_parked_runs_are_rewound_together(shell: Shell, pay: Function[[str], int]) -> None:
    found = [parked(pay, f"order-{number}") for number in range(3)]
    name = pay.__name__
    left = shell.at_terminal("runs", "rewind", "--parked", name, "--to", "1", typed=b"n\n")
    assert f"found 3 parked runs of function {name}" in left.out
    assert "messages that are received again: 3 cents" in left.out
    assert [one.status().phase for one in found] == ["parked"] * 3
    none = shell.good("runs", "rewind", "--parked", name, "--before", "charge")
    assert "the run has no step charge: 3" in none.errors
    assert none.out == f"0 of 3 parked runs of function {name} rewound\n"
    BANK["is_open"] = True
    some = ("--reason", "zerodivision", "--to", "1")
    result = shell.good("--json", "runs", "rewind", "--parked", name, *some).json
    assert (result["found"], result["count"]) == (3, 3)
    assert [one.result(timeout=60) for one in found] == [300] * 3


def test_a_declared_function_without_runs_is_refused_as_a_theme(
    shell: Shell, pay: Function[[str], int]
) -> None:
    until_sync(lambda: shell("functions", pay.__name__).status == 0)
    for option in ("--parked", "--all"):
        refused = shell("sessions", "remove", option, pay.__name__)
        assert (refused.status, "is a function" in refused.errors) == (2, True)


def test_many_runs_are_counted_cancelled_and_started_again(
    shell: Shell, pay: Function[[str], int], node: Running
) -> None:
    found, name = [parked(pay, f"order-{number}") for number in range(3)], pay.__name__
    (row,) = shell.good("runs", "count", name).rows
    assert row[:5] == ["3", "3", "0", name, found[0].id]
    assert row[5].startswith("ZeroDivisionError at test_repairs.py:")
    refused = shell("sessions", "remove", "--parked", name)  # it would skip their cleanups
    assert (refused.status, f"runs cancel --function {name}" in refused.errors) == (2, True)
    assert shell("runs", "cancel", found[0].id, "--cause", row[5]).status == 2
    assert shell("runs", "cancel", "--dry-run").status == 2
    assert shell.good("runs", "unpark", "--parked", name, "--older-than", "2h").out[:6] == "0 of 0"
    assert "has not ended" in shell("runs", "start-again", found[0].id).errors
    plan = shell.good("runs", "cancel", "--function", name, "--cause", row[5], "--dry-run")
    assert f"runs that clean up, and cancel their children: 3 {name}" in plan.errors
    app = App(node.url)
    seen: list[int] = []
    begin_s = time.monotonic()
    app.change_runs(
        "cancel", name, force=True, per_second=2, progress=lambda one: seen.append(one.count)
    )
    assert (seen, time.monotonic() - begin_s > 1) == ([2, 3], True)
    assert app.count_runs(name, phase="cancelled").total == 3
    assert shell.good("runs", "start-again", f"{name}/order-1").out == "1 of 1 run started again\n"
    rest = ("runs", "start-again", "--function", name, "--phase", "cancelled")
    assert [shell.good("--json", *rest).json["count"] for _ in range(2)] == [2, 0]


def test_a_wrong_message_is_forgotten(shell: Shell, pay: Function[[str], int]) -> None:
    run = parked(pay, "order-1")
    name = f"{pay.__name__}/order-1"
    assert shell.good("runs", "forget", name, 0).rows == [[name, "forgotten"]]
    assert run.status().phase == "parked"
    pay.send("order-1", "cents", 600)
    assert ["1", "cents", "600"] in shell.good("runs", "show", name).rows
    BANK["is_open"] = True
    shell.good("runs", "rewind", name, "--to", 1)
    assert run.result(timeout=60) == 200


def test_impossible_repairs_are_refused(shell: Shell, pay: Function[[str], int]) -> None:
    run = parked(pay, "order-1")
    name = f"{pay.__name__}/order-1"
    shell.good("new", "bytes-1", "--key", "order-1", "--data", "3 books")
    for words, status, text in (
        (("show", "bytes-1/order-1"), 2, "the session is not a run of a function"),
        (("show", f"{pay.__name__}/order-2"), 3, "no such run (a run's result is kept for"),
        (("rewind", name), 2, "either --to NUMBER or --before STEP"),
        (("rewind", name, "--to", 9), 2, "rewind to a number from 0 to 4"),
        (("rewind", name, "--before", "charge"), 2, "no step charge"),
        (("forget", name, 7), 2, "no message 7: it has 0"),
    ):
        result = shell("runs", *words)
        assert (result.status, text in result.errors) == (status, True), result
    BANK["is_open"] = True
    run.rewind(to=1)
    run.result(timeout=60)
    result = shell("runs", "rewind", name, "--to", 0)
    assert (result.status, "has returned already" in result.errors) == (4, True)


def test_an_action_says_that_a_run_has_left_its_filter_since_the_question(
    shell: Shell, pay: Function[[str], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _ = parked(pay, "order-1"), parked(pay, "order-2")
    monkeypatch.setattr(bulk, "confirm", lambda *_, **__: first.cancel(force=True))
    done = shell.good("runs", "cancel", "--parked", pay.__name__)
    assert done.out.startswith("1 of 2 parked runs")
    assert "because the run has ended, or no longer passes the filter: 1" in done.errors
