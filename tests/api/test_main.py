"""The command `ritornello-server`, as a user types it."""

import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from types import ModuleType
from unittest import mock

import click
import pytest
from click.testing import CliRunner, Result
from hypothesis import given
from hypothesis import strategies as st

from ritornello_api.main import COMMANDS, effective, main
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.settings import (
    GROUPS,
    TABLE,
    ServerSettings,
    SettingsCommand,
    read_flags,
    read_sources,
    settings_options,
)
from ritornello_api.settings.kinds import to_text
from ritornello_api.settings.sources import Found
from ritornello_api.settings.table import Kind
from ritornello_api.telemetry import logs
from ritornello_cluster import Address
from tests.api.settings.values import values_of

ROOT = Path(__file__).parents[2]

Serve = Callable[[ServerSettings], int]


def run(*words: str, **environment: str) -> Result:
    return CliRunner(env={**dict.fromkeys(_ours()), **environment}).invoke(main, words)


def run_python(code: str, directory: Path, **more: str) -> subprocess.CompletedProcess[str]:
    environment = {name: one for name, one in os.environ.items() if name not in _ours()} | more
    words = [sys.executable, "-c", code]
    return subprocess.run(  # noqa: S603 - our own code
        words,
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


def _ours() -> list[str]:
    return [name for name in os.environ if name.startswith("RITORNELLO_")]


@pytest.fixture
def configured(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """Records the calls that configure logs. The logs of this process stay unchanged."""
    calls: list[tuple[str, ...]] = []
    monkeypatch.setattr(logs, "configure", lambda *how: calls.append(how))
    return calls


@pytest.fixture
def server(
    monkeypatch: pytest.MonkeyPatch, configured: list[tuple[str, ...]]
) -> Callable[[Serve], None]:
    """Replaces the real server."""
    assert configured == []

    def put(serve: Serve) -> None:
        stand_in = ModuleType("ritornello_api.server")
        stand_in.serve = serve  # type: ignore[attr-defined]
        monkeypatch.setitem(sys.modules, "ritornello_api.server", stand_in)

    return put


# The group


def test_help_lists_every_command() -> None:
    result = run("--help")
    assert result.exit_code == 0
    for name in COMMANDS:
        assert f"\n  {name} " in result.output


@pytest.mark.live
def test_version_includes_the_commit_and_formats() -> None:
    number = re.escape(version("ritornello-server"))
    pattern = (
        rf"ritornello-server, version {number}\n"
        r"commit ([0-9a-f]{40}|unknown)\n"
        r"serves cluster levels \d+ to \d+, and migrates lower ones\n"
        r"reads journal formats \d+ to \d+, state\.db formats \d+ to \d+\n"
        r"compiled: (yes|no)\n"
    )
    assert re.fullmatch(pattern, run("--version").output)


def test_an_unknown_command_or_flag_is_a_usage_error() -> None:
    assert run("srve").exit_code == ExitStatus.SETTINGS
    result = run("check-config", "--http-bnd", "x")
    assert result.exit_code == ExitStatus.SETTINGS
    assert "--http-bind" in result.stderr


def test_statuses_never_change_their_meaning() -> None:
    assert {one.name: one.value for one in ExitStatus} == {
        "STOPPED": 0,
        "UNEXPECTED": 1,
        "SETTINGS": 2,
        "DISK": 3,
        "LISTEN": 4,
        "NODE_FAILED": 5,
        "BUDGET_SPENT": 6,
        "IN_USE": 7,
    }


@pytest.mark.live
def test_check_config_does_not_load_the_server() -> None:
    """The command is quick, because it does not import the server's modules."""
    code = (
        "import sys; from ritornello_api.main import main; "
        "main(['check-config'], standalone_mode=False); "
        "sys.exit('aiohttp' in sys.modules)"
    )
    done = run_python(code, ROOT)
    assert done.returncode == 0, done.stderr
    assert tomllib.loads(done.stdout)["http"]["bind"] == "127.0.0.1:7601"


# check-config


def test_check_config_shows_values_and_where_they_come_from(tmp_path: Path) -> None:
    file = tmp_path / "ritornello.toml"
    file.write_text("[http]\nping_ms = 1000\n", encoding="utf-8")
    result = run(
        "check-config", "--config", str(file), "--http-insecure", RITORNELLO_HTTP_DRAIN_MS="7"
    )
    assert result.exit_code == ExitStatus.STOPPED
    lines = {" ".join(line.split()) for line in result.stdout.splitlines()}
    assert f"ping_ms = 1000 # file {file}" in lines
    assert "drain_ms = 7 # variable RITORNELLO_HTTP_DRAIN_MS" in lines
    assert "insecure = true # flag --http-insecure" in lines
    assert "connections = 10000 # default" in lines
    assert tomllib.loads(result.stdout)["http"]["ping_ms"] == 1000


def test_the_file_may_be_named_by_a_variable(tmp_path: Path) -> None:
    file = tmp_path / "ritornello.toml"
    file.write_text("[http]\nping_ms = 1000\n", encoding="utf-8")
    assert "ping_ms = 1000" in run("check-config", RITORNELLO_CONFIG=str(file)).stdout
    assert run("check-config", RITORNELLO_CONFIG="").exit_code == ExitStatus.STOPPED


def test_a_flag_can_turn_a_boolean_off() -> None:
    result = run("check-config", "--no-http-insecure", RITORNELLO_HTTP_INSECURE="true")
    assert "flag --http-insecure" in result.stdout
    assert tomllib.loads(result.stdout)["http"]["insecure"] is False


def test_check_config_lists_all_errors() -> None:
    result = run("check-config", "--http-bind", "x", "--http-ping-ms", "1", RITORNELLO_X="1")
    assert result.exit_code == ExitStatus.SETTINGS
    assert result.stdout == ""
    assert [line.split(": ")[:2] for line in result.stderr.splitlines()] == [
        ["error", "environment"],
        ["error", "flag --http-bind"],
        ["error", "flag --http-ping-ms"],
    ]


@pytest.mark.live
@pytest.mark.skipif(sys.platform == "darwin", reason="paths of macOS are always in UTF-8")
def test_check_config_names_a_locale_that_cannot_spell_a_path(tmp_path: Path) -> None:
    names = [setting.full_name for setting in TABLE if setting.kind is Kind.PATH]
    file = tmp_path / "ritornello.toml"
    file.write_text("".join(f'{name} = "café"\n' for name in names), encoding="utf-8")
    done = subprocess.run(  # noqa: S603
        [sys.executable, "-m", "ritornello_api", "check-config", "--config", file],
        env=os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == ExitStatus.SETTINGS
    for name in names:
        assert f"{name} is 'caf\\xe9', but the locale's encoding is ascii; set " in done.stderr


def test_check_config_warns_of_a_secret_that_others_can_read(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef", encoding="utf-8")
    secret.chmod(0o644)
    result = run("check-config", "--node-cluster-secret-file", str(secret))
    assert result.exit_code == ExitStatus.STOPPED
    assert result.stderr.startswith("warning: node.cluster_secret_file is ")
    assert "0123456789abcdef" not in result.output
    assert f'cluster_secret_file = "{secret}"' in result.stdout


@pytest.mark.slow
@given(st.data())
def test_the_output_of_check_config_is_a_file_with_the_same_values(data: st.DataObject) -> None:
    chosen = data.draw(st.lists(st.sampled_from(TABLE), unique=True, max_size=6))
    flags = {one.parameter: to_text(data.draw(values_of(one))) for one in chosen}
    reading = read_sources(flags, {})
    document = tomllib.loads(effective(reading))
    again = read_sources(
        {
            f"{group}_{name}": to_text_of(value)
            for group, content in document.items()
            for name, value in content.items()
        },
        {},
    )
    assert not again.problems
    assert {name: one.value for name, one in again.values.items()} == {
        name: one.value for name, one in reading.values.items()
    }


def to_text_of(value: object) -> str:
    """A TOML value as the text of a flag."""
    match value:
        case list():
            return ",".join(value)
        case dict():
            return ",".join(f"{name}={one}" for name, one in value.items())
        case bool():
            return str(value).lower()
        case _:
            return str(value)


# serve


def test_serve_passes_on_the_settings_and_the_servers_status(
    server: Callable[[Serve], None], configured: list[tuple[str, ...]]
) -> None:
    received = []

    def serve(settings: ServerSettings) -> int:
        received.append(settings)
        return ExitStatus.BUDGET_SPENT

    server(serve)
    words = ("serve", "--http-bind", "[::1]:0", "--operation-log-format", "json")
    assert run(*words).exit_code == ExitStatus.BUDGET_SPENT
    assert [one.http.bind for one in received] == [Address("::1", 0)]
    assert configured == [("json", "info", "node-1")]


def test_serve_does_not_start_with_invalid_settings(server: Callable[[Serve], None]) -> None:
    def serve(_settings: ServerSettings) -> int:
        raise AssertionError

    server(serve)
    result = run("serve", "--http-bind", "0.0.0.0:80")
    assert result.exit_code == ExitStatus.SETTINGS
    assert result.stderr.startswith("error: flag --http-bind: http.bind is 0.0.0.0:80, ")


@pytest.mark.live
def test_serve_logs_insecure_settings_and_unexpected_errors(tmp_path: Path) -> None:
    """`serve` runs in a separate process, because it configures the logs."""
    code = """
import sys, types
stand_in = types.ModuleType("ritornello_api.server")
def serve(settings):
    raise RuntimeError("a defect")
stand_in.serve = serve
sys.modules["ritornello_api.server"] = stand_in
from ritornello_api.main import main
main(["serve", "--http-bind", "0.0.0.0:0", "--http-insecure", "--node-id", "n"])
"""
    done = run_python(code, tmp_path, PYTHONPATH=str(ROOT))
    assert done.returncode == ExitStatus.UNEXPECTED
    assert done.stdout == ""
    *insecure, defect = map(json.loads, done.stderr.splitlines())
    assert [line["level"] for line in insecure] == ["warning", "warning"]
    assert {line["node"] for line in insecure} == {"n"}
    assert defect["level"] == "critical"
    assert defect["exception"][0]["exc_value"] == "a defect"


@pytest.mark.live
def test_sockets_do_not_replace_closed_standard_streams() -> None:
    code = (
        "import os, sys; from ritornello_api.process.startup import open_streams; open_streams(); "
        "print('heard', file=sys.stderr); sys.exit(min(os.pipe()) < 3)"
    )
    script = 'exec "$0" -c "$1" <&- >&- 2>&-'
    done = subprocess.run(["sh", "-c", script, sys.executable, code], cwd=ROOT, check=False)  # noqa: S603, S607 - our own code
    assert done.returncode == 0


def test_help_of_serve_has_every_setting_in_its_group() -> None:
    output = run("serve", "--help").output
    positions = [output.index(f"\n[{group}] ") for group in GROUPS]
    assert positions == sorted(positions)
    words = output.split()
    for setting in TABLE:
        assert setting.flag in words
        assert f"{setting.variable}]" in words
    assert "[default: 127.0.0.1:7601; RITORNELLO_HTTP_BIND]" in " ".join(words)


# Settings in other commands


def test_a_command_may_take_some_groups_only() -> None:
    values: dict[str, Found] = {}

    @click.command(cls=SettingsCommand)
    @settings_options(["node"])
    def inspect(**given: str | None) -> None:
        with mock.patch.dict(os.environ, RITORNELLO_HTTP_PING_MS="1000"):
            values.update(read_flags(given).values)

    result = CliRunner().invoke(inspect, ["--node-id", "n"])
    assert result.exit_code == 0, result.output
    assert values["node.id"].value == "n"
    assert values["http.ping_ms"].value == 1000
    output = CliRunner().invoke(inspect, ["--help"]).output
    assert "--node-id" in output
    assert "--http-bind" not in output
