"""The server finds its files, and says where they are wrong."""

from pathlib import Path

import pytest

from ritornello_api.security.errors import FileError
from ritornello_api.security.tokens_file import parse_file
from tests.api.settings.reading import read


def test_a_tilde_is_the_home_directory_unless_data_is_there_already(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def directory() -> object:
        return read({"node_data_directory": "~/data"}).values["node.data_directory"].value

    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    assert directory() == tmp_path / "home" / "data"
    (tmp_path / "~" / "data").mkdir(parents=True)
    assert directory() == Path("~/data")


def test_a_long_error_in_the_tokens_file_keeps_its_place() -> None:
    with pytest.raises(FileError, match=r"at line 1, column 12\)"):
        parse_file("file", b"[[tokens]] name = 'anna'")
