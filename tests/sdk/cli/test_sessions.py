"""Sessions from the command line, from creation to removal, and errors."""

import _thread
import base64
import itertools
import os
import signal
import socket
import threading
import time
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest
from msgspec.structs import replace

from ritornello.errors import DeadlineExceeded, LeaseLost, Outcome
from ritornello.sync import Client
from ritornello_api.process import release
from tests.api.servers import Running
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


def test_a_session_from_creation_to_removal(shell: Shell, theme: int) -> None:
    (row,) = shell.good("new", theme, "--key", "order-1", "--data", "ship it").rows
    (session_id,) = row
    target = f"{theme}/order-1"
    ((found, *_, size, why),) = shell.good("sessions", "list", theme).rows
    assert (found, size, why) == (session_id, "7 B", "-")
    shown = shell.good("sessions", "show", target)
    assert shown.rows[1] == ["0", "7 B", "ship it"]
    assert shell.good("sessions", "show", session_id, "--data").data == b"ship it"
    stored = shell.good("--json", "sessions", "store", target, "--after", "60", "--reason", "later")
    assert stored.json["parked"] is False
    assert shell.good("sessions", "park", target, "--reason", "no such street").rows == [
        [session_id, "parked"]
    ]
    ((*_, phase, _, _, _, why),) = shell.good("sessions", "list", theme, "--phase", "parked").rows
    assert (phase, why) == ("parked", "parked no such street")
    assert shell.good("sessions", "list", theme, "--phase", "ready").out == ""
    assert [session_id, str(theme)] in [
        row[:2] for row in shell.good("sessions", "find", "order-1").rows
    ]
    assert shell.good("--json", "sessions", "unpark", target).json["id"] == session_id
    assert shell.good("sessions", "remove", target).rows == [[target, "removed"]]
    assert shell.good("sessions", "list", theme).out == ""


def test_show_lists_the_messages(shell: Shell, client: Client, theme: int) -> None:
    client.send((theme, "ann"), "said", "[red]Hi\x1b[2J", start="old")

    shown = shell.good("sessions", "show", f"{theme}/ann")
    assert shown.rows[1:] == [["0", "3 B", "old"]]
    assert shown.errors.startswith("0\tsaid\t11 B\t[red]Hi")

    drawn = shell.at_terminal("sessions", "show", f"{theme}/ann").out
    assert "[red]Hi" in drawn
    assert "\x1b[2J" not in shown.errors + drawn


def test_json_output_contains_binary_data(shell: Shell, theme: int) -> None:
    created = shell.good("--json", "new", theme, "--file", "-", stdin=b"\xff\x00").json
    assert created["created"] is True
    found = shell.good("--json", "sessions", "show", created["id"]).json
    assert [base64.b64decode(one) for one in found["chunks"]] == [b"\xff\x00"]
    (listed,) = shell.good("--json", "sessions", "list", theme).jsons
    assert listed["id"] == created["id"]
    assert shell.good("sessions", "show", created["id"], "--data").data == b"\xff\x00"


def test_data_comes_from_a_file(shell: Shell, client: Client, theme: int, tmp_path: Path) -> None:
    path = tmp_path / "order"
    path.write_bytes(b"from a file")
    (row,) = shell.good("new", theme, "--file", path, "--priority", "9", "--after", "60").rows
    view = client.get(row[0])
    assert (view.data, view.priority, view.phase) == (b"from a file", 9, "stored")


def test_a_held_key_is_a_conflict(shell: Shell, theme: int) -> None:
    (row,) = shell.good("new", theme, "--key", "k").rows
    held = shell("new", theme, "--key", "k")
    assert (held.status, held.out) == (4, "")
    assert f"{theme}/k: another session has this key" in held.errors
    again = shell.good("new", theme, "--key", "k", "--on-conflict", "return_existing")
    assert again.rows == [[row[0], "already exists"]]


def test_lists_are_filtered(shell: Shell, theme: int) -> None:
    for number in range(5):
        shell.good("new", theme, "--key", f"{'ab'[number % 2]}{number}")
    assert len(shell.good("sessions", "list", theme, "--limit", 3).rows) == 3
    keys = [row[2] for row in shell.good("sessions", "list", theme, "--key-prefix", "a").rows]
    assert keys == ["a0", "a2", "a4"]
    shell.good("new", theme + 1, "--key", "a5")
    listed = {row[2] for row in shell.good("sessions", "list", "--key-prefix", "a").rows}
    assert listed >= {"a0", "a5"}


def test_json_escapes_what_a_terminal_would_obey(shell: Shell, theme: int) -> None:
    shell.good("new", theme, "--key", "é\x7f\x9b\u202e", "--data", "a")
    assert r'"é\u007f\u009b\u202e"' in shell.good("--json", "sessions", "list", theme).out


def test_control_characters_in_data_are_not_printed(shell: Shell, theme: int) -> None:
    evil = "\x1b[31mred\ttab\r"
    shell.good("new", theme, "--key", evil, "--data", evil)
    for result in (
        shell.good("sessions", "list", theme),
        shell.good("sessions", "show", f"{theme}/{evil}"),
    ):
        assert "\x1b" not in result.out
        assert "\r" not in result.out
        assert all(len(row) in {3, 8} for row in result.rows)


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        (("sessions", "show", "999999"), 3, "session_not_found"),
        (("sessions", "remove", "7/nothing"), 3, "session_not_found"),
        (("sessions", "remove", "999999"), 3, "`ritornello sessions list 999999`"),
        (("sessions", "show", "ship"), 2, "`ritornello sessions list ship`"),
        (("sessions", "list", "7th"), 2, "is not a valid theme name"),
        (("sessions", "unpark"), 2, "pass either a name or --parked"),
        (("sessions", "unpark", "1", "--reason", "a"), 2, "need --all"),
        (("sessions", "remove", "--parked", "7", "--older-than", "2020-01-01"), 2, "is a date"),
        (("sessions", "list", "-1"), 2, "No such option"),
        (("sessions", "send", "7/nothing", "add"), 3, "7/nothing"),
        (("sessions", "send", "1", "add", "--start", ""), 2, "--start needs a THEME/KEY"),
        (("sessions", "remove", "--parked", "7", "--force"), 2, "use --yes"),
        (("new", "5000000000"), 2, "theme is 5000000000"),
        (("new", "7", "--after", "-1"), 2, "the time is -1; it must be 0 or more"),
        (("new", "7", "--data", "a", "--file", "-"), 2, "not both"),
        (("new", "7", "--key", "k" * 300), 2, "a key must have 1 to 256 bytes"),
        (("new", "7", "--file", "/does/not/exist"), 2, "does not exist"),
        (("themes", "policy", "7", "lease_ms"), 2, "is not NAME=VALUE"),
        (("themes", "policy", "7", "lease_mz=1"), 2, "lease_mz"),
        (("transfer", "nobody"), 2, "nobody"),
        (("tail", "--after", "nonsense"), 2, "nonsense"),
        (("--timeout", "0", "status"), 2, "--timeout"),
        (("work", "7", "--", "no-such-command-anywhere"), 2, "there is no command"),
        (("statsu",), 2, "No such command 'statsu'"),
        (("--token-file", "~nobody-by-this-name/token", "status"), 2, "~nobody-by-this-name/token"),
        (("themes", "policy", "7", "max_attempts=-1"), 2, "max_attempts is between 0 and"),
        (("sessions", "remove", ""), 2, "by its ID, or by THEME/KEY"),
        (("bench", "--size", "99999999999999"), 2, "is not in the range"),
        (("bench", "--sessions", "1000000"), 2, "is not in the range"),
    ],
)
def test_errors_are_explained_without_a_traceback(
    shell: Shell, words: tuple[str, ...], status: int, message: str
) -> None:
    result = shell(*words)
    assert (result.status, result.out) == (status, ""), result
    assert message in result.errors
    assert "Traceback" not in result.errors


def test_a_held_session_is_not_changed(shell: Shell, client: Client, theme: int) -> None:
    with client.new(theme, key="k") as session:
        for verb in ("store", "park", "remove", "unpark"):
            result = shell("sessions", verb, f"{theme}/k")
            assert (result.status, result.out) == (4, ""), result
            assert f"{theme}/k: a worker holds it: try again when it is stored" in result.errors
            assert ("--force" in result.errors) == (verb != "unpark")
        session.remove()


def test_a_job_is_brought_forward_prioritized_and_cancelled(shell, client, theme) -> None:
    job = client.new(theme, key="k", after="1h")
    assert shell("sessions", "bring-forward", job.id).status == 0
    assert shell("sessions", "set-priority", job.id, "3").status == 0
    with client.acquire(theme, wait=50) as session:
        assert session.priority == 3
        assert "asked to stop" in shell("sessions", "cancel", f"{theme}/k").errors
        session.store(0)
    assert shell("sessions", "cancel", job.id).status == 3


@pytest.mark.parametrize("was_active", [False, True])
@pytest.mark.parametrize(
    ("words", "phases"),
    [(("store", "--after", "1h"), ["stored"]), (("park",), ["parked"]), (("remove",), [])],
)
def test_force_takes_a_session_from_its_latest_holder(
    shell, client, theme, monkeypatch, words, phases, was_active
) -> None:
    """The session gets a new holder right after the command has read it."""
    first = client.new(theme, key="k")
    if not was_active:
        first.store(after=0)
    get = Client.get
    holders = []

    def get_outdated(self: Client, target: Any) -> Any:
        view = get(self, target)
        if not holders:
            if was_active:
                first.store(after=0)
            holders.append(client.take(view.id))
        return view

    monkeypatch.setattr(Client, "get", get_outdated)
    shell.good("sessions", *words, f"{theme}/k", "--force")
    with pytest.raises(LeaseLost):
        holders[0].append("too late")
    assert [view.phase for view in client.list(theme)] == phases


def test_remove_reports_dropped_messages(shell: Shell, client: Client, theme: int) -> None:
    client.send((theme, "ada"), "add", "book", start="")
    removed = shell.good("sessions", "remove", f"{theme}/ada")
    assert removed.out == f"{theme}/ada\tremoved\n"
    assert "dropped 1 unhandled" in removed.errors


def test_send_starts_a_session_and_numbers_its_messages(
    shell: Shell, client: Client, theme: int
) -> None:
    send = ("sessions", "send", f"{theme}/ada", "add")
    for _ in range(2):
        sent = shell.good(*send, "--data", "book", "--start", "[]", "--idempotency-key", theme)
        assert sent.out == "0\n"
    assert shell.good("--json", *send, "--file", "-", stdin=b"\xff").json["number"] == 1

    cart = client.get((theme, "ada"))
    assert cart.data == b"[]"
    assert [(message.name, message.data) for message in cart.messages] == [
        ("add", b"book"),
        ("add", b"\xff"),
    ]


def test_removing_a_session_at_a_terminal_asks_for_confirmation(
    shell: Shell, client: Client, theme: int
) -> None:
    created = client.new(theme, b"ship it", key="order-1", after=60)
    remove = ("sessions", "remove", created.id)
    asks = f"Remove session {created.id} of theme {theme}, key order-1 (stored, 7 B)?"
    assert asks in shell.at_terminal(*remove, typed=b"n\n").out
    assert any(client.list(theme))
    assert asks in shell.at_terminal(*remove, typed=b"y\n").out
    assert not any(client.list(theme))
    shell.good("new", theme, "--key", "order-1")
    assert "?" not in shell.at_terminal("sessions", "remove", f"{theme}/order-1", "--yes").out
    assert not any(client.list(theme))


def test_a_script_is_not_asked_for_confirmation(shell: Shell, client: Client, theme: int) -> None:
    created = client.new(theme, after=60)
    assert shell.good("sessions", "remove", created.id).rows == [[created.id, "removed"]]


def test_an_unknown_theme_is_shown_as_it_was_typed(shell: Shell) -> None:
    result = shell.good("sessions", "unpark", "--parked", "shpi")
    assert result.out == "0 of 0 parked sessions of theme shpi unparked\n"
    assert shell.good("themes", "show", "shpi").rows[0][0] == "shpi"


def test_parked_sessions_are_changed_together(shell: Shell, client: Client, theme: int) -> None:
    for number in range(5):
        with client.new(theme, key=f"{number}") as session:
            session.park(f"no answer from {'ab'[number % 2]}")
    client.new(theme, key="stored", after=60)
    some = ("--reason", "FROM A")
    assert len(shell.good("sessions", "list", theme, *some).rows) == 3
    old = shell.good("sessions", "unpark", "--parked", theme, "--older-than", "2 Days")
    assert old.out == f"0 of 0 parked sessions of theme {theme} unparked\n"
    result = shell.good("sessions", "unpark", "--parked", theme, *some)
    assert result.errors == f"found 3 parked sessions of theme {theme}\n      3  no answer from a\n"
    assert result.out == f"3 of 3 parked sessions of theme {theme} unparked\n"
    left = shell.at_terminal("sessions", "remove", "--parked", theme, typed=b"n\n")
    assert "found 2 parked sessions" in left.out
    gone = shell.good("--json", "sessions", "remove", "--parked", theme).json
    assert gone == {"theme": theme, "found": 2, "done": "removed", "count": 2}
    assert [one.key for one in client.list(theme)] == ["0", "2", "4", "stored"]


@pytest.fixture
def is_interrupted():
    """Set when the main thread handles Ctrl-C."""
    event = threading.Event()

    def handle(*_):
        event.set()
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGINT, handle)
    yield event
    signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(
    "press",
    [
        pytest.param(lambda: os.kill(os.getpid(), signal.SIGINT), id="signal"),
        # As on Windows, this does not wake a thread that waits for a lock.
        pytest.param(_thread.interrupt_main, id="no wakeup"),
    ],
)
def test_ctrl_c_finishes_only_the_current_changes(
    shell, client, theme, monkeypatch, is_interrupted, press
):
    for _ in range(40):
        with client.new(theme) as session:
            session.park()
    monkeypatch.setattr("ritornello.sessions.bulk._BATCH", 10)
    monkeypatch.setattr("ritornello.cli.selection._FINISH_S", 60)
    change, pages = Client._ask_all, itertools.count(1)

    def interrupted(self: Client, changes: Any, **options: Any) -> Any:
        if changes and next(pages) == 2:
            time.sleep(0.1)  # lets the main thread begin to wait
            press()
            is_interrupted.wait(10)
        return change(self, changes, **options)

    monkeypatch.setattr(Client, "_ask_all", interrupted)
    result = shell("sessions", "unpark", "--parked", theme)
    left = len(list(client.list(theme, phase="parked")))
    assert 0 < left < 40
    assert (result.status, result.out.split()[:3]) == (130, [f"{40 - left}", "of", "40"])
    assert "more may have been" not in result.errors


@pytest.mark.usefixtures("is_interrupted")
def test_ctrl_c_does_not_wait_for_a_node_that_hangs(shell, client, theme, monkeypatch):
    with client.new(theme) as session:
        session.park()
    monkeypatch.setattr("ritornello.cli.selection._FINISH_S", 0.1)
    has_exited = threading.Event()

    async def hanging(*_: Any, **__: Any) -> Any:
        os.kill(os.getpid(), signal.SIGINT)
        has_exited.wait(60)
        return []

    monkeypatch.setattr(Client, "_ask_all", hanging)
    result = shell("sessions", "unpark", "--parked", theme)
    has_exited.set()
    assert (result.status, result.out.split()[:3]) == (130, ["0", "of", "1"])
    assert "more may have been unparked" in result.errors


def test_a_count_that_may_be_too_low_is_noted(shell, client, theme, monkeypatch):
    with client.new(theme) as session:
        session.park()
    change = Client._ask_all

    async def without_responses(self: Client, changes: Any, **options: Any) -> Any:
        responses = await change(self, changes, **options)
        return [DeadlineExceeded("no answer in time", outcome=Outcome.UNKNOWN) for _ in responses]

    monkeypatch.setattr(Client, "_ask_all", without_responses)
    result = shell("sessions", "unpark", "--parked", theme)
    assert client.theme(theme).parked == 0
    assert result.out == f"0 of 1 parked session of theme {theme} unparked\n"
    assert "more may have been unparked" in result.errors


def test_a_node_that_hangs_is_reported(shell: Shell) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        result = shell("--timeout", "1", "status", url=url)
    assert f"no answer from {url} (it does not answer); trying" in result.errors


def test_an_unreachable_node_is_reported(shell: Shell) -> None:
    for words in (("status",), ("new", "7"), ("sessions", "list", "7"), ("tail",)):
        result = shell("--timeout", "1.5", *words, url="http://127.0.0.1:1")
        assert (result.status, result.out) == (5, ""), result
        assert "no answer from http://127.0.0.1:1 (Connection refused); trying" in result.errors


def test_themes(shell: Shell, theme: int) -> None:
    shell.good("new", theme, "--data", "abc")
    (row,) = shell.good("themes", "show", theme).rows[:1]
    assert row[:2] == [str(theme), "1"]
    policy = dict(shell.good("themes", "policy", theme, "max_attempts=5", "repeat_ms=10").rows)
    assert (policy["max_attempts"], policy["repeat_ms"]) == ("5", "10")
    policy = shell.good("--json", "themes", "policy", theme, "repeat_ms=1.5 min").json
    assert policy["repeat_ms"] == 90_000
    assert shell.good("--json", "themes", "policy", theme).json == policy
    backoff = shell.good("--json", "themes", "policy", theme, "backoff=exponential").json
    assert backoff["backoff"] == "exponential"
    assert shell.good("--json", "themes", "pause", theme).json["paused"] is True
    assert shell.good("themes", "show", theme).rows[0][-2:] == ["paused", "0"]
    assert shell.good("--json", "themes", "resume", theme).json["paused"] is False
    listed = [one["theme"] for one in shell.good("--json", "themes").jsons]
    assert theme in listed
    assert len(shell.good("themes", "list").rows) == len(listed)


@pytest.mark.parametrize("words", [["pause"], ["resume"], ["policy", "max_active=1"]])
def test_a_change_of_a_theme_without_sessions_is_noted(shell, words):
    command, *settings = words
    shell.good("new", "mail")
    assert "no sessions" not in shell.good("themes", command, "mail", *settings).errors
    assert "theme mails has no sessions" in shell("themes", command, "mails", *settings).errors


def test_a_rate_limit_hides_a_missing_worker_only_while_it_is_used_up(
    shell, client, theme, monkeypatch
):
    monkeypatch.setattr("ritornello.models._UNTAKEN_S", -5)
    client.set_policy(theme, max_starts_per_minute=1)
    client.new(theme, after=0)
    view = client.theme(theme)
    assert view.lacks_worker
    assert shell.good("themes", "show", theme).rows[0][-2] == "no worker"
    assert not replace(view, paced_until_ms=view.oldest_due_ms + 3_600_000).lacks_worker


def test_due_sessions_without_a_worker_are_reported(
    shell: Shell, theme: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell.good("new", theme)
    assert "no worker" not in shell.good("themes", "show", theme).out
    monkeypatch.setattr("ritornello.models._UNTAKEN_S", 0)
    assert shell.good("themes", "show", theme).rows[0][-2] == "no worker"


def test_themes_are_shown_by_their_names(shell: Shell, node: Running) -> None:
    request = Request(f"{node.url}/v1/themes/ship/sessions?repeat_after=60", b"it")  # noqa: S310
    with urlopen(request):  # noqa: S310
        pass
    assert "ship" in [row[0] for row in shell.good("themes").rows]
    assert shell.good("sessions", "list", "ship").rows[0][1] == "ship"
    tail = shell.good("tail", "--after", "0", "--theme", "ship", "--kind", "created", "--count", 1)
    assert tail.rows[0][2] == "ship"
    shell.good("new", "ship", "--key", "k")
    assert "ship/k: another session has this key" in shell("new", "ship", "--key", "k").errors


def test_status_and_transfer(shell: Shell, node: Running) -> None:
    result = shell.good("status")
    assert result.rows[1][:3] == [node.node_id, "leader", "connected"]
    version, lag, disk, clock = result.rows[1][3:]
    assert (version, lag, clock) == (release.version(), "0", "+0 ms")
    assert disk.endswith("B free")
    assert shell.good("--json", "status").json["leader"] == node.node_id
    cluster_id = node.front.gateway.cluster_id
    assert shell.good("--json", "status").json["id"] == cluster_id
    assert f"cluster {cluster_id}" in shell.at_terminal("status").out
    assert cluster_id not in result.out + result.errors  # scripts read these
    assert shell.good("transfer", node.node_id).out == f"{node.node_id} leads\n"


def test_show_says_what_holds_a_session_back(shell: Shell) -> None:
    shell("themes", "pause", "7")
    shell("new", "7", "--key", "a")
    assert "held back: its theme is paused" in shell("sessions", "show", "7/a").errors


def test_new_says_that_bring_forward_keeps_the_priority(shell: Shell) -> None:
    new = "new", "urgent", "--key", "a", "--on-conflict", "bring_forward", "--priority"
    assert not shell.good(*new, 50).errors
    assert "--priority was ignored" in shell.good(*new, 1).errors


def test_park_masks_credentials_in_its_reason(shell: Shell, client: Client, theme: int) -> None:
    ((session_id,),) = shell.good("new", theme).rows
    shell.good("sessions", "park", session_id, "--reason", "postgresql://app:hunter2@db/shop")
    assert client.get(session_id).history[0].reason == "postgresql://app:***@db/shop"
