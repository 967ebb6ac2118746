"""Check `usage.py` and `mistakes.txt` with `mypy --strict` and pyright, outside of this project.

So they use the installed client, and mypy ignores its types if `py.typed` is missing. In
`mistakes.txt`, comments like `# expect: code, code` list mypy's errors for their line. Pyright must
object to the same lines. There must be no other errors.
"""

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from importlib.resources import files
from pathlib import Path

import pytest

HERE = Path(__file__).parent
CACHE = HERE.parents[2] / ".mypy_cache" / "client"  # makes the second run ten times as fast
PYRIGHT = HERE.parents[1] / "clients" / "node_modules" / ".bin" / "pyright"

_EXPECTED = re.compile(r"# expect: (.*)$")
_ERROR = re.compile(r"^mistakes\.py:(\d+): error: .*  \[([a-z-]+)\]$", re.MULTILINE)


def expected(text: str) -> Counter[tuple[int, str]]:
    """Return the expected errors by line and code."""
    return Counter(
        (number, code.strip())
        for number, line in enumerate(text.split("\n"), 1)
        for found in _EXPECTED.finditer(line)
        for code in found[1].split(",")
    )


@pytest.fixture
def wrong(tmp_path: Path) -> str:
    """Copy both programs to `tmp_path`, and return the text of the wrong one."""
    shutil.copy(HERE / "usage.py", tmp_path)
    shutil.copy(HERE / "mistakes.txt", tmp_path / "mistakes.py")
    return (HERE / "mistakes.txt").read_text("utf-8")


@pytest.mark.live
def test_only_the_mistakes_are_errors(tmp_path: Path, wrong: str) -> None:
    settings = ("--strict", "--config-file=", f"--cache-dir={CACHE}")
    done = subprocess.run(  # noqa: S603 - our own words
        [sys.executable, "-m", "mypy", *settings, "usage.py", "mistakes.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    wanted = expected(wrong)
    found = Counter((int(line), code) for line, code in _ERROR.findall(done.stdout))
    assert len(wanted) > 20
    assert found == wanted, f"unexpected: {found - wanted}; missing: {wanted - found}\n{done}"
    assert "usage.py" not in done.stdout


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.needs("npm")
def test_pyright_finds_the_same_mistakes(tmp_path: Path, wrong: str) -> None:
    done = subprocess.run(  # noqa: S603 - our own words
        [PYRIGHT, "--outputjson", "--pythonpath", sys.executable],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    report = json.loads(done.stdout)
    found = {
        (Path(finding["file"]).name, finding["range"]["start"]["line"] + 1)
        for finding in report["generalDiagnostics"]
    }
    assert report["summary"]["filesAnalyzed"] == 2
    assert found == {("mistakes.py", line) for line, _ in expected(wrong)}, done.stdout


@pytest.mark.parametrize("package", ["ritornello", "ritornello_pytest"])
def test_types_are_shipped(package: str) -> None:
    assert files(package).joinpath("py.typed").is_file()
