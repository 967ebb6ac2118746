"""`ritornello status` shows what needs attention."""

import pytest

from ritornello.sync import Client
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


def test_older_servers_send_no_warnings(
    shell: Shell, theme: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Client.cluster

    def without_warnings(client: Client):
        found = cluster(client)
        known = {name: getattr(found, name) for name in found.__struct_fields__}
        return type(found)(**{**known, "warnings": None})

    monkeypatch.setattr(Client, "cluster", without_warnings)
    monkeypatch.setattr("ritornello.models._UNTAKEN_S", 0)
    shell.good("new", theme)
    assert f"no worker takes the due sessions of theme {theme} (1)" in shell.good("status").errors
