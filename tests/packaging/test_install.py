"""Each way of the manual installs Ritornello, so that it works outside of the clone."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.needs("git"), pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[2]
PAGES = "".join((ROOT / one).read_text("utf-8") for one in ("README.md", "docs/install.md"))
BLOCKS = set(re.findall(r"^```sh\n(.*?)^```", PAGES, re.MULTILINE | re.DOTALL))
VENV = "python3 -m venv venv && . venv/bin/activate\n"
WAYS = {"clone": "pip install . ", "wheels": "pip wheel", "git": "git+"}


def shell(commands: str, directory: Path) -> str:
    # Tests have no certificates, but pip may need them.
    unset = {"PYTHONPATH", "SSL_CERT_FILE"}
    environment = {name: value for name, value in os.environ.items() if name not in unset}
    python = Path(sys.base_prefix, "bin")
    environment["PATH"] = f"{python}{os.pathsep}{environment['PATH']}"
    environment["PIP_COMPILE"] = "0"  # the demo imports a small part of the installed modules
    done = subprocess.run(  # noqa: S603 - our own page
        ["bash", "-ec", commands],  # noqa: S607
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{commands}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.mark.first
@pytest.mark.parametrize("words", WAYS.values(), ids=WAYS.keys())
def test_the_demo_works_after_the_clone_is_gone(words: str, tmp_path: Path) -> None:
    [block] = [one for one in BLOCKS if words in one]
    clone = tmp_path / "clone"
    shell(f"git clone --quiet '{ROOT}' clone", tmp_path)
    shell(block if VENV in block else VENV + block, clone)
    for one in clone.iterdir():
        if one.is_dir() and one.name != "venv":
            shutil.rmtree(one)

    printed = shell(". clone/venv/bin/activate; ritornello demo; ritornello-server -h", tmp_path)

    assert "The run has returned" in printed
