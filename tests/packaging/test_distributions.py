"""Both wheels have their shared packages, also if the checkout has no links, as on Windows."""

import tarfile
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.build import build_sdist, build_wheel

from tests.support.archives import unpack

ROOT = Path(__file__).parents[2]
SHARED = ("runs", "system")


def files_of(wheel: Path, folder: str) -> dict[str, bytes]:
    with ZipFile(wheel) as files:
        names = [one for one in files.namelist() if one.startswith(folder) and one.endswith(".py")]
        return {one.removeprefix(folder): files.read(one) for one in names}


def check_shared_packages(wheel: Path, prefix: str) -> None:
    for package in SHARED:
        sources = (ROOT / "sdk/ritornello" / package).glob("*.py")
        expected = {source.name: source.read_bytes() for source in sources}
        assert files_of(wheel, f"{prefix}{package}/") == expected


@pytest.mark.slow
@pytest.mark.parametrize(("project", "prefix"), [(".", "ritornello_"), ("sdk", "ritornello/")])
def test_a_wheel_from_an_sdist_has_the_package(
    project: str, prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT / project)
    check_shared_packages(tmp_path / build_wheel(str(tmp_path)), prefix)
    sdist = tmp_path / build_sdist(str(tmp_path))
    with tarfile.open(sdist) as files:
        assert not any(one.issym() for one in files)
    unpack(sdist, tmp_path / "source")
    (source,) = (tmp_path / "source").iterdir()
    if project == ".":  # git writes a link like this on Windows
        for package in SHARED:
            (source / f"state/ritornello_{package}").write_text(f"../sdk/ritornello/{package}")
    monkeypatch.chdir(source)
    check_shared_packages(tmp_path / build_wheel(str(tmp_path)), prefix)
