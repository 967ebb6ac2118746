"""`ritornello messages`."""

import pytest

from ritornello.sync import Client
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


@pytest.fixture
def ids(shell: Shell, client: Client, theme: int) -> list[str]:
    """Three parked messages to the key `ada`."""
    with client.new(theme, key="ada") as session:
        for data in (b"book", b"\x1b[2J\xff", b"pen"):
            client.send((theme, "ada"), "add", data)
        session.remove()
    return [row[0] for row in shell.good("messages", "list", theme).rows]


def test_list_and_show(shell: Shell, theme: int, ids: list[str]) -> None:
    rows = shell.good("messages", "list", theme, "--key", "ada").rows
    assert [row[:4] for row in rows] == [[id, str(theme), "ada", "add"] for id in ids]
    assert len(rows) == 3
    assert shell.good("messages", "list", theme, "--key", "bob").out == ""
    assert [one["id"] for one in shell.good("--json", "messages", "list", theme).jsons] == ids

    assert ["data", "book"] in shell.good("messages", "show", ids[0]).rows
    assert "\x1b" not in shell.good("messages", "show", ids[1]).out
    assert shell.good("--json", "messages", "show", ids[1]).json["data"] == "G1sySv8="


def test_resend(shell: Shell, client: Client, theme: int, ids: list[str]) -> None:
    refused = shell("messages", "resend", *ids)
    assert (refused.status, "stays parked" in refused.errors) == (4, True)

    assert "new session" in shell.good("messages", "resend", *ids[:2], "--start", "[]").out
    assert client.get((theme, "ada")).messages[0].data == b"book"
    shell.good("messages", "resend", ids[2], "--to", f"{theme}/bob", "--start", "")
    assert [message.data for message in client.get((theme, "bob")).messages] == [b"pen"]
    assert shell.good("messages", "list", theme).out == ""


def test_delete(shell: Shell, theme: int, ids: list[str]) -> None:
    assert shell.good("messages", "delete", *ids[:2]).rows == [[id, "deleted"] for id in ids[:2]]
    assert [row[0] for row in shell.good("messages", "list", theme).rows] == ids[2:]
    missing = shell("messages", "delete", ids[0])
    assert (missing.status, "no such parked message" in missing.errors) == (3, True)


def test_park(shell: Shell, client: Client, theme: int) -> None:
    with client.new(theme, key="ada") as session:
        for data in ("book", "?", "pen"):
            client.send((theme, "ada"), "add", data)
        refused = shell("messages", "park", f"{theme}/ada", "1")
        assert (refused.status, "active" in refused.errors) == (4, True)
        session.park()

    assert shell("messages", "park", session.id, "3").status == 3
    assert "continues" in shell.good("messages", "park", f"{theme}/ada", "1").out
    view = client.get(session.id)
    assert (view.phase, [message.data for message in view.messages]) == ("ready", [b"book", b"pen"])
    assert len(shell.good("messages", "list", theme).rows) == 1
