"""Counting and changing many sessions, from the command line and the client."""

import json
import logging
import signal
from concurrent.futures import ThreadPoolExecutor
from urllib.request import Request, urlopen

import pytest

import ritornello
from ritornello.sync import App, Client, Worker
from ritornello.testing import LocalServer
from tests.api.servers import Running
from tests.sdk.cli.commands import LONG_S, Shell
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

DAY_S = 86_400
LINE_4 = "KeyError at notify.py:4"
LINE_41 = "KeyError at notify.py:41"


def fail(client: Client, theme: int, key: str, reason: str = LINE_4) -> None:
    with client.new(theme, key=key) as session:
        session.store(DAY_S, cause="failed", reason=reason)


def park(client: Client, theme: int, key: str, reason: str = LINE_4) -> None:
    with client.new(theme, key=key) as session:
        session.park(reason)


def keys(client: Client, theme: int, **filters) -> list[str | None]:
    return [view.key for view in client.list(theme, **filters)]


def due(client: Client, theme: int) -> list[str | None]:
    views = client.list(theme)
    return [view.key for view in views if view.due_ms and view.due_ms <= view.updated_ms]


@pytest.fixture
def backlog(client: Client, theme: int) -> int:
    """A theme with two bugs, and scheduled work."""
    fail(client, theme, "a")
    fail(client, theme, "b", LINE_41)
    fail(client, theme, "c", LINE_41)
    client.new(theme, key="later", after=DAY_S)
    return theme


def test_two_bugs_are_counted_and_retried_separately(shell: Shell, client: Client, backlog) -> None:
    counts = shell.good("sessions", "count", backlog, "--by", "reason")
    assert counts.rows == [["2", LINE_41], ["1", LINE_4], ["1", "-"]]
    failed = shell.good("--json", "sessions", "count", backlog, "--failed").jsons
    assert failed == [{"count": 2, "reason": LINE_41}, {"count": 1, "reason": LINE_4}]

    retry = ("sessions", "store", "--all", backlog, "--failed")
    first = shell.good(*retry, "--reason", "notify.py:4")
    assert first.errors == f"found 1 failed session of theme {backlog}\n      1  {LINE_4}\n"
    assert first.out == f"1 of 1 failed session of theme {backlog} made due\n"
    assert due(client, backlog) == ["a"]
    shell.good(*retry)
    assert due(client, backlog) == ["a", "b", "c"]


async def test_the_asyncio_client_changes_and_counts(node: Running, backlog: int) -> None:
    async with ritornello.Client(node.url) as client:
        plan = await client.change_sessions("remove", backlog, failed=True, dry_run=True)
        assert (plan.found, plan.count, plan.reasons) == (3, 3, {LINE_41: 2, LINE_4: 1})
        assert [view.key async for view in client.list(backlog, failed=False)] == ["later"]
        assert await client.change_sessions("remove", backlog, failed=True, per_second=2) == plan
        assert await client.count_sessions(backlog) == {"": 1}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("store",), "needs --failed"),
        (("store", "--phase", "stored"), "needs --failed"),
        (("store", "--failed", "--after", "1h"), "for one session"),
        (("store", "--failed", "1"), "either a name or --all"),
        (("remove", "--phase", "active"), "cannot remove active sessions"),
        (("remove", "--force"), "use --yes"),
        (("remove", "--parked", "7"), "--parked already says"),
        (("remove", "--per-second", "nan"), "must be above 0"),
        (("unpark", "--phase", "stored"), "select parked ones"),
    ],
)
def test_a_mistake_changes_nothing(shell: Shell, client: Client, backlog, words, message) -> None:
    before = list(client.list(backlog))
    refused = shell("sessions", *words, "--all", backlog)
    assert (refused.status, message in refused.errors) == (2, True), refused
    assert list(client.list(backlog)) == before


def test_a_filter_is_never_ignored(shell: Shell, client: Client, backlog: int) -> None:
    assert "need --all" in shell("sessions", "remove", f"{backlog}/later", "--failed").errors
    assert "already says" in shell("sessions", "remove", "--parked", "7", "--phase", "done").errors
    with pytest.raises(ValueError, match="scheduled for later"):
        client.change_sessions("store", backlog)


def test_parked_takes_the_options_of_all(shell: Shell, client: Client, backlog: int) -> None:
    park(client, backlog, "parked")
    shell.good("sessions", "remove", "--parked", backlog, "--failed")
    assert len(keys(client, backlog)) == 5
    shell.good("sessions", "remove", "--parked", backlog, "--per-second", "100")
    assert keys(client, backlog) == ["a", "b", "c", "later"]


def test_the_question_lists_the_reasons_as_text(shell: Shell, client: Client, theme: int) -> None:
    park(client, theme, "a")
    park(client, theme, "b", f"{LINE_41} \x1b[2J")
    for option in ("--all", "--parked"):
        words = ("sessions", "remove", option, theme, "--reason", "KeyError")
        asked = shell.at_terminal(*words, typed=b"n\n").out.partition("Continue?")[0]
        assert f"1  {LINE_4}\r\n      1  {LINE_41}" in asked
        assert "\x1b[2J" not in asked
    assert keys(client, theme) == ["a", "b"]

    shell.good("sessions", "unpark", "--all", theme, "--reason", "notify.py:4")
    assert keys(client, theme, phase="parked") == ["b"]


def test_active_sessions_and_results_are_kept(client: Client, backlog: int) -> None:
    client.new(backlog, key="result", after=0)
    worker = Worker(client)
    worker.handler(backlog)(lambda _: ritornello.Finish("done", keep=DAY_S))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(worker.run)
        try:
            until_sync(lambda: keys(client, backlog, phase="done"))
        finally:
            worker.stop()
    with client.take((backlog, "a")) as active:
        assert client.change_sessions("remove", backlog).count == 3
        assert keys(client, backlog) == ["a", "result"]
        assert client.change_sessions("remove", backlog, phase="done").count == 1
        active.remove()


@pytest.mark.parametrize("action", ["store", "remove"])
def test_sessions_that_change_or_appear_meanwhile_are_skipped(
    client: Client, backlog: int, action, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ritornello.sessions.bulk._BATCH", 1)
    held = []

    def interfere(_: int) -> None:
        if not held:
            client.take((backlog, "b")).store(DAY_S)  # it succeeds, and is scheduled again
            held.append(client.take((backlog, "c")))
        fail(client, backlog, f"new-{len(keys(client, backlog))}")

    changes = client.change_sessions(action, backlog, failed=True, progress=interfere)
    assert (changes.found, changes.count) == (3, 1)
    assert due(client, backlog) == (["a"] if action == "store" else [])
    assert keys(client, backlog)[-6:-3] == ["b", "c", "later"]
    held[0].remove()  # the lease is intact


@pytest.mark.parametrize("action", ["unpark", "remove"])
def test_a_changed_session_spares_its_neighbours_and_each_change_is_audited(
    client: Client, theme: int, action, monkeypatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("ritornello.sessions.bulk._BATCH", 4)
    monkeypatch.setattr("ritornello.sessions.bulk._TXN_OPERATIONS", 2)
    caplog.set_level(logging.INFO, "ritornello_api.audit")
    for number in range(16):
        park(client, theme, str(number))
    ids = [view.id for view in client.list(theme)]

    def interfere(count: int) -> None:
        if count == 4:
            client.send(ids.pop(5), "note", "this changes the revision")

    changes = client.change_sessions(action, theme, phase="parked", progress=interfere)
    assert (changes.found, changes.count) == (16, 15)
    assert keys(client, theme, phase="parked") == ["5"]
    lines = [line for line in caplog.records if line.msg == f"sessions_{action}"]
    assert sorted(vars(line)["details"]["id"] for line in lines) == sorted(ids)


@pytest.mark.parametrize("limit", [{"receipts": 0}, {"txn_operations": 1}])
def test_a_cluster_that_refuses_transactions_can_be_purged(
    ritornello_server: LocalServer, ritornello_sync_client: Client, limit: dict[str, int]
) -> None:
    for _ in range(3):
        ritornello_sync_client.new("ship", after=DAY_S)
    url = f"{ritornello_server.url}/v1/cluster/limits"
    headers = {"Content-Type": "application/json"}
    urlopen(Request(url, json.dumps(limit).encode(), headers, method="PATCH")).close()  # noqa: S310

    assert ritornello_sync_client.change_sessions("remove", "ship").count == 3


def test_failed_selects_by_the_last_attempt(shell: Shell, client: Client, backlog: int) -> None:
    client.take((backlog, "b")).store(DAY_S)
    client.take((backlog, "c")).store(DAY_S, cause="shutdown")
    fail(client, backlog, "backs off")
    client.take((backlog, "backs off")).store(DAY_S, cause="shutdown", reason="it continues later")
    park(client, backlog, "parked")
    assert keys(client, backlog, failed=True) == ["a", "c"]

    assert [row[2] for row in shell.good("sessions", "list", backlog, "--failed").rows] == [*"ac"]
    shell.good("sessions", "remove", "--all", backlog, "--failed")
    assert keys(client, backlog) == ["b", "later", "backs off", "parked"]


def test_ctrl_c_ends_a_long_pause(shell: Shell, client: Client, backlog: int) -> None:
    with shell.begin("sessions", "remove", "--all", backlog, "--per-second", "0.001") as process:
        until_sync(lambda: len(keys(client, backlog)) == 3)
        process.send_signal(signal.SIGINT)
        out, _ = process.communicate(timeout=LONG_S)
    assert (process.returncode, out) == (130, f"1 of 4 sessions of theme {backlog} removed\n")
    assert len(keys(client, backlog)) == 3


def test_the_theme_of_a_function_is_refused(shell: Shell, node: Running, client: Client) -> None:
    app = App(node.url)

    @app.function
    def bulk_job() -> None: ...

    run = bulk_job.start()  # no worker has declared the function yet
    refused = shell("sessions", "remove", "--all", "bulk_job")
    assert refused.status == 2
    assert "`ritornello runs cancel --function bulk_job`" in refused.errors

    with app.working():
        run.result()
    with pytest.raises(ValueError, match="is a function"):
        client.change_sessions("remove", "bulk_job", phase="done")


def test_a_payload_may_have_a_field_named_function(client: Client, theme: int) -> None:
    for function in ("resize", "not a name!", ""):
        client.new(theme, {"function": function}, after=DAY_S)
        assert client.change_sessions("remove", theme).count == 1


def test_a_removal_counts_the_active_sessions(shell: Shell, client: Client, backlog: int) -> None:
    with client.take((backlog, "a")) as active:
        removed = shell.good("sessions", "remove", "--all", backlog, "--reason", LINE_41)
        assert "active" not in removed.errors
        removed = shell.good("sessions", "remove", "--all", backlog)
        assert removed.errors.endswith("left 1 active session(s) alone\n")
        active.remove()


def test_dropped_messages_are_reported(shell: Shell, client: Client, backlog: int) -> None:
    for key in ("a", "b", "b"):
        client.send((backlog, key), "paid")
    assert client.change_sessions("remove", backlog, reason=LINE_4).dropped_messages == 1
    removed = shell.good("sessions", "remove", "--all", backlog)
    assert removed.errors.endswith("dropped 2 unhandled message(s)\n")


def test_an_ended_session_is_described_but_still_missing(shell: Shell, client: Client) -> None:
    client.set_policy("receipts", history="summary")
    with client.new("receipts", key="receipt-1") as session:
        session.remove()

    until_sync(lambda: "ended at" in shell("sessions", "show", session.id).errors)
    for words in (("show", session.id), ("show", "receipts/receipt-1"), ("find", "receipt-1")):
        for style in ((), ("--json",)):
            gone = shell(*style, "sessions", *words)
            assert (gone.status, gone.out) == (3, "")
            assert f"session {session.id} of theme receipts ended at" in gone.errors

    purged = client.new("receipts", after=DAY_S)
    client.change_sessions("remove", "receipts")
    until_sync(lambda: "ended at" in shell("sessions", "show", purged.id).errors)
    assert "returned" not in shell("sessions", "show", purged.id).errors
    unknown = shell("sessions", "show", "receipts/other")
    assert (unknown.status, len(unknown.errors.splitlines())) == (3, 1)


def test_parked_and_list_match_whole_line_numbers(shell: Shell, client: Client, theme: int) -> None:
    park(client, theme, "a")
    park(client, theme, "b", LINE_41)
    park(client, theme, "own", "no answer from db:5432")
    client.send((theme, "a"), "paid")
    assert len(shell.good("sessions", "list", theme, "--reason", "notify.py:4").rows) == 1
    assert len(shell.good("sessions", "list", theme, "--reason", "db:5").rows) == 0
    assert len(shell.good("sessions", "list", theme, "--reason", "db:5432").rows) == 1

    removed = shell.good("sessions", "remove", "--parked", theme, "--reason", "notify.py:4")
    assert removed.errors.endswith("dropped 1 unhandled message(s)\n")
    assert keys(client, theme) == ["b", "own"]


def test_a_dry_run_checks_the_rate(client: Client, theme: int) -> None:
    with pytest.raises(ValueError, match="per_second is 0"):
        client.change_sessions("remove", theme, per_second=0, dry_run=True)


def test_a_reason_can_be_pasted_from_the_list(shell: Shell, backlog: int) -> None:
    shown = shell.good("sessions", "list", backlog).rows[0][-1]
    assert shown == f"failed {LINE_4}"
    assert shell.good("sessions", "count", backlog, "--reason", shown).rows == [["1", LINE_4]]
    assert len(shell.good("sessions", "list", backlog, "--reason", shown).rows) == 1


@pytest.mark.parametrize("command", [("count",), ("unpark", "--all"), ("remove", "--parked")])
def test_a_typo_gets_a_hint(shell: Shell, client: Client, command: tuple[str, ...]) -> None:
    with client.new("newsletter") as session:
        session.park(LINE_4)
    assert "did you mean newsletter?" in shell.good("sessions", *command, "newsleter").errors
    assert LINE_4 in shell.good("sessions", *command, "newsletter", "--reason", "KeyErorr").errors


def test_show_says_where_a_traceback_is(shell: Shell, backlog: int) -> None:
    shown = shell.good("sessions", "show", f"{backlog}/a")
    assert "no traceback is stored" in shown.errors
    assert "read the worker's log" in shown.errors  # no other session has one either
    assert not shell.good("sessions", "show", f"{backlog}/later").errors


def test_later_is_shown_beside_its_cause(shell: Shell, client: Client, theme: int) -> None:
    with client.new(theme, key="a") as session:
        session.store(DAY_S, cause="shutdown", reason="it continues later")
    for command in (("list", theme), ("show", f"{theme}/a")):
        assert "shutdown it continues later" in shell.good("sessions", *command).out


def test_a_file_name_matches_as_a_whole(client: Client, theme: int) -> None:
    fail(client, theme, "other", "OSError at sms_notify.py:41")
    for reason in ("notify.py:41", "notify.py"):
        fail(client, theme, "own", LINE_41)
        assert client.change_sessions("remove", theme, reason=reason).count == 1
        assert keys(client, theme) == ["other"]


def test_a_purge_skips_sessions_that_got_a_message_after_its_count(
    client: Client, theme: int
) -> None:
    fail(client, theme, "first")
    fail(client, theme, "stored")
    park(client, theme, "parked")
    sent = []

    def send_once(_count: int) -> None:
        if not sent:
            sent.extend(
                client.send((theme, key), "paid", start=b"") for key in ("stored", "parked")
            )

    done = client.change_sessions("remove", theme, per_second=1, progress=send_once)
    assert (done.found, done.count, done.dropped_messages) == (3, 1, 0)
    assert keys(client, theme) == ["stored", "parked"]
