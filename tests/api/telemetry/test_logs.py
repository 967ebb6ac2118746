"""Log lines in JSON and for the console, and secrets that they must not contain."""

import errno
import io
import json
import logging
import os
import re
import subprocess
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import pytest

from ritornello_api.telemetry import log_thread, logs

PLAIN = logging.getLogger("ritornello_cluster.replica")
AUDIT = logging.getLogger("ritornello_api.audit")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def _restore_logging(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.delenv("FORCE_COLOR", raising=False)
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    threads = set(threading.enumerate())
    yield
    for added in set(root.handlers) - set(handlers):
        if isinstance(added, log_thread.LogThread):
            added.close()
    for thread in set(threading.enumerate()) - threads:
        thread.join(log_thread.PATIENCE_S)  # its last report must not reach the next test's pipe
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.captureWarnings(capture=False)


def configure(form: str, level: str, stream: io.StringIO) -> None:
    """Configure the log as if `stream` were standard error, and write each line to it at once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        patch.setattr(stream, "fileno", lambda: 2)
        logs.configure(form, level, "node-1")
    handler = logging.getLogger().handlers[-1]
    handler.emit = lambda record: print(handler.format(record), file=stream)


def logged(act: Callable[[], None], level: str = "info") -> list[dict[str, Any]]:
    stream = io.StringIO()
    configure("json", level, stream)
    act()
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def shown(act: Callable[[], None], stream: io.StringIO | None = None) -> str:
    stream = io.StringIO() if stream is None else stream
    configure("console", "info", stream)
    act()
    return stream.getvalue()


@contextmanager
def request(request_id: str) -> Iterator[None]:
    binding = logs.request_id.set(request_id)
    yield
    logs.request_id.reset(binding)


def fail() -> None:
    passphrase = "hush"  # noqa: F841, S105 - a variable that no line may show
    try:
        os.environ["MISSING"]
    except KeyError as error:
        raise ValueError("cannot\ngo on\x1b[31m") from error


def fail_and_log() -> None:
    try:
        fail()
    except ValueError:
        PLAIN.exception("it failed")


# JSON


def test_a_line_of_the_standard_library_is_an_object() -> None:
    before = datetime.now(UTC)
    (line,) = logged(lambda: PLAIN.info("%s leads in term %d", "node-2", 3))
    time = line.pop("time")
    assert line == {
        "level": "info",
        "logger": "ritornello_cluster.replica",
        "node": "node-1",
        "message": "node-2 leads in term 3",
    }
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", time)
    assert abs((datetime.fromisoformat(time) - before).total_seconds()) < 60


def test_named_values_follow_the_common_fields() -> None:
    (line,) = logged(lambda: PLAIN.warning("refused", extra={"status": 429}))
    assert list(line) == ["time", "level", "logger", "node", "message", "status"]
    assert line["status"] == 429


def test_lines_below_the_level_are_left_out() -> None:
    def act() -> None:
        PLAIN.debug("no")
        PLAIN.info("no")
        PLAIN.warning("yes")

    assert [line["message"] for line in logged(act, "warning")] == ["yes"]


def test_a_line_has_the_id_of_its_request() -> None:
    def act() -> None:
        with request("current"):
            PLAIN.info("1")
            PLAIN.info("2", extra={"request_id": "own"})
        PLAIN.info("3")

    assert [line.get("request_id") for line in logged(act)] == ["current", "own", None]


def test_an_exception_is_logged_without_its_variables() -> None:
    (line,) = logged(fail_and_log)
    raised, cause = line["exception"]
    assert raised["exc_type"] == "ValueError"
    assert raised["exc_value"] == "cannot\ngo on\x1b[31m"
    assert cause["exc_type"] == "KeyError"
    assert [frame["name"] for frame in raised["frames"]] == ["fail_and_log", "fail"]
    assert "hush" not in json.dumps(line)


@pytest.mark.parametrize(
    "value", [float("nan"), float("inf"), b"\xff", "\ud800\u2028\n", {1: 2}, {(1, 2): 3}, object()]
)
def test_any_bound_value_gives_one_line_of_json(value: object) -> None:
    def refuse(text: str) -> None:
        raise AssertionError(text)

    stream = io.StringIO()
    configure("json", "info", stream)
    PLAIN.info("odd", extra={"value": value})
    text = stream.getvalue()
    assert text.isascii()
    assert text.count("\n") == 1
    assert json.loads(text, parse_constant=refuse)["message"] == "odd"


def test_a_value_cannot_replace_the_name_of_the_node_or_the_time() -> None:
    (line,) = logged(lambda: PLAIN.info("x", extra={"node": "node-2", "time": 0}))
    assert line["node"] == "node-1"
    assert line["time"] > "2020"


def test_python_warnings_are_logged() -> None:
    def act() -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            # Start the capture again, since `catch_warnings` has undone it.
            logging.captureWarnings(capture=False)
            logging.captureWarnings(capture=True)
            warnings.warn("beware", stacklevel=1)

    (line,) = logged(act)
    assert line["logger"] == "py.warnings"
    assert "beware" in line["message"]


# The console format


def test_a_line_for_people() -> None:
    def act() -> None:
        with request("4f1c"):
            PLAIN.warning("node-2 is silent", extra={"silent_ms": 3000})

    text = shown(act)
    assert re.fullmatch(
        r"\d\d:\d\d:\d\d\.\d{3} \[warning +\] node-1 node-2 is silent ritornello_cluster\.replica "
        r"request_id=4f1c silent_ms=3000\n",
        text,
    )


def test_an_exception_for_people() -> None:
    text = shown(fail_and_log)
    assert text.splitlines()[1] == "Traceback (most recent call last):"
    assert "KeyError: 'MISSING'" in text
    assert "ValueError: cannot\ngo on\\x1b[31m\n" in text
    assert "hush" not in text


def test_text_of_users_can_neither_control_the_terminal_nor_forge_lines(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The handlers of pytest keep lines for a report, which cannot contain these characters.
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    evil = "a\n12:00:00.000 [error] node-1 \x1b[2J\x9b\ud800"

    def act() -> None:
        PLAIN.info("%s", evil)
        PLAIN.info("x", extra={"who": evil})

    text = shown(act)
    assert text.count("\n") == 2
    assert not {"\x1b", "\x9b", "\ud800"} & set(text)


@pytest.mark.parametrize(
    ("stream", "variable", "has_colours"),
    [
        (Terminal, "", True),
        (Terminal, "NO_COLOR", False),
        (io.StringIO, "", False),
        (io.StringIO, "FORCE_COLOR", True),
    ],
)
def test_colours(
    stream: type[io.StringIO],
    variable: str,
    has_colours: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if variable:
        monkeypatch.setenv(variable, "1")
    text = shown(lambda: PLAIN.info("hello"), stream())
    assert ("\x1b[" in text) is has_colours
    assert re.sub(r"\x1b\[[0-9;]*m", "", text).endswith("node-1 hello ritornello_cluster.replica\n")


# The choice of a format


@pytest.mark.parametrize(("stream", "is_json"), [(Terminal, False), (io.StringIO, True)])
def test_auto_is_the_console_format_on_a_terminal(stream: type[io.StringIO], is_json: bool) -> None:
    sink = stream()
    configure("auto", "info", sink)
    PLAIN.info("hello")
    assert sink.getvalue().startswith("{") is is_json


def test_the_last_configuration_counts(capfd: pytest.CaptureFixture[str]) -> None:
    first = io.StringIO()
    others = list(logging.getLogger().handlers)
    configure("json", "info", first)
    logs.configure("json", "info", "node-1")
    PLAIN.info("hello")
    logs.flush()
    assert first.getvalue() == ""
    assert json.loads(capfd.readouterr().err)["message"] == "hello"
    assert logging.getLogger().handlers[: len(others)] == others


# The log's thread


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_full_pipe_costs_lines_and_the_log_says_how_many(
    monkeypatch: pytest.MonkeyPatch, *, is_blocking: bool
) -> None:
    monkeypatch.setattr(log_thread, "WAITING_MAX", 3)
    reading, writing = os.pipe()
    os.set_blocking(writing, is_blocking)
    with os.fdopen(reading) as pipe, os.fdopen(writing, "w") as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        logs.configure("json", "info", "node-1")
        PLAIN.info("x" * (2 << 20))  # more than a pipe holds
        members = ["node-1"]
        with request("4f1c"):
            PLAIN.info("members: %s", members)
        members.clear()
        try:
            fail()
        except ValueError:
            PLAIN.exception("failed")
        for _ in range(5):
            PLAIN.info("too much")
        for number in range(4):
            AUDIT.info("act %d", number)
        PLAIN.critical("the end")
        assert logs.dropped_lines() == 6
        lines = [json.loads(pipe.readline()) for _ in range(8)]
        [report] = [line["message"] for line in lines if line["logger"] == log_thread.__name__]
        assert re.fullmatch("dropped 6 lines .*, 1 of them from the audit log", report)
        _, changed, failed, *rest = (line for line in lines if line["message"] != report)
        assert (changed["message"], changed["request_id"]) == ("members: ['node-1']", "4f1c")
        assert failed["exception"][0]["exc_type"] == "ValueError"
        assert [line["message"] for line in rest] == ["act 0", "act 1", "act 2", "the end"]
        for handler in logging.getLogger().handlers:
            handler.flush()  # a line counts against the limit until just after its write
        PLAIN.info("later")
        assert json.loads(pipe.readline())["message"] == "later"


def test_lines_for_a_reader_that_has_gone_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w") as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        logs.configure("json", "info", "node-1")
        PLAIN.info("one")
        PLAIN.info("two")
        logs.flush()
    assert logs.dropped_lines() == 2


def test_after_a_full_disk_the_log_says_what_it_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_thread, "REPORT_S", 0.01)
    reading, writing = os.pipe()
    write, room_bytes = os.write, [10]

    def write_what_fits(descriptor: int, data: bytes) -> int:
        if descriptor != writing:
            return write(descriptor, data)
        if not room_bytes[0]:
            raise OSError(errno.ENOSPC, "full")
        done = write(descriptor, data[: room_bytes[0]])
        room_bytes[0] -= done
        return done

    monkeypatch.setattr(os, "write", write_what_fits)
    with os.fdopen(reading) as pipe, os.fdopen(writing, "w") as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        logs.configure("json", "info", "node-1")
        PLAIN.info("torn")
        AUDIT.info("act")
        logs.flush()
        room_bytes[0] = 1000
        assert pipe.readline() == '{"time": "\n'
        assert re.match("dropped 2 lines .*, 1 of them", json.loads(pipe.readline())["message"])


@pytest.mark.live
@pytest.mark.parametrize(
    ("end", "status", "is_read"),
    [("sys.exit(7)", 7, True), ("sys.exit(7)", 7, False), ("1 / 0", 1, True)],
)
def test_a_process_writes_its_last_lines_but_exits_without_a_reader(
    end: str, status: int, *, is_read: bool
) -> None:
    program = (
        "import logging, sys; from ritornello_api.telemetry import logs\n"
        "logs.configure('json', 'info', 'node-1')\n"
        "for number in range(2000): logging.info('%d', number)\n"
        f"sys.excepthook = lambda *_: None; {end}"
    )
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:  # noqa: S603
        if is_read:
            lines = process.stderr.read().splitlines()
            assert [int(json.loads(line)["message"]) for line in lines] == list(range(2000))
        assert process.wait(60) == status
