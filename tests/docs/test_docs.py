"""The documentation agrees with the code, and its links work."""

import importlib
import re
import runpy
from functools import cache
from pathlib import Path

import pytest
from _pytest.mark.structures import get_unpacked_marks

from tests.suite.tiers import Tier, tier_of

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = [
    *ROOT.glob("*.md"),
    *DOCS.rglob("*.md"),
    ROOT / "llms.txt",
    ROOT / ".ci" / "README.md",
    ROOT / "sdk" / "README.md",
    ROOT / "sdk" / "typescript" / "README.md",
    ROOT / "examples" / "webhooks" / "README.md",
    ROOT / "helm" / "ritornello" / "README.md",
    ROOT / "tests" / "kubernetes" / "README.md",
]


@pytest.mark.slow
def test_generated_pages_are_up_to_date() -> None:
    generate = runpy.run_path(str(DOCS / "generate.py"))
    for name, make in generate["PAGES"].items():
        assert (DOCS / name).read_text(encoding="utf-8") == make(), "run `make docs`"


@pytest.mark.live
def test_the_examples_of_embedding_work() -> None:
    page = (DOCS / "embedding.md").read_text(encoding="utf-8")
    examples = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert examples
    for example in examples:
        exec(compile(example, "embedding.md", "exec"), {})  # noqa: S102 - our own text


_LINK = re.compile(r"\]\(([^)#\s]*)(?:#([^)\s]*))?\)")
_HEADING = re.compile(r"^#+ (.*)$", re.MULTILINE)
_CODE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


@cache
def anchors(path: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub creates them."""
    text = _CODE.sub("", path.read_text(encoding="utf-8"))
    headings = (re.sub(r"[^\w\- ]", "", one.lower()) for one in _HEADING.findall(text))
    return {heading.strip().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_have_a_target(path: Path) -> None:
    text = _CODE.sub("", path.read_text(encoding="utf-8"))
    for file, anchor in _LINK.findall(text):
        if "://" in file:
            continue
        target = (path.parent / file).resolve() if file else path
        assert target.exists(), f"broken link to {file}"
        assert not anchor or anchor in anchors(target), f"broken link to {file}#{anchor}"


def test_the_paths_in_llms_txt_are_relative_to_the_repository() -> None:
    paths = re.findall(r"`([\w/-]+\.md)`", (ROOT / "llms.txt").read_text(encoding="utf-8"))
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_readme_begins_with_a_typed_handler_and_the_commands_to_run_and_test() -> None:
    beginning = "\n".join((ROOT / "README.md").read_text(encoding="utf-8").splitlines()[:45])
    program = ("App(folder=", "order: Order", "session.append(", "ship.new(")
    operations = ("`new`", "`append`", "`replace`", "`remove`", "`store`")
    for text in (*program, *operations, "`make run`", "`make test`", "pip install"):
        assert text in beginning


def test_the_readme_uses_the_five_operations() -> None:
    page = (ROOT / "README.md").read_text(encoding="utf-8")
    for call in (".new(", ".append(", ".replace(", ".remove(", ".store("):
        assert call in page


def test_the_first_pages_need_neither_bytes_nor_a_delay_of_zero() -> None:
    for page in (ROOT / "README.md", ROOT / "sdk" / "README.md", DOCS / "python" / "sessions.md"):
        text = page.read_text(encoding="utf-8")
        assert re.findall(r"""\bb["']|\.decode\(|after=0""", text) == [], page


def test_the_readme_shows_a_handler_before_a_function() -> None:
    page = (ROOT / "README.md").read_text(encoding="utf-8")
    assert page.index("@app.handler") < page.index("@app.function")


def test_the_table_of_contents_lists_all_pages() -> None:
    contents = DOCS / "README.md"
    for page in set(DOCS.rglob("*.md")) - {contents}:
        assert f"]({page.relative_to(DOCS)})" in contents.read_text(encoding="utf-8"), page


def test_each_guarantee_has_a_quick_test() -> None:
    rows = re.findall(r"^\| \*\*.*", (DOCS / "guarantees.md").read_text("utf-8"), re.MULTILINE)
    assert rows
    for row in rows:
        [(name, path)] = re.findall(r"\[(test_\w+)\]\(\.\./(.*)\.py\) \|$", row)
        module = importlib.import_module(path.replace("/", "."))
        owners = module, getattr(module, name)
        marks = {mark.name for one in owners for mark in get_unpacked_marks(one)}
        assert tier_of(marks) is Tier.QUICK, name
