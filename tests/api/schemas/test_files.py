"""The server reads its files as editors and shells save them."""

from pathlib import Path

import pytest

from ritornello_api.security.errors import FileError
from ritornello_api.security.tokens_file import parse_file
from tests.api.security.files import entry
from tests.api.settings.reading import read


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows_are_read(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "file.toml"
    file.write_text("[http]\ndrain_ms = 7\n", encoding, newline="\r\n")
    found = read(file=file).values["http.drain_ms"]
    assert (found.value, found.origin) == (7, f"file {file}, line 2")
    name = "山田\N{IDEOGRAPHIC SPACE}太郎"
    file.write_text(entry("rit_" + "x" * 43, name, '["read"]'), encoding, newline="\r\n")
    assert [one.name for one in parse_file(str(file), file.read_bytes()).tokens.values()] == [name]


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
