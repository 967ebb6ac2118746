"""Programs can still import `api`, `cluster` and `state`, the old names of our packages.

If a program has its own package with such a name, it imports its own package.
"""

import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.build import build_wheel

pytestmark = pytest.mark.live


ROOT = Path(__file__).parents[2]


def run(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(  # noqa: S603 - our own code
        [sys.executable, *words], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


def test_old_names_give_the_same_objects_with_a_warning(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        "from cluster import Node\n"
        "import cluster.storage.journal, state.operations as operations\n"
        "from state import *\n"
        "import ritornello_cluster.storage.journal, ritornello_state\n"
        "assert Node is ritornello_cluster.Node\n"
        "assert cluster.storage.journal is ritornello_cluster.storage.journal\n"
        "assert operations is ritornello_state.operations\n"
        "assert StateMachine is ritornello_state.StateMachine\n"
    )
    warning = "DeprecationWarning: cluster is now ritornello_cluster"
    assert f"{program}:1: {warning}" in run(tmp_path, str(program)).stderr


def test_modules_that_have_moved_are_found(tmp_path: Path) -> None:
    code = (
        f"import sys; sys.path.append({str(ROOT / 'api')!r})\n"
        "import old_names\n"  # the installed copy may be older
        "import api.requests, ritornello_api.problems, ritornello_api.commands.chaos\n"
        "from ritornello_api import requests\n"
        "from ritornello_api.schemas import problems, requests as moved\n"
        "assert api.requests is requests is moved\n"
        "assert ritornello_api.problems is problems\n"
        "assert ritornello_api.commands.chaos.__name__ == 'ritornello_api.dev.chaos'"
    )
    run(tmp_path, "-c", code)


def test_each_row_leads_to_a_module(tmp_path: Path) -> None:
    code = (
        f"import sys; sys.path.append({str(ROOT / 'api')!r})\n"
        "import old_names\n"
        "for name in old_names._MOVED | old_names.MOVED_LATER: __import__(name)"
    )
    run(tmp_path, "-c", code)


def test_old_modules_run_as_programs(tmp_path: Path) -> None:
    assert "serve" in run(tmp_path, "-m", "api.main", "--help").stdout


@pytest.mark.parametrize("init", [True, False], ids=["package", "folder"])
def test_packages_of_a_program_go_first(tmp_path: Path, *, init: bool) -> None:
    (tmp_path / "api").mkdir()
    (tmp_path / "api" / "main.py").write_text("mine = True\n")
    if init:
        (tmp_path / "api" / "__init__.py").write_text("")
    assert run(tmp_path, "-c", "import api.main; print(api.main.mine)").stdout == "True\n"


@pytest.mark.parametrize("file", ["api/__init__.py", "api/spec.yaml", "cluster/jobs/mine.py"])
def test_packages_of_a_program_get_none_of_our_modules(tmp_path: Path, file: str) -> None:
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).touch()
    code = (
        "import sys, ritornello_old_names as installed\n"  # it may be older
        "sys.meta_path.remove(installed.OldNames)\n"
        f"sys.path.append({str(ROOT / 'api')!r}); import old_names\n"
        f"try: from {file.partition('/')[0]} import settings\n"
        "except ImportError: print('missing')"
    )
    assert run(tmp_path, "-c", code).stdout == "missing\n"


def test_a_folder_of_the_same_name_does_not_hide_the_old_package(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    code = "from state import StateMachine; from state.operations import New; print(New.__module__)"
    assert run(tmp_path, "-c", code).stdout == "ritornello_state.operations\n"


def test_the_wheel_installs_nothing_under_the_old_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    with ZipFile(tmp_path / build_wheel(str(tmp_path))) as wheel:
        installed = {path.partition("/")[0] for path in wheel.namelist()}
    assert {one for one in installed if not one.startswith("ritornello_")} == set()
    assert {"ritornello_api", "ritornello_cluster", "ritornello_state"} < installed
    assert {"ritornello_old_names.pth", "ritornello_old_names.py"} < installed
