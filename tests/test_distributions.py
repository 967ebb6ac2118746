"""Both wheels have the package for runs, also if the checkout has no links, as on Windows."""

import tarfile
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.build import build_sdist, build_wheel

from tests.archives import unpack

ROOT = Path(__file__).parents[1]
RUNS = {one.name: one.read_bytes() for one in (ROOT / "sdk/ritornello/runs").glob("*.py")}


def files_of(wheel: Path, folder: str) -> dict[str, bytes]:
    with ZipFile(wheel) as files:
        names = [one for one in files.namelist() if one.startswith(folder) and one.endswith(".py")]
        return {one.removeprefix(folder): files.read(one) for one in names}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("project", "folder"), [(".", "ritornello_runs/"), ("sdk", "ritornello/runs/")]
)
def test_a_wheel_from_an_sdist_has_the_package(
    project: str, folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT / project)
    assert files_of(tmp_path / build_wheel(str(tmp_path)), folder) == RUNS
    sdist = tmp_path / build_sdist(str(tmp_path))
    with tarfile.open(sdist) as files:
        assert not any(one.issym() for one in files)
    unpack(sdist, tmp_path / "source")
    (source,) = (tmp_path / "source").iterdir()
    if project == ".":  # git writes a link like this on Windows
        (source / "state/ritornello_runs").write_text("../sdk/ritornello/runs")
    monkeypatch.chdir(source)
    assert files_of(tmp_path / build_wheel(str(tmp_path)), folder) == RUNS
