"""How values are read, and the errors for invalid ones."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_api.settings import SETTINGS, TABLE
from ritornello_api.settings.addresses import is_loopback, parse_address
from ritornello_api.settings.kinds import (
    InvalidValueError,
    in_words,
    read_text,
    read_toml,
    to_text,
    to_toml,
)
from ritornello_api.settings.table import Setting, Value
from ritornello_cluster import Address
from tests.api.settings.values import (
    SETTINGS_WITH_VALUES,
)


@given(SETTINGS_WITH_VALUES)
def test_a_written_value_is_read_back_unchanged(pair: tuple[Setting, Value]) -> None:
    setting, value = pair
    written = tomllib.loads(f"one = {to_toml(value)}  # a comment")["one"]
    assert read_toml(setting, written) == value
    assert read_text(setting, to_text(value)) == value


@given(st.sampled_from(TABLE), st.text(max_size=40))
def test_any_text_is_a_value_or_an_error(setting: Setting, text: str) -> None:
    try:
        value = read_text(setting, text)
    except InvalidValueError as error:
        assert str(error).isascii()  # noqa: PT017 - either is right
        assert "\n" not in str(error)  # noqa: PT017
    else:
        assert read_text(setting, to_text(value)) == value


@given(
    st.sampled_from(TABLE),
    st.recursive(
        st.one_of(st.booleans(), st.integers(), st.floats(), st.text(max_size=9), st.dates()),
        lambda inner: (
            st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=9), inner, max_size=3)
        ),
        max_leaves=4,
    ),
)
def test_any_toml_is_a_value_or_an_error(setting: Setting, raw: object) -> None:
    try:
        value = read_toml(setting, raw)
    except InvalidValueError as error:
        assert "; " in str(error)  # noqa: PT017 - either is right
    else:
        assert read_text(setting, to_text(value)) == value


def refusal(name: str, text: str) -> str:
    with pytest.raises(InvalidValueError) as refused:
        read_text(SETTINGS[name], text)
    return str(refused.value)


@pytest.mark.parametrize(
    ("name", "text", "says"),
    [
        ("http.ping_ms", "15s", "is '15s'; write a whole number of milliseconds"),
        ("http.request_bytes", "20MiB", "is '20MiB'; write a whole number of bytes"),
        ("checkpoint.log_bytes_max", "1.5", "is '1.5'; write a whole number of bytes"),
        ("operation.events_history", "", "is ''; write a whole number"),
        ("http.ping_ms", "0", "is 0; write 100 or more"),
        ("http.ping_ms", "3600001", "is 3600001; write 3600000 (1 hour) or less"),
        ("http.ping_ms", "9" * 5000, f"is '{'9' * 79}...; write a whole number of milliseconds"),
        (
            "http.ping_ms",
            "\u0661\u0662",
            "is '\\u0661\\u0662'; write a whole number of milliseconds",
        ),
        (
            "journal.segment_bytes",
            "1048577",
            "is 1048577; write a multiple of 4096, such as 1048576",
        ),
        ("http.insecure", "maybe", "is 'maybe'; write true or false"),
        ("operation.log_format", "xml", "is 'xml'; write auto, console or json"),
        ("operation.log_format", "", "is empty; write a value, or leave the setting out"),
        ("node.data_directory", "", "is empty; write a value, or leave the setting out"),
        ("node.data_directory", "a\0b", "is 'a\\x00b'; write a path in UTF-8"),
        ("node.data_directory", "\udcff", "is '\\udcff'; write a path in UTF-8"),
        ("node.id", "a/b", "is 'a/b'; write 1 to 64 ASCII letters, digits, '.', '-' and '_'"),
        (
            "http.bind",
            "localhost",
            "is 'localhost'; write host:port, such as 127.0.0.1:7601 or [::1]:7601",
        ),
        (
            "http.cors_origins",
            "https://a.example,b.example",
            (
                "is 'b.example'; write an origin such as https://console.example.org, without a "
                "path, or * for all"
            ),
        ),
        (
            "operation.tracing_endpoint",
            "https://me:hush@a.example",
            (
                "is 'https://me:hush@a.example'; write an address such as "
                "http://127.0.0.1:4318/v1/traces, without a user, query or fragment"
            ),
        ),
        (
            "node.peers",
            "a",
            "has 'a'; write id=host:port for each member, with commas between them",
        ),
        (
            "node.peers",
            "a=b",
            "has 'b' for 'a'; write host:port, such as 10.0.0.2:7600 or [fd00::2]:7600",
        ),
        ("node.peers", "a=b:0", "has 'b:0' for 'a'; write the port that the member listens on"),
        ("node.peers", "a=b:1,a=b:2", "has 'a' twice; give each member its own id"),
        ("node.peers", "a=b:1,c=b:1", "has b:1 twice; give each member its own address"),
    ],
)
def test_an_error_says_what_to_write(name: str, text: str, says: str) -> None:
    assert refusal(name, text) == says


@pytest.mark.parametrize(
    ("name", "raw", "says"),
    [
        ("http.ping_ms", "5", "is '5'; write a whole number of milliseconds, without quotes"),
        ("http.ping_ms", True, "is True; write a whole number of milliseconds, without quotes"),
        ("http.ping_ms", 1.0, "is 1.0; write a whole number of milliseconds, without quotes"),
        ("http.insecure", 1, "is 1; write true or false, without quotes"),
        ("http.insecure", "true", "is 'true'; write true or false, without quotes"),
        ("http.bind", 7601, "is 7601; write a string, in quotes"),
        ("http.cors_origins", [1], 'is [1]; write a list of strings, ["...", "..."]'),
        (
            "node.peers",
            {"a": 1},
            (
                "is {'a': 1}; write a table, { node-1 = \"host:port\", ... }, or a string, "
                '"node-1=host:port,..."'
            ),
        ),
    ],
)
def test_a_file_needs_values_of_the_right_type(name: str, raw: object, says: str) -> None:
    with pytest.raises(InvalidValueError) as refused:
        read_toml(SETTINGS[name], raw)
    assert str(refused.value) == says


@pytest.mark.parametrize("text", ["true", "TRUE", "yes", "on", "1"])
def test_true_has_several_spellings(text: str) -> None:
    assert read_text(SETTINGS["http.insecure"], text) is True


def test_an_empty_text_unsets_a_path() -> None:
    assert read_text(SETTINGS["http.tokens_file"], "") is None


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("localhost:1", Address("localhost", 1)),
        ("node-1.nodes.svc.cluster.local.:7600", Address("node-1.nodes.svc.cluster.local.", 7600)),
        ("[::]:0", Address("::", 0)),
        ("[fe80::1%eth0]:65535", Address("fe80::1%eth0", 65_535)),
        ("0.0.0.0:80", Address("0.0.0.0", 80)),  # noqa: S104 - only parsed
    ],
)
def test_addresses(text: str, address: Address) -> None:
    assert parse_address(text) == address
    assert str(address) == text


@pytest.mark.parametrize(
    "text",
    [
        "", ":1", "a:", "a", "a:65536", "a:-1", "a:1 ", "a b:1", "::1:1", "[a]:1", "[::1]", "[]:1",
        "http://a:1", "10.0.0.256:1", "10.0.0:1", "a:\u0661", "a..b:1", "-a:1", "[::g]:1", "a:1\n",
    ],
)  # fmt: skip
def test_invalid_addresses(text: str) -> None:
    assert parse_address(text) is None


@pytest.mark.parametrize(
    ("host", "is_inside"),
    [
        ("localhost", True), ("127.0.0.1", True), ("127.9.9.9", True), ("::1", True),
        ("0.0.0.0", False), ("::", False), ("10.0.0.1", False), ("localhost.example", False),  # noqa: S104
    ],
)  # fmt: skip
def test_loopback(host: str, is_inside: bool) -> None:
    assert is_loopback(Address(host, 1)) is is_inside


def test_numbers_in_words() -> None:
    assert in_words(SETTINGS["http.request_bytes"], 20 << 20) == "20971520 (20 MiB)"
    assert in_words(SETTINGS["http.drain_ms"], 60_000) == "60000 (1 minute)"
    assert in_words(SETTINGS["http.drain_ms"], 1_500) == "1500"
    assert in_words(SETTINGS["http.connections"], 1024) == "1024"
