"""`ritornello status` shows what needs attention."""

import pytest

from tests.api.servers import Running
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


def test_status_says_what_is_wrong_since_when_and_what_to_do(shell: Shell, node: Running) -> None:
    warnings = node.front.warnings
    warnings.backup_ended("the disk is full")
    try:
        result = shell.good("status")
        told = shell.good("--json", "status").json["warnings"]
    finally:
        warnings.backup_ended()
    assert "The last backup from node-1 failed: the disk is full, since 20" in result.errors
    assert "Take another one with `ritornello-server backup`." in result.errors
    assert "backup" not in result.out
    codes = [one["code"] for one in told if one["node"] == "node-1"]
    # The node may be busy, and other tests of this process pretend that the disk is full.
    assert [one for one in codes if one not in {"disk_slow", "history_short"}] == ["backup_failed"]
    assert "backup" not in shell.good("status").errors
