"""Each reader of people's files accepts UTF-8, and names a file that has another encoding."""

from pathlib import Path

import click
import pytest

import ritornello.sync
from ritornello.cli import contexts
from ritornello.cli.commands.runs.values import message_in
from ritornello_api.security.errors import FileError
from ritornello_api.security.tokens_file import parse_file
from tests.api.commands.disks import run
from tests.api.security.files import entry
from tests.api.settings.reading import read

OTHER_ENCODINGS = ["utf-16", "utf-16-le", "utf-16-be", "latin-1"]


def data_directory(file: Path) -> str:
    reading = read(file=file)
    if reading.problems:
        raise ValueError(*reading.problems)
    return str(reading.values["node.data_directory"].value)


def token_name(file: Path) -> str:
    [token] = parse_file(str(file), file.read_bytes()).tokens.values()
    return token.name


# A reader, the text of its file, and its result.
READERS = {
    "settings": (data_directory, '[node]\ndata_directory = "Köln"\n', "Köln"),
    "tokens": (token_name, entry("rit_" + "x" * 43, "Köln", '["read"]'), "Köln"),
    "contexts": (lambda file: contexts.load(file).current, 'current = "Köln"\n', "Köln"),
    "message": (lambda file: message_in(str(file)), '"Köln"', '"Köln"'.encode()),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("kind", READERS)
def test_utf_8_is_read(tmp_path: Path, kind: str, encoding: str) -> None:
    reader, text, expected = READERS[kind]
    file = tmp_path / "file.json"
    file.write_text(text, encoding, newline="\r\n")
    assert reader(file) == expected


@pytest.mark.parametrize("encoding", OTHER_ENCODINGS)
@pytest.mark.parametrize("kind", READERS)
def test_another_encoding_is_refused(tmp_path: Path, kind: str, encoding: str) -> None:
    reader, text, _ = READERS[kind]
    file = tmp_path / "file.json"
    # Without a byte order mark, UTF-16 of ASCII text is also valid UTF-8.
    file.write_text(text if encoding == "latin-1" else text.replace("ö", "oe"), encoding)
    with pytest.raises((ValueError, FileError, click.UsageError)) as refused:
        reader(file)
    assert str(file) in str(refused.value)
    assert "is not UTF-8; save it as UTF-8" in str(refused.value)


def test_a_token_may_follow_a_byte_order_mark(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("rit_a\n", "utf-8-sig", newline="\r\n")
    assert contexts.Context(token_file=str(file)).token() == "rit_a"


@pytest.mark.parametrize("encoding", OTHER_ENCODINGS)
def test_a_token_in_another_encoding_is_refused(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "token"
    file.write_text("rit_ä\n", encoding)
    with pytest.raises(contexts.ContextError, match="token is not UTF-8"):
        contexts.Context(token_file=str(file)).token()

    words = ("--url", "https://127.0.0.1:1", "--token-file", file, "--output", tmp_path / "backup")
    assert f"--token-file {file} is not UTF-8" in run("backup", *words).stderr


def test_a_binary_message_is_sent_unchanged(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    file = tmp_path / "photo"
    file.write_bytes(b"\xff\xfe1\0")
    assert message_in(str(file)) == b"\xff\xfe1\0"
    assert "is not UTF-8, so it is sent as bytes" in " ".join(capsys.readouterr().err.split())


@pytest.mark.live
@pytest.mark.parametrize("encoding", ["utf-8-sig", *OTHER_ENCODINGS])
def test_json_in_a_session_must_be_utf_8(ritornello_server, encoding):
    data = '{"name": "Zoë"}'.encode(encoding)
    app = ritornello.sync.App()

    @app.handler("a")
    def greet(_session, person: dict[str, str]):
        return ritornello.Finish(person["name"], keep="1h")

    with ritornello_server.run(app):
        client = app.client()
        handled = client.get(client.new("a", data, after=0).id, wait=50)
        waiting = client.new("b", data, after="1h").id
        client.send(waiting, "m", data)
        view = client.get(waiting)

    assert view.data == data
    if encoding == "utf-8-sig":
        assert handled.data.decode() == "Zoë"
        assert view.json() == [view.messages[0].json()] == [{"name": "Zoë"}]
    else:
        assert handled.history[-1].reason.endswith("is not UTF-8; save it as UTF-8")
        for decode in (view.json, view.messages[0].json):
            with pytest.raises(ValueError, match="save it as UTF-8"):
                decode()
