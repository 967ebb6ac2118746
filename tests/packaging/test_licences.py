"""The image and the server's wheel name the licences of everything that they contain."""

import re
import tomllib
from email import message_from_bytes
from importlib.metadata import Distribution, distribution
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.build import build_wheel
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
VENDOR = ROOT / "api/ritornello_api/console/vendor"

# Older packages do not use SPDX identifiers.
SPDX = {
    "Apache 2.0": "Apache-2.0",
    "Apache License 2.0": "Apache-2.0",
    "Apache Software License": "Apache-2.0",
    "BSD License": "BSD-3-Clause",
    "MIT License": "MIT",
}


def names(expression: str) -> set[str]:
    return set(re.split(r" (?:AND|OR) |[()]", expression)) - {""}


def installed(name: str, *extras: str) -> dict[str, Distribution]:
    """The package and everything that `pip install` adds for it."""
    found: dict[str, Distribution] = {}
    left = [Requirement(f"{name}[{','.join(extras)}]")]
    seen = set()
    while left:
        if str(wanted := left.pop()) in seen:
            continue
        seen.add(str(wanted))
        found[wanted.name] = distribution(wanted.name)
        for requirement in map(Requirement, found[wanted.name].requires or ()):
            marker = requirement.marker
            if not marker or any(marker.evaluate({"extra": one}) for one in ("", *wanted.extras)):
                left.append(requirement)
    return found


def licences_of(package: Distribution) -> set[str]:
    about = package.metadata
    classifiers = [one for one in about.get_all("Classifier", ()) if one.startswith("License ::")]
    said = about.get("License-Expression") or about.get("License")
    if not said or said == "Dual License":  # the python-dateutil that Celery asks for
        said = " AND ".join(one.rpartition(" :: ")[2] for one in classifiers)
    return {SPDX.get(one, one) for one in names(said)}


@pytest.mark.slow
def test_the_image_names_the_licences_of_its_packages() -> None:
    dockerfile = (ROOT / "Dockerfile").read_text()
    assert "'.[login,otel,s3]' './sdk[cli]'" in dockerfile
    [label] = re.findall(r'image\.licenses="(.*)"', dockerfile)
    packages = installed("ritornello-server", "login", "otel", "s3") | installed(
        "ritornello", "cli"
    )
    by_package = {name: licences_of(one) for name, one in packages.items()}
    by_package["the console"] = names(
        tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["license"]
    )

    assert {name: found for name, found in by_package.items() if not found <= names(label)} == {}
    assert names(label) == set().union(*by_package.values())


def test_the_image_has_the_text_of_the_lgpl() -> None:
    texts = [one for one in distribution("crc32c").files or () if one.name == "LICENSE"]
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in texts[0].read_text()


@pytest.mark.slow
def test_the_wheel_names_the_licences_of_its_libraries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    with ZipFile(tmp_path / build_wheel(str(tmp_path))) as wheel:
        [path] = [one for one in wheel.namelist() if one.endswith(".dist-info/METADATA")]
        about = message_from_bytes(wheel.read(path))
        texts = {Path(one).name for one in wheel.namelist() if ".dist-info/licenses/" in one}

    libraries = tomllib.loads((VENDOR / "libraries.toml").read_text())["files"]
    expected = [names(one["licence"]) for one in libraries if "licence" in one]
    assert names(about["License-Expression"]) == {"Apache-2.0"}.union(*expected)
    assert texts == {"LICENSE", *(one.name for one in VENDOR.glob("*LICENSE*"))}
