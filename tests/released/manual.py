"""Runs the examples of the released manual on today's code, with the release's own tests."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

from tests.support.archives import ROOT, unpack_commit
from tests.support.releases import RELEASE

# The release's tests that run examples.
EXAMPLES = (
    "tests/sdk/docs/test_answers.py",
    "tests/sdk/docs/test_clusters.py",
    "tests/sdk/docs/test_conversations.py",
    "tests/sdk/docs/test_digest.py",
    "tests/sdk/docs/test_job_recipes.py",
    "tests/sdk/docs/test_pages.py",
    "tests/sdk/docs/test_tutorial.py",
    "tests/sdk/cli/test_docs.py::test_the_examples_of_the_page_work",
    "tests/sdk/testing/test_docs.py",
)
_PAGES = ("README.md", "docs", "sdk/README.md")
_HELPERS = ("tests/sdk/docs", "tests/sdk/testing/projects.py", "tests/support/waiting.py")
_PORTS = "sdk/ritornello/testing/ports.py"
_NODE_MODULES = "tests/clients/node_modules"
_PRIVATE_IMPORT = re.compile(r"from (tests\.api|ritornello_api|ritornello\.testing\.ports)\S* ")
# Only a test that runs no example needs these private names.
_UNUSED_IMPORT = re.compile(r"from ritornello\.cli.*")
# This page shows ids that only the server of the release's tests gave.
_PAGE_WITH_IDS = "docs/python/cli.md"
_ID = re.compile(r"^[0-9a-f]{10}(?=\t|$)|(?<=\t)[0-9a-f]{10}(?=\t)", re.MULTILINE)
_SETTINGS = """
[pytest]
addopts = --import-mode=importlib --tb=short --disable-warnings -p stand_ins -p no:django
    -p no:schemathesis
asyncio_mode = auto
asyncio_default_fixture_loop_scope = function
pythonpath = .
timeout = 300
"""


def unpack_manual(folder: Path) -> None:
    """Unpack the pages and their tests, without the product, so that they import today's."""
    files = [test.partition("::")[0] for test in EXAMPLES]
    unpack_commit(RELEASE, folder, *_PAGES, *_HELPERS, *files, _PORTS)
    for path in (folder / file for file in files):
        source = _UNUSED_IMPORT.sub("", path.read_text(encoding="utf-8"))
        path.write_text(_PRIVATE_IMPORT.sub("from stand_ins ", source), encoding="utf-8")
    page = folder / _PAGE_WITH_IDS
    page.write_text(_ID.sub("…", page.read_text(encoding="utf-8")), encoding="utf-8")

    (folder / _PORTS).rename(folder / "ports.py")
    shutil.copy(Path(__file__).with_name("stand_ins.py"), folder)
    # With the usual name, it would also apply to the examples that run pytest.
    (folder / "release.ini").write_text(_SETTINGS)
    (folder / _NODE_MODULES).parent.mkdir()
    (folder / _NODE_MODULES).symlink_to(ROOT / _NODE_MODULES)


def run_examples(folder: Path, *arguments: str) -> dict[str, bool]:
    """Run pytest in the folder. Returns whether each test has passed, unless it was skipped."""
    options = ("--config-file=release.ini", "--junitxml=report.xml", f"--basetemp={folder / 'tmp'}")
    environment = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    command = [sys.executable, "-m", "pytest", *options, *arguments]
    status = subprocess.call(command, cwd=folder, env=environment)  # noqa: S603 - our own command
    assert status in {0, 1}, f"pytest has not run the examples: its exit status is {status}"

    results: dict[str, bool] = {}
    for case in ET.parse(folder / "report.xml").iter("testcase"):  # noqa: S314 - our own file
        outcomes = {child.tag for child in case}
        if "skipped" not in outcomes:
            name = case.attrib["name"]
            # A test that also fails in its teardown is reported twice.
            results[name] = results.get(name, True) and not outcomes & {"failure", "error"}
    return results
