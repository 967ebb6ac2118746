"""The commands of docs/performance.md exist, and the load generator speaks the current protocol."""

import re
import shutil
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from benchmarks.peers.__main__ import LOADS, compile_load, measure
from benchmarks.peers.ritornello import Ritornello
from ritornello.testing import LocalServer

ROOT = Path(__file__).parent.parent


def test_the_benchmarks_of_the_page_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    page = (ROOT / "docs" / "performance.md").read_text(encoding="utf-8")
    (measured,) = re.findall(r"^BENCHMARKS \?= (.*)$", makefile, re.MULTILINE)
    named = re.findall(r"make bench BENCHMARKS=(\w+)", page)
    assert named
    for name in [*measured.split(), *named]:
        assert find_spec(f"benchmarks.{name}"), name


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
@pytest.mark.parametrize("load", LOADS)
def test_the_load_generator_completes_a_load(load: str, tmp_path: Path) -> None:
    with LocalServer() as server:

        class Local(Ritornello):
            def port(self) -> int:
                return urlsplit(server.url).port

        burst = measure(compile_load(tmp_path), Local(tmp_path), load, callers=130, seconds=0.2)
    assert burst.rate > 0
