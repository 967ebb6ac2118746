"""Invalid arguments are refused before a request is sent, with a hint about valid ones."""

import time

import pytest

from ritornello.sync import Client
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.outcomes import refusal

pytestmark = pytest.mark.live


@pytest.mark.parametrize("value", ["", ",", " "])
def test_an_empty_address_is_refused(shell: Shell, value: str) -> None:
    """An unset variable in a script must not select the default cluster."""
    assert "http://127.0.0.1:7601" in refusal(shell, "--url", value, "status", url="")


@pytest.mark.parametrize(
    "value",
    ["nonsense://", "http://nonsense:", "http://a:99999", "http://a:0", "a..b", "a" * 70],
)
def test_an_invalid_address_is_refused(shell: Shell, value: str) -> None:
    assert "is not a valid address" in refusal(shell, "--url", value, "status", url="")


@pytest.mark.parametrize(
    "words",
    [
        ("--timeout", "nan", "status"),
        ("--timeout", "inf", "status"),
        ("top", "--every", "nan"),
        ("new", "7", "--after", "1,5"),
        ("bench", "--seconds", "nan"),
        ("bench", "--warm-up", "inf"),
        ("work", "7", "--grace", "nan", "--", "true"),
        ("work", "7", "--handler-timeout", "inf", "--", "true"),
    ],
    ids=" ".join,
)
def test_invalid_times_are_refused(shell: Shell, words: tuple[str, ...]) -> None:
    assert "write seconds, such as 90" in refusal(shell, *words)


def test_a_time_may_have_a_unit(shell: Shell, client: Client, theme: int) -> None:
    created = shell.good("new", theme, "--after", "1.5h").out.strip()
    due_s = client.get(created).due_ms / 1000 - time.time()
    assert 5_300 < due_s < 5_500


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("lease_mz=1", "there is no setting 'lease_mz'; use one of repeat_ms, backoff"),
        ("=5", "there is no setting ''"),
        # Parameters of `set_policy` that are not settings.
        ("theme=5", "there is no setting 'theme'"),
        ("timeout=5", "there is no setting 'timeout'"),
        ("self=5", "there is no setting 'self'"),
        ("max_attempts=", "max_attempts must be a whole number"),
        ("max_attempts=5m", "max_attempts must be a whole number"),
        ("repeat_ms=1.5", "repeat_ms must be a whole number"),
        ("max_attempts=--5", "max_attempts must be a whole number"),
        ("max_attempts=\N{SUPERSCRIPT TWO}", "max_attempts must be a whole number"),
        ("max_attempts=\N{ARABIC-INDIC DIGIT THREE}", "max_attempts must be a whole number"),
        ("max_attempts=99999999999999999999999", "max_attempts must be a whole number"),
    ],
)
def test_invalid_settings_of_a_policy_are_refused(
    shell: Shell, client: Client, theme: int, setting: str, message: str
) -> None:
    before = client.theme(theme).policy
    assert message in refusal(shell, "themes", "policy", theme, setting)
    assert client.theme(theme).policy == before


def test_a_setting_that_is_given_twice_is_refused(shell: Shell, theme: int) -> None:
    errors = refusal(shell, "themes", "policy", theme, "max_attempts=5", "max_attempts=6")
    assert "max_attempts is set twice" in errors


def test_data_may_be_any_bytes_but_names_are_text(shell: Shell, client: Client, theme: int) -> None:
    raw = b"\xff\xfe".decode(errors="surrogateescape")  # invalid UTF-8, as in `sys.argv`
    ((session_id,),) = shell.good("new", theme, "--data", raw).rows
    assert client.get(session_id).data == b"\xff\xfe"
    for words in (
        ("new", theme, "--key", raw),
        ("sessions", "show", f"{theme}/{raw}"),
        ("sessions", "list", theme, "--key-prefix", raw),
        ("sessions", "park", session_id, "--reason", raw),
    ):
        assert "it is not UTF-8" in refusal(shell, *words)


def test_a_theme_is_a_number_or_a_name(shell: Shell, client: Client) -> None:
    ((created,),) = shell.good("new", "ship", "--key", "k").rows
    assert client.get(("ship", "k")).id == created
    shell.good("sessions", "remove", "ship/k")
    for name in ("7th/k", "/k", "\N{SUPERSCRIPT TWO}/k"):
        assert "is not a valid THEME/KEY" in refusal(shell, "sessions", "show", name)


def test_a_global_option_after_the_command_is_refused(shell: Shell) -> None:
    for words in (("status", "--json"), ("sessions", "list", "7", "--timeout", "3")):
        result = shell(*words)
        assert (result.status, result.out) == (2, ""), result
        (option,) = (one for one in words if one.startswith("--"))
        assert f"{option} must be before the command: ritornello {option}" in result.errors
    assert "No such option" in shell("status", "--jason").errors
