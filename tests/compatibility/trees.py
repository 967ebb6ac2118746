"""A folder with the tests, pages and examples of an earlier release, and today's product."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

from tests.compatibility.names import RIGS, Tests
from tests.compatibility.releases import ROOT

_PRODUCT = ("api", "cluster", "state", "sdk")
_FOLDERS = ("tests/api", "tests/examples", "tests/sdk")  # the others test what users never call
_HELPERS = ("tests/cluster", "tests/state")  # public tests import a few helpers from these
_MOVES = "tests/moves.py"  # it imports private helpers from these folders
NODE_MODULES = "tests/clients/node_modules"  # for the Node.js examples; they are not committed


def public_tests(source: Tests, root: Path) -> list[tuple[str, str]]:
    """The file and the name of each public test."""
    paths = sorted(path for folder in _FOLDERS for path in (root / folder).rglob("test_*.py"))
    files = [path.relative_to(root).as_posix() for path in paths]
    return [
        (file, name)
        for file in files
        for name in source.of_file(file)
        if source.is_public(file, name)
    ]


def use_todays_product(source: Tests, root: Path) -> None:
    """Replace the product of the release, so that no process can import it."""
    for folder in _PRODUCT:
        for one in (root / folder).iterdir():
            if one.is_dir() and not one.is_symlink():
                shutil.rmtree(one)
            elif one.suffix != ".md":  # tests run the examples of these pages
                one.unlink()
        for one in (ROOT / folder).iterdir():
            if not (root / folder / one.name).exists():
                (root / folder / one.name).symlink_to(one)
    for folder in _FOLDERS + _HELPERS:
        for path in (root / folder).rglob("*.py"):
            source.remove_private(path.relative_to(root).as_posix())
    if (root / _MOVES).exists():
        source.remove_private(_MOVES)
    for module in RIGS:
        file = f"{module.replace('.', '/')}.py"
        shutil.copy(ROOT / file, root / file)
    (root / NODE_MODULES).symlink_to(ROOT / NODE_MODULES)
    shutil.copy(Path(__file__).parent / "plugin.py", root / "earlier_plugin.py")


def run(root: Path, tests: Collection[str], *options: str) -> dict[str, str]:
    """Run tests, and return for each case whether it has passed, failed or was skipped."""
    order, results = root / "order.json", root / "results.json"
    said = {"today": str(ROOT.resolve()), "tests": list(tests), "results": str(results)}
    order.write_text(json.dumps(said))
    results.unlink(missing_ok=True)
    files = sorted({test.partition("::")[0] for test in tests})
    plugins = ("-p", "earlier_plugin", "-p", "no:django", "-p", "no:cacheprovider")
    path = os.pathsep.join(str(ROOT / folder) for folder in _PRODUCT)
    status = subprocess.call(  # noqa: S603 - our own command
        [sys.executable, "-m", "pytest", "-q", "-rN", *plugins, *options, *files],
        cwd=root,
        env=os.environ | {"EARLIER_ORDER": str(order), "PYTHONPATH": path},
    )
    if status not in (0, 1) or not results.exists():
        raise SystemExit(f"pytest has not run all tests: its exit status is {status}")
    return json.loads(results.read_text())
