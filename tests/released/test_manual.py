"""The released manual holds for today's code, except where the changelog has an upgrade step."""

from pathlib import Path

import pytest

from tests.released.breaks import example_problems, unexplained_removals, upgrade_steps
from tests.released.manual import EXAMPLES, run_examples, unpack_manual
from tests.support.archives import ROOT, unpack_commit
from tests.support.releases import RELEASE

pytestmark = pytest.mark.needs("history")

# The name of each released test that must fail, and a quote from its upgrade step.
EXCEPTIONS = {
    f"test_pages_can_be_followed_with_one_server[{page}]": 'Set `App(errors="message")`'
    for page in ("runs", "incidents")
}

STEPS = upgrade_steps((ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
INTERFACE = "tests/sdk/interface.txt"


@pytest.mark.first
@pytest.mark.needs("npm")
@pytest.mark.timeout(1200)
def test_each_example_works_or_has_an_upgrade_step(tmp_path: Path) -> None:
    unpack_manual(tmp_path)
    results = run_examples(tmp_path, "--numprocesses=3", "--dist=worksteal", *EXAMPLES)
    assert [*example_problems(results, EXCEPTIONS, STEPS)] == []
    assert len(results) >= 70  # the manual has 71, of which Django 5 skips one


def test_an_example_with_a_removed_method_is_reported(tmp_path: Path) -> None:
    unpack_manual(tmp_path)
    with (tmp_path / "docs/python/clusters.md").open("a") as page:
        page.write("```python\nfrom ritornello import Client\nClient.unpark_all\n```\n")
    results = run_examples(tmp_path, "tests/sdk/docs/test_clusters.py")
    assert results == {"test_the_page_about_clusters_can_be_followed": False}
    assert "no attribute 'unpark_all'" in (tmp_path / "report.xml").read_text(encoding="utf-8")


def test_each_name_of_the_reference_exists_or_has_an_upgrade_step(tmp_path: Path) -> None:
    unpack_commit(RELEASE, tmp_path, INTERFACE)
    released = (tmp_path / INTERFACE).read_text(encoding="utf-8")
    today = (ROOT / INTERFACE).read_text(encoding="utf-8")
    assert unexplained_removals(released, today, STEPS) == []

    renamed = today.replace("def unpark(", "def resume(")
    assert "ritornello.sync.Client.unpark" in unexplained_removals(released, renamed, [])
