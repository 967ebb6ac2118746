"""Check `usage.py` and `mistakes.txt` with `mypy --strict`, outside of this project.

So mypy uses the installed client, and ignores its types if `py.typed` is missing. In
`mistakes.txt`, comments like `# expect: code, code` list the errors of their line. There must be no
other errors.
"""

import re
import subprocess
import sys
from collections import Counter
from importlib.resources import files
from pathlib import Path

import pytest

HERE = Path(__file__).parent
CACHE = HERE.parents[2] / ".mypy_cache" / "client"  # makes the second run ten times as fast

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


@pytest.mark.live
def test_only_the_mistakes_are_errors(tmp_path: Path) -> None:
    correct, wrong = ((HERE / name).read_text("utf-8") for name in ("usage.py", "mistakes.txt"))
    (tmp_path / "usage.py").write_text(correct, encoding="utf-8")
    (tmp_path / "mistakes.py").write_text(wrong, encoding="utf-8")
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


@pytest.mark.parametrize("package", ["ritornello", "ritornello_pytest"])
def test_types_are_shipped(package: str) -> None:
    assert files(package).joinpath("py.typed").is_file()
