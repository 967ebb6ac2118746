"""`ritornello functions`, and the commands that start, list, read and cancel runs."""

from collections.abc import Iterator
from enum import StrEnum
from typing import Any

import pytest

from ritornello.errors import SessionNotFound
from ritornello.sync import App
from ritornello.testing import LocalServer
from ritornello_cluster.history.writer import Writer
from tests.api.servers import in_a_thread, server
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.working import in_background
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


class Size(StrEnum):
    SMALL = "1"


def invert(number: int) -> float:
    return 1 / number


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """The command line for a node with a worker."""
    folder = tmp_path_factory.mktemp("calls")
    with pytest.MonkeyPatch.context() as patch, in_a_thread(server(folder / "data")) as node:
        patch.delenv("RITORNELLO_TOKEN", raising=False)
        patch.setenv("RITORNELLO_CONTEXTS", str(folder / "contexts.toml"))
        app = App(node.url)

        @app.function
        def echo(code: str, value: Any = None, *, note: str | None = None) -> list[Any]:
            """Return [b]all[/b] arguments."""
            return [code, value, note]

        @app.function(name="tasks.default")
        def run_task(enqueued: dict[str, Any]) -> dict[str, Any]:
            return {"value": "sent", "enqueued": enqueued, "progress": {}}

        @app.function
        def pack(size: Size | None) -> str:
            return repr(size)

        @app.function(max_attempts=1)
        def divide(number: int) -> float:
            return app.step(invert, number)

        @app.function
        def relay() -> Any:
            return app.receive("word")

        @app.function
        def count(number: int) -> int:
            app.step(invert, 2)
            return app.restart(number + 1) if number < 1 else number

        @app.function(cron="0 6 1 1 *")
        def yearly() -> None:
            pass

        with in_background(app.worker()):
            found = Shell(node.url)
            until_sync(lambda: "-01-01" in found.good("functions").out)
            yield found


def test_functions_are_shown(shell: Shell) -> None:
    rows = {row[0]: row for row in shell.good("functions").rows}
    assert list(rows) == ["count", "divide", "echo", "pack", "relay", "tasks.default", "yearly"]
    assert (rows["yearly"][1], rows["yearly"][6]) == ("1", "0 6 1 1 * UTC")
    shown = shell.good("functions", "echo").rows
    assert ["call", "echo(code, value=..., note=...)"] in shown
    assert ["doc", "Return [b]all[/b] arguments."] in shown
    assert shown[-1][-1] == "current"
    assert shell.good("--json", "functions", "divide").json["declaration"]["attempts"] == 1
    assert (shell("functions", "nothing").status, shell("functions", "a/b").status) == (3, 2)


@pytest.mark.parametrize(
    ("words", "result"),
    [
        (["12345", "12345", "-a", "note=true"], '["12345",12345,"true"]'),
        (["[x] a=b", '{"a":\n 1}', "--arg", "note=null"], '["[x] a=b",{"a":1},null]'),
        (["--", "-ü", str(-(10**30))], f'["-ü",{-(10**30)},null]'),
        (["", "007"], '["","007",null]'),
    ],
)
def test_arguments_arrive_as_they_were_meant(shell: Shell, words: list[str], result: str) -> None:
    assert shell.good("runs", "start", "echo", "--wait", "1m", *words).out == f"{result}\n"


def test_a_member_of_an_enum_stays_text(shell: Shell) -> None:
    assert shell.good("runs", "start", "pack", "1", "--wait", "1m").out == "<Size.SMALL: '1'>\n"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ([], "code"),
        (["a", "{'a': 1}"], "is not JSON"),
        (["a", "False"], "is not JSON"),
        (["a", "-a", "note"], "write NAME=VALUE"),
        (["a", "-a", "note=1", "-a", "note=2"], "note twice"),
        (["\udcff"], "is not UTF-8"),
    ],
)
def test_wrong_arguments_start_nothing(shell: Shell, words: list[str], said: str) -> None:
    found = shell("runs", "start", "echo", "--key", "wrong", *words)
    assert (found.status, said in found.errors) == (2, True), found
    assert shell.good("runs", "list", "--key", "wrong").out == ""


def test_a_run_gets_a_message_and_returns(shell: Shell, tmp_path) -> None:
    key = "../steps?\x1b[2J"
    name = f"relay/{key}"
    (id,) = shell.good("runs", "start", "relay", "--key", key, "--group", "g").rows[0]
    assert shell.good("runs", "start", "relay", "--key", key).rows == [[id, "already exists"]]
    early = shell("runs", "result", name, "--wait", "0")
    assert (early.status, early.out) == (4, "")
    listed = shell.good("runs", "list", "relay", "--open", "--group", "g")
    assert (listed.rows[0][0], "\x1b" in listed.out) == (id, False)
    assert shell("runs", "send", name, "ritornello.cancel").status == 2
    send = "runs", "send", name, "word", "--file", "-"
    refused = shell(*send, stdin=b"")
    assert (refused.status, "is empty" in refused.errors) == (2, True), refused
    (tmp_path / "quoted.json").write_text("'false'")
    assert "is not JSON" in shell(*send[:-1], str(tmp_path / "quoted.json")).errors
    with (
        (tmp_path / "quoted.json").open() as piped,
        shell.begin("runs", "send", name, "log", stdin=piped) as process,
    ):
        assert "add --file -" in process.communicate()[1]
    photo = shell("runs", "send", name, "photo", "--file", "-", stdin=b"{\xff")
    assert (photo.status, "sent as bytes" in photo.errors) == (0, True)
    shell.good(*send, stdin='"two\\nlines\\u001b"\r\n'.encode("utf-8-sig"))
    assert shell.good("runs", "result", name).out == "two\nlines\N{REPLACEMENT CHARACTER}\n"
    assert shell.good("--json", "runs", "result", id).json["result"] == "two\nlines\x1b"
    assert shell("runs", "send", name, "word", "late").status == 4
    assert shell("runs", "result", "relay/none").status == 3


@pytest.mark.parametrize("text", ["{{name}}, welcome", "[draft]", "\n"])
def test_a_file_that_only_looks_like_json_is_sent_as_text(shell: Shell, tmp_path, text) -> None:
    (tmp_path / "note.txt").write_text(text)
    (run,) = shell.good("runs", "start", "relay").rows[0]
    shell.good("runs", "send", run, "word", "--file", str(tmp_path / "note.txt"))
    assert shell.good("--json", "runs", "result", run).json["result"] == text


def test_a_run_that_only_the_history_has_is_shown(shell: Shell) -> None:
    parked = shell("runs", "start", "divide", "0", "--key", "zero", "--wait", "1m")
    assert (parked.status, "ZeroDivisionError" in parked.errors) == (4, True)
    assert shell.good("runs", "cancel", "divide/zero", "--force").rows == [
        ["divide/zero", "cancelled"]
    ]
    assert shell("sessions", "show", "divide/zero").status == 3
    (row,) = shell.good("runs", "list", "--failed", "--since", "1h").rows
    assert row[1:5] == ["divide", "zero", "cancelled", "1"]
    assert "ZeroDivisionError" in row[-1]
    assert row[-1].endswith("; the call is divide(0)")
    for name in (row[0], "divide/zero"):
        shown = shell.good("runs", "show", name).rows
        assert (shown[0][2], ["args", "[0]"] in shown) == ("cancelled", True)
        assert shown[-2][0].startswith("ZeroDivisionError")
    assert shell("runs", "result", "divide/zero").status == 1


def test_a_task_is_shown_with_its_own_call_and_result(shell: Shell) -> None:
    call = '{"task":"shop.greet","args":["Ada"],"kwargs":{"loud":true},"queue":"default"}'
    shell.good("runs", "start", "tasks.default", call, "--key", "greet", "--wait", "1m")
    assert shell.good("runs", "show", "tasks.default/greet").rows[-4:] == [
        ["args", '["Ada"]'],
        ["kwargs", '{"loud":true}'],
        ["result", '"sent"'],
        ["task", '"shop.greet"'],
    ]


def test_runs_are_found_by_an_argument(shell: Shell) -> None:
    call = '{"task":"shop.bill","args":[541],"kwargs":{},"queue":"default"}'
    ((task,),) = shell.good("runs", "start", "tasks.default", call, "--after", "1h").rows
    shell.good("runs", "start", "echo", "541", "--wait", "1m")
    shell.good("runs", "start", "echo", "x" * 70_000, "--after", "1h")
    found = shell.good("runs", "list", "--argument", " 541")
    assert [row[8].rpartition(" ")[2] for row in found.rows] == ["shop.bill(541)", 'echo("541")']
    assert "not searched: 1 open run of echo; the arguments are too large" in found.errors
    counted = shell.good("runs", "count", "--argument", "541").errors
    assert ("at least 1" in counted, "not searched" in counted) == (True, True)
    assert "args\t[541]" in shell.good("runs", "show", task).errors
    for action in ("cancel", "erase"):
        refused = shell("runs", action, "--function", "echo", "--argument", "541", "--yes")
        assert (refused.status, "by its id" in refused.errors) == (2, True)
        empty = shell("runs", action, "--function", "echo", "--reason", "", "--yes")
        assert (empty.status, "reason is empty" in empty.errors) == (2, True)


def test_a_terminal_is_asked_before_a_run_is_cancelled(shell: Shell) -> None:
    shell.good("runs", "start", "relay", "--key", "kept")
    asked = shell.at_terminal("runs", "cancel", "relay/kept", typed=b"n\n")
    assert (asked.status, "of relay, key kept" in asked.out) == (130, True)
    shell.good("runs", "send", "relay/kept", "word")
    assert shell.good("runs", "result", "relay/kept").out == "true\n"


def test_an_earlier_round_is_shown(shell: Shell) -> None:
    assert shell.good("runs", "start", "count", "0", "--wait", "1m").out == "1\n"
    last, first = shell.good("--json", "runs", "list", "count").jsons
    assert (last["phase"], first["phase"]) == ("returned", "restarted")
    shown = shell.good("--json", "runs", "show", first["id"], "--end", first["end"]).json
    assert (shown["phase"], shown["args"], shown["steps"][0]["value"]) == ("restarted", [0], 0.5)
    short = shell.good("runs", "list", "count", "--limit", "1")
    assert (len(short.rows), "more than 1 ended" in short.errors) == (1, True)


def test_a_function_without_a_declaration_is_started_and_cancelled(shell: Shell) -> None:
    started = shell.good("runs", "start", "nobody", "--key", "a", "--after", "1h")
    assert "declared" in started.errors
    assert "has no history" in shell.good("runs", "list", "nobody", "--failed").errors
    shell.good("runs", "cancel", "nobody/a")
    assert shell("runs", "show", "nobody/a").status == 3


def test_commands_say_which_runs_the_history_has_dropped(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Writer, "budget", lambda *_: 1)
    app, shell = App(), Shell(ritornello_server.url)

    @app.function(keep=0)
    def pay() -> None: ...

    with ritornello_server.run(app) as running:
        run = pay.start()
        running.advance("1h")
        with pytest.raises(SessionNotFound):
            run.status()
    found = shell("runs", "list", "pay", "--failed", "--since", "yesterday")
    assert (found.status, found.out) == (0, "")
    assert "has dropped the runs that ended until 20" in found.errors
    assert "history.size_bytes" in shell("runs", "show", run.id).errors


def test_a_repeated_start_with_other_arguments_is_refused(shell: Shell) -> None:
    start = ("runs", "start", "echo", "--key", "repeated")
    (id,) = shell.good(*start, "a").rows[0]
    refused = shell(*start, "b")
    assert refused.status != 0
    assert "has this key, and other input" in refused.errors
    again = shell.good(*start, "b", "--on-conflict", "return_existing")
    assert again.rows == [[id, "already exists"]]


def test_sealed_arguments_are_compared_too(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RITORNELLO_SECRETS", "02" * 32)
    app = App()
    app.function(sealed=True)(invert)
    shell = Shell(ritornello_server.url)
    start = ("runs", "start", "invert", "--key", "k", "--after", "1h")
    with ritornello_server.run(app):
        (id,) = shell.good(*start, "2").rows[0]
        assert shell.good(*start, "2").rows == [[id, "already exists"]]
        assert "has this key, and other input" in shell(*start, "4").errors
