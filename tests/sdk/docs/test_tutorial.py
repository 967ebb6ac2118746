"""Follow pages one after another, as a new user would: in one shell, with one server."""

import os
from importlib.metadata import version
from pathlib import Path

import pytest

from ritornello.testing.ports import free_ports
from tests.sdk.docs.pages import PAGES, ROOT, Block, run_shell, sections

pytestmark = pytest.mark.live


README = ROOT / "README.md"
# The groups can run at the same time. `test_pages.py` checks that any order works.
GROUPS = {
    "functions": (README, PAGES / "functions.md", PAGES / "coming-from.md"),
    "deployments": (ROOT / "docs" / "deployments.md", PAGES / "sealed.md"),
    "sessions": (PAGES / "sessions.md", ROOT / "docs" / "http.md"),
    "nodejs": (ROOT / "docs" / "nodejs.md",),
    "people": (PAGES / "people.md", PAGES / "large-values.md", PAGES / "agents.md"),
    "runs": (ROOT / "docs" / "runs.md",),
    "incidents": (ROOT / "docs" / "incidents.md",),
    "celery": (PAGES / "celery.md",),
    "django": (PAGES / "django.md",),
    "django-tasks": (PAGES / "django-tasks.md",),
    "fastapi": (PAGES / "fastapi.md",),
}


def blocks_of(page: Path) -> list[Block]:
    parts = sections(page)
    if page.name == "coming-from.md":
        parts = parts[:1]  # the others have programs for other systems
    return [block for part in parts for block in part.blocks if block.language != "sh"]


def marked(name: str) -> object:
    marks = []
    if name == "django-tasks" and version("django").startswith("5."):
        marks.append(pytest.mark.skip(reason="needs Django 6"))
    if name == "nodejs":
        marks.append(pytest.mark.needs("npm"))
    return pytest.param(name, marks=marks)


@pytest.mark.first
@pytest.mark.timeout(240)
@pytest.mark.parametrize("name", [*map(marked, GROUPS)])
def test_pages_can_be_followed_with_one_server(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pages = GROUPS[name]
    for variable in [one for one in os.environ if "RITORNELLO" in one]:
        monkeypatch.delenv(variable)
    monkeypatch.chdir(tmp_path)
    if name == "nodejs":  # instead of `npm install ws`
        Path("node_modules").symlink_to(ROOT / "tests" / "clients" / "node_modules")
    port, probe_port = free_ports(2)
    # The pages use the default port. The shorter grace period saves time after the server's start.
    flags = f"--http-bind 127.0.0.1:{port} --reaper-lease-grace-ms 300"
    changes = {"7601": f"{port}", ":8081": f":{probe_port}", " serve ": f" serve {flags} "}
    monkeypatch.setenv("RITORNELLO_URL", f"http://127.0.0.1:{port}")  # for the command line
    others = blocks_of(README)
    start = next(one for one in others if " serve " in one.text)
    others.remove(start)
    rest = others if README in pages else []
    rest += [block for page in pages if page != README for block in blocks_of(page)]
    run_shell([start, *rest], changes, timeout_s=200)
    segments = [*tmp_path.rglob("journal/*")]
    assert segments
    assert not any(b'"warnings":{' in one.read_bytes() for one in segments), "the guard has warned"
