"""The right tests of earlier releases are selected, can fail, and agree with the manual."""

import re
import shutil
from pathlib import Path
from textwrap import dedent

import pytest

from tests.compatibility.names import Tests
from tests.compatibility.releases import RELEASES, ROOT, exceptions
from tests.compatibility.trees import run
from tests.compatibility.verdict import problems

FILE = "tests/sdk/test_shop.py"
SHOP = """
    import pytest
    import ritornello
    from ritornello import App, hidden
    from ritornello.gone import encode
    from tests.sdk.helpers import plain, secret

    LIMIT = encode(1)

    @pytest.fixture
    def limit(): return LIMIT

    def test_public(app): return App, ritornello.App.name, plain()
    def test_name(): return hidden
    def test_module(): return ritornello.core.frames
    def test_helper(): return secret()
    @pytest.mark.slow
    def test_fixture(limit): ...
    def test_fixture_of_the_folder(frames): ...
    def test_attribute(app): return app._core
    def test_patch(monkeypatch): monkeypatch.setattr("ritornello.gone.encode", None)
    def test_late_import(): import ritornello_api.server
"""
HELPERS = """
    def plain(): return 1
    def secret(): from ritornello import gone
"""
CONFTEST = """
    import pytest
    from ritornello import core

    @pytest.fixture
    def app(): ...
    @pytest.fixture
    def frames(): return core.frames
"""


def release(root: Path, shop: str = SHOP, helpers: str = HELPERS) -> Tests:
    folder = root / "tests" / "sdk"
    folder.mkdir(parents=True)
    (folder / "interface.txt").write_text("ritornello.App\n    class App\n")
    for name, text in (("test_shop", shop), ("helpers", helpers), ("conftest", CONFTEST)):
        (folder / f"{name}.py").write_text(dedent(text))
    return Tests(root)


def test_only_tests_that_reach_no_private_name_are_public(tmp_path: Path) -> None:
    source = release(tmp_path)
    assert [one for one in source.of_file(FILE) if source.is_public(FILE, one)] == ["test_public"]


def test_a_private_automatic_fixture_makes_its_whole_file_private(tmp_path: Path) -> None:
    source = release(tmp_path, f"{SHOP}    @pytest.fixture(autouse=True)\n    def one(): hidden")
    assert not source.is_public(FILE, "test_public")


def test_private_parts_are_removed_and_lines_stay(tmp_path: Path) -> None:
    release(tmp_path).remove_private(FILE)
    lines = (tmp_path / FILE).read_text().split("\n")
    assert {number: line for number, line in enumerate(lines) if line} == {
        1: "import pytest",
        2: "import ritornello",
        3: "from ritornello import App",
        5: "from tests.sdk.helpers import plain",
        12: "def test_public(app): return App, ritornello.App.name, plain()",
    }


def test_a_test_has_changed_if_a_helper_has_but_not_with_a_mark(tmp_path: Path) -> None:
    before = release(tmp_path / "before")
    marked = release(tmp_path / "marked", f"{SHOP}    pytestmark = pytest.mark.slow")
    changed = release(tmp_path / "changed", helpers=HELPERS.replace("1", "2"))
    test = (FILE, "test_public")
    assert marked.code(*test) == before.code(*test) != changed.code(*test)


@pytest.mark.parametrize(
    ("results", "listed", "expected"),
    [
        ({"f::a[1]": "passed", "f::a[2]": "failed"}, ["f::a[2]"], []),
        ({"f::a[1]": "failed", "f::a[2]": "failed"}, ["f::a", "f::not_selected"], []),
        ({"f::a[1]": "failed", "f::a[2]": "failed"}, ["f::a[2]"], ["f::a[1] fails"]),
        ({"f::a[1]": "passed", "f::a[2]": "failed"}, ["f::a"], ["f::a is listed, but passes"]),
        ({"f::a[1]": "passed"}, ["f::a[2]"], ["f::a[2] is listed, but does not exist"]),
        ({"f::a": "skipped"}, [], ["only 0 of 1 tests have run"]),
        ({"f::a": "passed", "g": "failed"}, [], ["g fails"]),  # a file that cannot be imported
    ],
)
def test_results_must_match_the_exceptions(
    results: dict[str, str], listed: list[str], expected: list[str]
) -> None:
    assert problems({"f::a"}, results, listed) == expected


@pytest.mark.live
def test_failures_are_noticed_and_so_is_a_product_that_is_not_todays(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    shutil.copy(ROOT / "tests/compatibility/plugin.py", tmp_path / "earlier_plugin.py")
    (tmp_path / "test_a.py").write_text("def test_a(): ...\ndef test_b(): 1 / 0\ndef test_c(): ...")
    wanted = ["test_a.py::test_a", "test_a.py::test_b"]
    assert run(tmp_path, wanted) == dict(zip(wanted, ["passed", "failed"], strict=True))
    (tmp_path / "ritornello_state.py").touch()
    with pytest.raises(SystemExit):
        run(tmp_path, wanted)
    assert f"would import {tmp_path}/ritornello_state.py" in capfd.readouterr().err


def test_each_exception_has_a_reason_and_a_release() -> None:
    assert set(exceptions()) <= {"changed", "private"}
    for entries in exceptions().values():
        for entry in entries:
            assert entry["reason"]
            tests = [*entry["tests"], *entry.get("by_chance", ())]
            assert {test.split()[0] for test in tests} <= set(RELEASES)


def test_the_changelog_lists_the_same_changes() -> None:
    page = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    section = "".join(re.findall(r"^### Changed\n(.*?)^###? ", page, re.MULTILINE | re.DOTALL))
    rows = re.findall(r"^\| (?!What \||--- )(.*?) \|", section, re.MULTILINE)
    assert sorted(rows) == sorted(entry["change"] for entry in exceptions()["changed"])
