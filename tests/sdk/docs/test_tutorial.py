"""Follow pages one after another, as a new user would: in one shell, with one server."""

import os
from importlib.metadata import version
from pathlib import Path

import pytest

from ritornello.testing.ports import free_ports
from tests.sdk.docs.pages import PAGES, ROOT, Block, run_shell, sections

pytestmark = pytest.mark.live


README = ROOT / "README.md"


@pytest.fixture
def port() -> int:
    """A free port."""
    return free_ports(1)[0]


def blocks_of(page: Path) -> list[Block]:
    parts = sections(page)
    if page.name == "coming-from.md":
        parts = parts[:1]  # the others have programs for other systems
    return [block for part in parts for block in part.blocks if block.language != "sh"]


# Several tests, so that they can run at the same time. `test_pages.py` checks that any order works.
@pytest.mark.first
@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "pages",
    [
        (README, PAGES / "functions.md", PAGES / "replay.md", PAGES / "coming-from.md"),
        (ROOT / "docs" / "deployments.md", PAGES / "sealed.md"),
        (PAGES / "sessions.md", ROOT / "docs" / "http.md"),
        (PAGES / "people.md", PAGES / "large-values.md", PAGES / "agents.md"),
        (ROOT / "docs" / "runs.md", ROOT / "docs" / "history.md"),
        (ROOT / "docs" / "incidents.md",),
        (PAGES / "django.md",),
        pytest.param(
            (PAGES / "django-tasks.md",),
            marks=pytest.mark.skipif(version("django").startswith("5."), reason="needs Django 6"),
        ),
        (PAGES / "fastapi.md",),
    ],
    ids=[
        "functions",
        "deployments",
        "sessions",
        "people",
        "runs",
        "incidents",
        "django",
        "django-tasks",
        "fastapi",
    ],
)
def test_pages_can_be_followed_with_one_server(
    pages: tuple[Path, ...], tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if "RITORNELLO" in name]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    # The pages use the default port. The shorter grace period saves time after the server's start.
    flags = f"--http-bind 127.0.0.1:{port} --reaper-lease-grace-ms 300"
    changes = {"7601": f"{port}", " serve ": f" serve {flags} "}
    monkeypatch.setenv("RITORNELLO_URL", f"http://127.0.0.1:{port}")  # for the command line
    others = blocks_of(README)
    start = next(one for one in others if " serve " in one.text)
    others.remove(start)
    rest = others if README in pages else []
    rest += [block for page in pages if page != README for block in blocks_of(page)]
    run_shell([start, *rest], changes, timeout_s=200)
