"""The examples for the CLI and for workers work, in one shell and against a real server."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello.cli import INTERRUPTED, UNREAD
from ritornello.cli.main import COMMANDS, STATUSES, ritornello
from ritornello.testing.ports import free_ports
from tests.api.servers import in_a_thread, server
from tests.sdk.docs.pages import PAGES, Block, run_shell, sections

PAGE = PAGES / "cli.md"
ID = re.compile(r"\b[0-9a-f]{10}\b")


def with_short_ids(block: Block) -> Block:
    """The page shows ids as real servers print them, but this test's server counts from 1."""
    ids = sorted(set(ID.findall(PAGE.read_text(encoding="utf-8"))))
    return replace(block, text=ID.sub(lambda found: str(ids.index(found[0]) + 1), block.text))


@pytest.mark.live
@pytest.mark.first
@pytest.mark.parametrize("page", [PAGE, PAGES / "workers.md"], ids=lambda page: page.name)
def test_the_examples_of_the_page_work(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = [with_short_ids(block) for section in sections(page) for block in section.blocks]
    assert {block.language for block in blocks} == {"console", "python"}
    folder = tmp_path / "folder"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("RITORNELLO_CONTEXTS", str(tmp_path / "contexts.toml"))
    monkeypatch.delenv("RITORNELLO_TOKEN", raising=False)
    with in_a_thread(server(tmp_path / "data")) as node:
        monkeypatch.setenv("RITORNELLO_URL", node.url)
        probes = f"127.0.0.1:{free_ports(1)[0]}"
        run_shell(blocks, {"http://127.0.0.1:7601": node.url, "127.0.0.1:8081": probes})


def test_all_exit_statuses_and_commands_are_documented() -> None:
    documented = {int(one) for one in re.findall(r"^ *(\d+) {2,}", ritornello.help, re.MULTILINE)}
    assert documented == {0, INTERRUPTED, UNREAD, *(status for _, status in STATUSES)}
    text = PAGE.read_text(encoding="utf-8")
    for name in set(COMMANDS) - {"transfer"}:
        assert f"`{name}" in text or f"ritornello {name}" in text, name
