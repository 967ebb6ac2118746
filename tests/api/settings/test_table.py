"""The table of settings: names, units, ranges and defaults."""

from pathlib import Path

import pytest

from ritornello_api.settings import GROUPS, SETTINGS, TABLE, build, read_sources
from ritornello_api.settings.build import HttpSettings, OperationSettings
from ritornello_api.settings.kinds import read_text, to_text
from ritornello_api.settings.sources import CONFIG_VARIABLE
from ritornello_api.settings.table import Kind, Setting
from ritornello_cluster import NodeSettings
from ritornello_cluster.replica import ReplicaSettings

EACH = pytest.mark.parametrize("setting", TABLE, ids=lambda one: one.full_name)


def test_names_are_unique() -> None:
    for names in (
        [one.full_name for one in TABLE],
        [one.parameter for one in TABLE],
        [one.flag for one in TABLE],
        [one.variable for one in TABLE] + [CONFIG_VARIABLE],
    ):
        assert len(names) == len(set(names))
    assert {one.group for one in TABLE} == set(GROUPS)


def test_the_three_forms_of_a_name() -> None:
    setting = SETTINGS["http.tls_key_file"]
    assert setting.flag == "--http-tls-key-file"
    assert setting.variable == "RITORNELLO_HTTP_TLS_KEY_FILE"


@EACH
def test_a_default_is_a_valid_value(setting: Setting) -> None:
    assert read_text(setting, to_text(setting.default)) == setting.default


@pytest.mark.slow
@EACH
def test_a_number_has_a_range_and_a_help_is_a_sentence(setting: Setting) -> None:
    assert setting.help[0].isupper()
    assert setting.help.endswith(".")
    assert (setting.kind is Kind.INTEGER) == (setting.minimum is not None)
    assert (setting.kind is Kind.INTEGER) == (setting.maximum is not None)
    assert (setting.kind is Kind.CHOICE) == bool(setting.choices)


@pytest.mark.slow
@EACH
def test_a_secret_is_in_a_file(setting: Setting) -> None:
    words = ("secret", "token", "key", "password")
    if any(word in setting.name.split("_") for word in words):
        assert setting.kind is Kind.PATH
    if setting.holds_secret:
        assert setting.is_file
        assert setting.name.endswith("_file")


def test_the_defaults_are_those_of_the_classes() -> None:
    settings = build(read_sources({}, {}))
    # A node without peers does not wait before it raises its level.
    assert settings.node == NodeSettings(Path("data"), replica=ReplicaSettings(agreement_ms=0))
    assert settings.http == HttpSettings()
    assert settings.operation == OperationSettings()
    assert settings.warnings == ()


# All settings except files, peers and `bind`, which `test_build` covers, and those that need
# each other, which `test_login` covers.
OTHERS = {"peers", "bind", "issuer", "audiences", "header"}
SIMPLE = [one for one in TABLE if not one.is_file and one.name not in OTHERS]


@pytest.mark.parametrize("setting", SIMPLE, ids=lambda one: one.full_name)
def test_every_setting_has_an_effect(setting: Setting, tmp_path: Path) -> None:
    """Any value other than the default changes the built settings."""
    if setting.kind is Kind.INTEGER and isinstance(setting.default, int):
        assert setting.maximum is not None
        value = str(min(setting.default + setting.multiple_of, setting.maximum))
    else:
        value = {
            "node.id": "other",
            "node.data_directory": str(tmp_path),
            "node.cluster_id": "other",
            "http.cors_origins": "*",
            "operation.tracing_endpoint": "http://localhost:1",
        }.get(setting.full_name, setting.choices[-1] if setting.choices else "true")
    settings = build(read_sources({setting.parameter: value}, {}))
    assert settings != build(read_sources({}, {}))
