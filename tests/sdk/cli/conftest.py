"""A real server, and the command line that uses it."""

import itertools
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ritornello.sync import Client
from tests.api.servers import Running, in_a_thread, server
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.programs import Program

pytest.register_assert_rewrite("tests.sdk.cli.crossing")

_themes = itertools.count(100)


@pytest.fixture(scope="package")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    with in_a_thread(server(tmp_path_factory.mktemp("node"))) as running:
        yield running


@pytest.fixture(scope="package")
def client(node: Running) -> Iterator[Client]:
    with Client(node.url) as found:
        yield found


@pytest.fixture
def shell(node: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shell:
    """The command line for `node`, without any saved context."""
    for name in ("RITORNELLO_TOKEN", "RITORNELLO_URL"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RITORNELLO_CONTEXTS", str(tmp_path / "config" / "contexts.toml"))
    monkeypatch.setenv("COLUMNS", "200")
    return Shell(node.url)


@pytest.fixture
def theme() -> int:
    """A theme that no other test uses."""
    return next(_themes)


@pytest.fixture
def program(shell: Shell, client: Client, theme: int, tmp_path: Path) -> Program:
    made = Program(shell, client, theme, tmp_path)
    made.write()
    return made


@pytest.fixture
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Work in an empty folder, and forget the modules that the test imports."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", ["elsewhere", *sys.path])
    modules = set(sys.modules)
    yield
    for one in set(sys.modules) - modules:
        del sys.modules[one]
