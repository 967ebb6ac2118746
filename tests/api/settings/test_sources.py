"""The precedence of flags, variables and the file, and errors in them."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

import ritornello.cli
from ritornello_api.settings import SETTINGS, TABLE
from ritornello_api.settings.sources import Found
from ritornello_cluster import Address
from tests.api.settings.reading import problem, problems, read

Write = Callable[[str], Path]


def test_a_flag_wins_over_a_variable_then_the_file_then_the_default(write: Write) -> None:
    file = write('[http]\nbind = "127.0.0.1:1"\nping_ms = 1000\ndrain_ms = 1\n')
    environment = {"RITORNELLO_HTTP_BIND": "127.0.0.1:2", "RITORNELLO_HTTP_PING_MS": "2000"}
    values = read({"http_bind": "127.0.0.1:3"}, environment, file).values
    assert values["http.bind"] == Found(Address("127.0.0.1", 3), "flag --http-bind")
    assert values["http.ping_ms"] == Found(2000, "variable RITORNELLO_HTTP_PING_MS")
    assert values["http.drain_ms"] == Found(1, f"file {file}")
    assert values["http.connections"] == Found(SETTINGS["http.connections"].default, "default")
    assert list(values) == [one.full_name for one in TABLE]


def test_an_empty_variable_unsets_a_value_of_the_file(write: Write) -> None:
    file = write('[http]\ntokens_file = "tokens.toml"\n[node]\npeers = "a=b:1"')
    environment = {"RITORNELLO_HTTP_TOKENS_FILE": "", "RITORNELLO_NODE_PEERS": ""}
    values = read(environment=environment, file=file).values
    assert values["http.tokens_file"].value is None
    assert values["node.peers"].value == {}


@pytest.mark.parametrize(
    "text",
    [
        '[node.peers]\na = "[::1]:1"\nb = "b:2"\n',
        '[node]\npeers = { a = "[::1]:1", b = "b:2" }\n',
        '[node]\npeers = "a=[::1]:1,b=b:2"\n',
        'node.peers = "a = [::1]:1, b = b:2"\n',
        'node = { peers.a = "[::1]:1", peers.b = "b:2" }\n',
    ],
)
def test_peers_can_be_written_in_many_ways(write: Write, text: str) -> None:
    found = read(file=write(text)).values["node.peers"].value
    assert found == {"a": Address("::1", 1), "b": Address("b", 2)}


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[http]\nbnd = 1\n", "unknown setting http.bnd; did you mean http.bind?"),
        ("[htp]\nx = 1\n", "unknown group [htp]; did you mean [http]?"),
        ("[qqqq]\n", "unknown group [qqqq]"),
        ("[http]\nqqqqqqqqqqqq = 1\n", "unknown setting http.qqqqqqqqqqqq"),
        (
            '[node]\ntokens_file = "t"\n',
            "unknown setting node.tokens_file; did you mean http.tokens_file?",
        ),
        (
            'bind = "a:1"\n',
            "bind is not in a group; did you mean node.bind or http.bind?",
        ),
        ("\nhttp = 1\n", "http is a group; write [http] on its own line"),
        ("[[http]]\n", "http is a group; write [http] on its own line"),
        (
            '[http]\n# bind\n\nbind = "a"  # here\n',
            "http.bind is 'a'; write host:port, such as 127.0.0.1:7601 or [::1]:7601",
        ),
        (
            "[http.bind]\nx = 1\n",
            "http.bind is {'x': 1}; write a string, in quotes",
        ),
        ("http = {ping_ms = 1}", "http.ping_ms is 1; write 100 or more"),
        ("http.ping_ms = 1", "http.ping_ms is 1; write 100 or more"),
        ("[http]\nbind =\n", "is not valid TOML: Invalid value (at line 2, column 7)"),
        ("[http]\nping_ms=1000\nping_ms=1000\n", "is not valid TOML: Cannot overwrite a value"),
        ('[http]\n"a\\nb" = 1\n', "unknown setting http.a\\nb"),
    ],
)
def test_an_error_in_a_file_names_the_setting(write: Write, text: str, says: str) -> None:
    error = problem(read(file=write(text)))
    assert error.startswith(f"file ritornello.toml: {says}")


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    missing = tmp_path / "missing.toml"
    assert problem(read(file=missing)) == (
        "file missing.toml: cannot be read: No such file or directory"
    )
    assert problem(read(file=tmp_path)).endswith("cannot be read: Is a directory")
    strange = tmp_path / "latin.toml"
    strange.write_bytes(b'[node]\nid = "\xe9"\n')
    assert problem(read(file=strange)) == "file latin.toml: is not UTF-8; save it as UTF-8"
    huge = tmp_path / "huge.toml"
    huge.write_bytes(b"#" * (1 << 21))
    assert "has more than 1048576 bytes" in problem(read(file=huge))


def test_an_unknown_variable_is_refused_and_its_value_not_shown() -> None:
    environment = {"RITORNELLO_NODE_CLUSTER_SECRET": "hush hush hush hush", "PATH": "/bin"}
    assert problem(read(environment=environment)) == (
        "environment: unknown variable RITORNELLO_NODE_CLUSTER_SECRET; "
        "did you mean RITORNELLO_NODE_CLUSTER_SECRET_FILE?"
    )


def test_variables_of_the_command_in_the_same_shell_are_accepted() -> None:
    names: set[str] = set()
    for path in Path(ritornello.cli.__file__).parent.rglob("*.py"):
        names |= set(re.findall(r'"(RITORNELLO_\w+)"', path.read_text()))
    assert {"RITORNELLO_URL", "RITORNELLO_CA_FILE", "RITORNELLO_SESSION"} < names
    assert not read(environment=dict.fromkeys(names, "x")).problems


@pytest.mark.parametrize(
    ("name", "nearest"),
    [
        ("HTTP_PORT", "RITORNELLO_HTTP_BIND"),
        ("PORT", "RITORNELLO_NODE_BIND or RITORNELLO_HTTP_BIND"),
        ("LOG_LEVEL", "RITORNELLO_OPERATION_LOG_LEVEL"),
        ("HTTP_BNID", "RITORNELLO_HTTP_BIND"),
        ("CONFG", "RITORNELLO_CONFIG"),
    ],
)
def test_a_mistyped_variable_gets_a_suggestion(name: str, nearest: str) -> None:
    error = problem(read(environment={f"RITORNELLO_{name}": "7601"}))
    assert error.endswith(f"unknown variable RITORNELLO_{name}; did you mean {nearest}?")


def test_variables_of_kubernetes_are_accepted() -> None:
    """Kubernetes sets these variables for a Service named `ritornello` or `ritornello-http`."""
    names = [
        f"RITORNELLO{infix}_{rest}"
        for infix in ("", "_HTTP")
        for rest in (
            "SERVICE_HOST",
            "SERVICE_PORT",
            "SERVICE_PORT_HTTP",
            "PORT",
            "PORT_7601_TCP",
            "PORT_7601_TCP_PROTO",
            "PORT_7601_TCP_PORT",
            "PORT_7601_TCP_ADDR",
        )
    ]
    assert read(environment=dict.fromkeys(names, "tcp://10.0.0.1:7601")).problems == []
    assert problem(read(environment={"RITORNELLO_SUPPORT": "1"})).startswith("environment: unknown")
    # No setting may have a variable with such a name, because the setting would be ignored.
    environment = dict.fromkeys((one.variable for one in TABLE), "\0")
    assert len(read(environment=environment).faulty) > len(TABLE) / 2


def test_all_errors_are_shown_at_once(write: Write) -> None:
    file = write('[http]\nbnd = 1\nping_ms = 1\n[node]\nid = "a b"\n')
    environment = {"RITORNELLO_HTTP_CONNECTIONS": "many", "RITORNELLO_HTTP_CONECTIONS": "1"}
    flags = {"http_bind": "0.0.0.0:1", "node_peers": "a=b:1", "consensus_heartbeat_ms": "400"}
    errors = problems(read(flags, environment, file))
    assert [re.split("[;,] ", one)[0] for one in errors] == [
        "file ritornello.toml: unknown setting http.bnd",
        "file ritornello.toml: http.ping_ms is 1",
        "file ritornello.toml: node.id is 'a b'",
        "environment: unknown variable RITORNELLO_HTTP_CONECTIONS",
        "variable RITORNELLO_HTTP_CONNECTIONS: http.connections is 'many'",
        "flag --consensus-heartbeat-ms: consensus.election_timeout_min_ms is 500",
        "flag --consensus-heartbeat-ms: consensus.quorum_timeout_ms is 1000",
        "flag --node-peers: node.insecure is false",
        "flag --http-bind: http.bind is 0.0.0.0:1",
    ]


def test_overridden_values_must_be_valid_too(write: Write) -> None:
    reading = read({"http_ping_ms": "5000"}, file=write("[http]\nping_ms = 1\n"))
    assert problem(reading).startswith("file ritornello.toml: http.ping_ms is 1")
