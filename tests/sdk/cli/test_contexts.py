"""Contexts: the addresses, tokens and certificates of clusters, saved under a name."""

import stat
from pathlib import Path

import pytest
import trustme

from ritornello.cli import contexts
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.outcomes import refusal
from tests.support.pipes import piped

pytestmark = pytest.mark.live


NOWHERE = "http://127.0.0.1:1"


def test_contexts_are_set_listed_used_and_removed(shell: Shell) -> None:
    def without_url(*words: str) -> list[list[str]]:
        found = shell(*words, url="")
        assert found.status == 0, found
        return found.rows

    assert without_url("context", "list") == []
    without_url("context", "set", "here", "--url", shell.url)
    without_url("context", "set", "there", "--url", NOWHERE, "--url", "127.0.0.1:2")
    there = f"{NOWHERE},http://127.0.0.1:2"
    assert without_url("context", "list") == [
        ["*", "here", shell.url, "-"],
        ["", "there", there, "-"],
    ]
    assert without_url("status")
    assert shell("-c", "there", "--timeout", "0.3", "status", url="").status == 5
    without_url("context", "use", "there")
    assert shell("--timeout", "0.3", "status", url="").status == 5
    assert shell("-c", "here", "status", url="").status == 0
    # An option takes precedence over the current context.
    assert shell("status").status == 0
    without_url("context", "remove", "there")
    listed = shell("--json", "context", "list", url="").jsons
    assert listed == [{"name": "here", "urls": [shell.url], "is_current": False}]


def test_an_unknown_context_is_refused(shell: Shell) -> None:
    shell("context", "set", "live", "--url", NOWHERE, url="")
    for words in (
        ("-c", "lvie", "status"),
        ("context", "use", "lvie"),
        ("context", "remove", "lvie"),
    ):
        result = shell(*words, url="")
        assert result.status == 2
        assert "there is no context 'lvie'" in result.errors
        assert "known: live" in result.errors
    errors = refusal(shell, "context", "set", "bad", "--url", "ftp://there", url="")
    assert "not a valid address" in errors


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("contexts = 1", "a table of tables"),
        ("[contexts.a]\nurls = 'x'", "a list of strings"),
        ("[contexts.a]\nurls = ['x']\ntoken_file = 1", "must be a string"),
        (
            "[contexts.a]\nurls = ['x']\nca_file = 1",
            "`ca_file` of the context 'a' must be a string",
        ),
        ("current = 1", "the name of a context"),
        ("= nonsense", "contexts.toml"),
        ("current = 'gone'", "there is no context 'gone'"),
    ],
)
def test_an_invalid_file_is_refused(shell: Shell, text: str, message: str) -> None:
    path = contexts.default_path()
    path.parent.mkdir()
    path.write_text(text)
    assert message in refusal(shell, "status", url="")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[contexts.a]\nurls = ['x']\ntoken-file = 't'", "'token-file'; did you mean `token_file`"),
        ("[contexts.a]\nurls = ['x']\ntoken = 't'", "'token'; did you mean `token_file`"),
        ("curent = 'a'", "did you mean `current`"),
    ],
)
def test_a_misspelled_key_is_named_but_stops_no_command(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, message: str
) -> None:
    (tmp_path / "file").write_text(text)
    monkeypatch.setenv(contexts.CONFIG_VARIABLE, str(tmp_path / "file"))
    result = shell("themes", "list")
    assert (result.status, result.errors.count(message)) == (0, 1)


def test_names_and_paths_of_any_characters_are_kept(shell: Shell) -> None:
    name, path = 'a "b" \\ \N{SNOWMAN} \x07 \N{TAG SPACE}', "/some where/\\token"
    shell("context", "set", name, "--url", NOWHERE, "--token-file", path, url="")
    found = contexts.load(contexts.default_path())
    assert found.known == {name: contexts.Context((NOWHERE,), path)}
    assert found.current == name
    assert stat.S_IMODE(contexts.default_path().stat().st_mode) == 0o600


def test_only_the_owner_may_read_the_file(shell: Shell, tmp_path: Path) -> None:
    """If the path is a symbolic link, the target is rewritten, and other users cannot read it."""
    path, kept = contexts.default_path(), tmp_path / "kept.toml"
    path.parent.mkdir()
    kept.touch(mode=0o644)
    path.symlink_to(kept)
    assert shell("context", "set", "here", "--url", NOWHERE, url="").status == 0
    assert path.is_symlink()
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    assert contexts.load(path).current == "here"
    assert list(path.parent.iterdir()) == [path]


def test_names_and_paths_that_are_not_utf8_are_refused(shell: Shell) -> None:
    raw = b"\xff".decode(errors="surrogateescape")  # invalid UTF-8, as in `sys.argv`
    assert shell("context", "set", "good", "--url", NOWHERE, url="").status == 0
    for words in ((raw,), ("bad", "--token-file", raw), ("bad", "--ca-file", raw)):
        errors = refusal(shell, "context", "set", *words, "--url", NOWHERE, url="")
        assert "it is not UTF-8" in errors
    assert list(contexts.load(contexts.default_path()).known) == ["good"]


def test_a_chosen_context_takes_precedence_over_variables(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, file = new_token(), tmp_path / "token"
    file.write_text(token)
    (tmp_path / "node").mkdir()
    monkeypatch.setenv("RITORNELLO_URL", NOWHERE)
    monkeypatch.setenv("RITORNELLO_TOKEN", "of-another-cluster")
    monkeypatch.setenv("RITORNELLO_CA_FILE", str(tmp_path / "none"))
    authority, trusted = trustme.CA(), tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(str(trusted))
    tokens = entry(token, "all", '["admin"]')
    with in_a_thread(server(tmp_path / "node", tokens=tokens, authority=authority)) as node:
        files = ("--token-file", file, "--ca-file", trusted)
        shell("context", "set", "live", "--url", node.url, *files, url="")
        named = shell("-c", "live", "status", url="")
        assert named.status == 0, named
        # Environment variables take precedence over the current context.
        assert str(tmp_path / "none") in shell("status", url="").errors
        # If the chosen context has no token or CA file, the environment variables supply them.
        # Options take precedence over contexts and variables.
        shell("context", "set", "bare", "--url", node.url, url="")
        monkeypatch.setenv("RITORNELLO_TOKEN", token)
        monkeypatch.setenv("RITORNELLO_CA_FILE", str(trusted))
        assert shell("-c", "bare", "status", url="").status == 0
        assert shell("-c", "live", "--timeout", "0.3", "status", url=NOWHERE).status == 5
        bench = shell("-c", "live", "--timeout", "0.3", "bench", "--seconds", "0.1", url=NOWHERE)
        assert (bench.status, bench.out) == (5, "")


def test_tokens(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token = new_token()
    file = tmp_path / "token"
    file.write_text(f"{token}\n")
    (tmp_path / "node").mkdir()
    with in_a_thread(server(tmp_path / "node", tokens=entry(token, "all", '["admin"]'))) as node:
        without = shell("status", url=node.url)
        assert (without.status, "--token-file" in without.errors) == (6, True)
        assert shell("--token-file", file, "status", url=node.url).status == 0
        with piped(token.encode()) as pipe:
            assert shell("--token-file", pipe, "status", url=node.url).status == 0
        missing = shell("--token-file", tmp_path / "none", "status", url=node.url)
        assert (missing.status, missing.out) == (2, "")
        assert str(tmp_path / "none") in missing.errors
        shell("context", "set", "live", "--url", node.url, "--token-file", file, url="")
        assert shell("status", url="").status == 0
        # A context's token is not sent to a cluster that `--url` names.
        assert shell("status", url=node.url).status == 6
        assert token not in contexts.default_path().read_text()
        monkeypatch.setenv("RITORNELLO_TOKEN", token)
        assert shell("status", url=node.url).status == 0
        file.write_text("nonsense")
        result = shell("--token-file", file, "status", url=node.url)
        assert result.status == 6
        assert token not in result.errors
        assert "nonsense" not in result.errors


def test_a_private_certificate_authority(shell: Shell, tmp_path: Path) -> None:
    authority, file = trustme.CA(), tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(str(file))
    (tmp_path / "node").mkdir()
    with in_a_thread(server(tmp_path / "node", authority=authority)) as node:
        assert node.url.startswith("https://")
        untrusted = shell("--timeout", "1", "status", url=node.url)
        assert untrusted.status == 5
        assert "CERTIFICATE_VERIFY_FAILED" in untrusted.errors
        assert shell("--ca-file", file, "status", url=node.url).status == 0
        with piped(file.read_bytes()) as pipe:
            for _ in range(2):  # `members add` makes several clients
                assert shell("--ca-file", pipe, "status", url=node.url).status == 0
        with piped(file.read_text().encode("utf-16")) as pipe:
            assert "save it as UTF-8" in shell("--ca-file", pipe, "status", url=node.url).errors
        assert shell("--ca-file", file, "new", "7", url=node.url).status == 0
        shell("context", "set", "live", "--url", node.url, "--ca-file", file, url="")
        assert shell("status", url="").status == 0
    for name, text in (("none", None), ("nonsense", "no certificate")):
        path = tmp_path / name
        if text is not None:
            path.write_text(text)
        assert str(path) in refusal(shell, "--ca-file", path, "status")


@pytest.mark.parametrize("content", [b"", b"\n", b"a b", b"a\nb", "\u00e9".encode()])
def test_an_invalid_token_is_not_sent(
    shell: Shell, tmp_path: Path, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "token"
    file.write_bytes(content)
    assert f"{file} contains no token" in refusal(shell, "--token-file", file, "status")
    if content.strip() and content.isascii():
        monkeypatch.setenv("RITORNELLO_TOKEN", content.decode())
        result = shell("status")
        assert (result.status, result.out) == (2, "")
        assert "RITORNELLO_TOKEN contains no token" in result.errors
        assert content.decode() not in result.errors


def test_relative_paths_are_stored_as_absolute_ones(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shell("context", "set", "a", "--url", NOWHERE, "--token-file", "t", "--ca-file", "c", url="")
    shell("context", "set", "b", "--url", NOWHERE, "--token-file", "~/t", url="")
    known = contexts.load(contexts.default_path()).known
    assert (known["a"].token_file, known["a"].ca_file) == (f"{tmp_path}/t", f"{tmp_path}/c")
    assert (known["b"].token_file, known["b"].ca_file) == ("~/t", None)


def test_an_empty_name_does_not_mean_the_current_context(shell: Shell) -> None:
    assert shell("context", "set", "here", "--url", shell.url, url="").status == 0
    assert shell("context", "set", "", "--url", shell.url, url="").status == 2
    assert "there is no context ''" in refusal(shell, "-c", "", "status", url="")


def test_a_home_directory_is_not_required(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_user(_: int) -> None:
        raise KeyError

    monkeypatch.setattr("pwd.getpwuid", no_user)
    for name in ("HOME", "XDG_CONFIG_HOME", "RITORNELLO_CONTEXTS"):
        monkeypatch.delenv(name, raising=False)
    assert shell.good("status").rows
    assert shell.good("context", "list").rows == []
    errors = refusal(shell, "context", "set", "live", "--url", NOWHERE)
    assert "name a file in RITORNELLO_CONTEXTS" in errors
