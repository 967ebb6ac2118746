"""The systemd unit is valid, and agrees with the server and docs/operations.md."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from ritornello_api.settings import build, read_sources

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "systemd" / "ritornello.service"
SETTINGS = dict(re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE))
OPERATIONS = (ROOT / "docs" / "operations.md").read_text(encoding="utf-8")


def analyze(*arguments: str | Path) -> str:
    done = subprocess.run(  # noqa: S603 - our own file
        ["systemd-analyze", *arguments],  # noqa: S607
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stderr


@pytest.mark.needs("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(
        UNIT.read_text().replace("/opt/ritornello/bin/ritornello-server", sys.executable)
    )
    # `verify` succeeds despite unknown settings, and only prints them.
    # It may also print problems of other units of this machine.
    assert [line for line in analyze("verify", unit).splitlines() if "ritornello" in line] == []


@pytest.mark.needs("systemd-analyze")
def test_the_service_has_few_rights() -> None:
    analyze("security", "--offline=true", "--threshold=20", UNIT)  # 2.0 of 10


def test_it_does_not_start_again_if_that_does_not_help() -> None:
    page = (ROOT / "docs" / "reference" / "warnings.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| ([0-9]) \|.*a restart does not help", page, re.MULTILINE)
    assert SETTINGS["RestartPreventExitStatus"].split() == rows
    assert SETTINGS["Restart"] == "on-failure"


def test_it_waits_until_the_node_has_stopped() -> None:
    settings = build(read_sources({}, {}))
    leave_ms = max(settings.http.drain_ms, settings.http.leave_min_ms)
    seconds = (leave_ms + 2 * settings.node.stop_timeout_ms) / 1000 + 10
    assert SETTINGS["TimeoutStopSec"] == f"{seconds:.0f}s"


def test_the_server_takes_its_command() -> None:
    program, command, flag, path = SETTINGS["ExecStart"].split()
    assert (Path(program).name, command, flag) == ("ritornello-server", "serve", "--config")
    assert f"--config {path}" in OPERATIONS
