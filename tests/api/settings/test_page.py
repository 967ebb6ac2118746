"""The documentation's page and the schema agree with the table of settings."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from docs.settings import settings_page
from helm.settings import json_schema
from ritornello_api.settings import GROUPS, SETTINGS, TABLE, build
from ritornello_api.settings.kinds import InvalidValueError, read_toml
from ritornello_api.settings.table import Kind, Setting
from ritornello_cluster import Address
from tests.api.settings.reading import read
from tests.api.settings.values import SETTINGS_WITH_VALUES

PAGE = Path(__file__).parents[3] / "docs" / "settings.md"


def test_the_page_is_made_from_the_table() -> None:
    assert PAGE.read_text(encoding="utf-8") == settings_page(), "run `make docs`"


def test_the_page_has_every_setting_once() -> None:
    rows = re.findall(r"^\| `\w+`<br>`--([\w-]+)`<br>`(\w+)` \|", settings_page(), re.MULTILINE)
    assert rows == [(one.flag.removeprefix("--"), one.variable) for one in TABLE]


def test_rows_have_three_cells() -> None:
    for row in re.findall(r"^\| `\w+`<br>.*$", settings_page(), re.MULTILINE):
        assert len(re.findall(r"(?<!\\)\|", row)) == 4


def test_the_example_of_the_page_works(write: Callable[[str], Path], tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(bytes(range(16)))
    secret.chmod(0o600)
    (example,) = re.findall(r"^```toml\n(.*?)^```", settings_page(), re.MULTILINE | re.DOTALL)
    example = example.replace("/etc/ritornello/secret", str(secret))
    settings = build(read(file=write(example.replace("/var/lib", str(tmp_path)))))
    assert settings.node.bind == Address("10.0.0.1", 7600)
    assert settings.http.cors_origins == ("https://console.example.org",)
    assert settings.warnings == ()


# The schema


def accepts(schema: dict[str, Any], value: Any) -> bool:
    """Validate a value. Only the keywords that our schema uses are supported; others fail."""
    types = {"object": dict, "array": list, "string": str, "boolean": bool, "integer": int}
    for keyword, bound in schema.items():
        match keyword:
            case "type":
                is_right = isinstance(value, types[bound])
                is_right = is_right and (bound == "boolean" or not isinstance(value, bool))
            case "minimum":
                is_right = value >= bound
            case "maximum":
                is_right = value <= bound
            case "multipleOf":
                is_right = value % bound == 0
            case "enum":
                is_right = value in bound
            case "pattern":
                # Unlike a schema's `$`, Python's also matches before a final newline.
                is_right = re.search(bound.replace("$", r"\Z"), value) is not None
            case "minLength":
                is_right = len(value) >= bound
            case "items":
                is_right = all(accepts(bound, one) for one in value)
            case "properties":
                is_right = all(accepts(bound[name], one) for name, one in value.items())
            case "additionalProperties" if bound is False:
                is_right = set(value) <= set(schema["properties"])
            case "additionalProperties":
                is_right = all(accepts(bound, one) for one in value.values())
            case "$schema" | "title" | "description" | "default":
                is_right = True
            case _:
                raise AssertionError(keyword)
        if not is_right:
            return False
    return True


def plain(value: Any) -> Any:
    """The value in JSON."""
    match value:
        case None:
            return ""
        case Address() | Path():
            return str(value)
        case (Address(), *_):
            return ", ".join(map(str, value))
        case tuple():
            return list(value)
        case dict():
            return {name: str(one) for name, one in value.items()}
        case _:
            return value


def test_the_schema_has_every_setting_and_accepts_the_defaults() -> None:
    schema = json_schema()
    assert json.loads(json.dumps(schema)) == schema
    assert list(schema["properties"]) == list(GROUPS)
    defaults: dict[str, dict[str, Any]] = {group: {} for group in GROUPS}
    for setting in TABLE:
        found = schema["properties"][setting.group]["properties"][setting.name]
        assert found["description"] == setting.help
        defaults[setting.group][setting.name] = found.get("default", "")
    assert accepts(schema, defaults)
    assert not accepts(schema, {**defaults, "htp": {}})
    assert not accepts(schema, {**defaults, "http": {"bnd": ""}})


@given(SETTINGS_WITH_VALUES)
def test_the_schema_accepts_every_value(pair: tuple[Setting, Any]) -> None:
    setting, value = pair
    assert accepts(json_schema(), {setting.group: {setting.name: plain(value)}})


HOSTS = st.sampled_from(["localhost", "10.0.0.1", "node-1.nodes.svc.", "[::1]", "[fe80::1%eth0]"])
PORTS = st.one_of(
    st.integers(0, 99_999).map(str), st.integers(65_000, 66_000).map(str), st.from_regex("[0-9]*")
)


@given(HOSTS, PORTS)
@example("localhost", "0")
@example("localhost", "65535")
@example("localhost", "65536")
@example("localhost", "00080")
@example("localhost", "1\r")
def test_the_schema_accepts_the_same_ports_as_the_server(host: str, port: str) -> None:
    for name, value in (("bind", f"{host}:{port}"), ("peers", {"a": f"{host}:{port}"})):
        is_accepted = accepts(json_schema(), {"node": {name: value}})
        try:
            read_toml(SETTINGS[f"node.{name}"], value)
        except InvalidValueError:
            assert not is_accepted
        else:
            # The server strips white space, so the schema must accept the address without it.
            clean = f"{host}:{port.rstrip()}"
            stripped = clean if name == "bind" else {"a": clean}
            assert accepts(json_schema(), {"node": {name: stripped}}) or port.startswith("0")


@pytest.mark.slow
@pytest.mark.parametrize("setting", TABLE, ids=lambda one: one.full_name)
@given(
    value=st.one_of(
        st.booleans(),
        st.integers(),
        st.text(max_size=12),
        st.lists(st.text(max_size=12), max_size=2),
        st.dictionaries(st.text(max_size=5), st.text(max_size=12), max_size=2),
    )
)
@example(value="\n")
def test_the_schema_refuses_values_of_another_type(setting: Setting, value: Any) -> None:
    try:
        read_toml(setting, value)
    except InvalidValueError:
        # A schema cannot check whether addresses are valid and unique, or whether paths are valid.
        if setting.kind not in {Kind.ADDRESS, Kind.PEERS, Kind.PATH} or not isinstance(
            value, (str, dict)
        ):
            assert not accepts(json_schema(), {setting.group: {setting.name: value}})
