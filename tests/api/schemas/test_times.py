"""Times and dates mean the same for the client, the server, `new-token` and the file of tokens."""

import re
import time
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner

from ritornello.common.times import seconds_of
from ritornello_api.commands.new_token import new_token_command
from ritornello_api.schemas.times import TIME_PATTERN, duration_ms, until_ms
from ritornello_api.security.errors import FileError
from ritornello_api.security.tokens_file import parse_file
from tests.api.security.files import entry

JANUARY = datetime(2901, 1, 31, tzinfo=UTC)


def expiry(value: str) -> datetime:
    content = entry("rit_" + "x" * 43, "a", '["read"]', f"expires = {value}")
    [token] = parse_file("tokens.toml", content.encode()).tokens.values()
    return datetime.fromtimestamp(token.expires_s, UTC)


@pytest.mark.parametrize(
    "text",
    [
        "90",
        ".5",
        "1e3",
        " 5m ",
        "5  m",
        ".5h",
        "1h  30m",
        "2 Days",
        "1m30s500ms",
        "5 months",
        "1h30",
        "5\N{NO-BREAK SPACE}min",
        "1H30M",
        "5M30S",
        "-5",
        "0.30000000000000004s",
        "86400000000ms",
        "10000101",
        "31536000",
        "20270101s",
    ],
)
def test_client_and_server_read_the_same_durations(text: str) -> None:
    try:
        expected = round(seconds_of(text, "after") * 1000)
    except ValueError:
        expected = None
    assert until_ms(text) == expected


@pytest.mark.parametrize("seconds", [2.5, 1e-05, 1e100])
def test_the_openapi_pattern_allows_a_printed_float(seconds: float) -> None:
    assert re.fullmatch(TIME_PATTERN, str(seconds))


@pytest.mark.parametrize(
    "text",
    [
        "2901-01-31T00:00Z",
        " 2901-01-31T01:00+01:00 ",
        "2901-01-31t00:00:00z",
        "2901-01-31 01:00:00 +0100",
        "29010131T000000Z",
    ],
)
def test_client_and_server_read_the_same_dates(text: str) -> None:
    left_s = JANUARY.timestamp() - time.time()
    assert seconds_of(text, "after") == pytest.approx(left_s, abs=10)
    assert until_ms(text) == pytest.approx(1000 * left_s, abs=10_000)


@pytest.mark.parametrize("text", ["2901-01-31", "20270101", " 20270101 ", "20270101T0900"])
def test_client_and_server_refuse_a_date_without_a_time_zone(text: str) -> None:
    with pytest.raises(ValueError, match="no time zone"):
        seconds_of(text, "after")
    assert (until_ms(text), duration_ms(text)) == (None, None)


@pytest.mark.parametrize("text", ["202701010900", "20270101090000"])
def test_a_date_and_time_in_digits_are_not_seconds(text: str) -> None:
    with pytest.raises(ValueError, match=r"not a time|no time zone"):
        seconds_of(text, "after")
    assert until_ms(text) is None


@pytest.mark.parametrize(
    "text",
    [
        "2901-01-31",
        "29010131",
        " 29010131 ",
        "2901-01-31T00:00:00Z",
        "2901-01-31T00:00Z",
        "2901-01-31 00:00:00",
        "2901-01-31 02:00+02:00",
        " 2901-01-30t23:00:00.0-01:00 ",
    ],
)
def test_a_token_expires_at_the_same_time_in_the_file_and_in_new_token(text: str) -> None:
    made = CliRunner().invoke(new_token_command, ["--name", "a", "--expires", text]).stdout
    assert "expires = 2901-01-31T00:00:00Z\n" in made
    _, _, printed = made.strip().partition("expires = ")
    assert expiry(f'"{text}"') == expiry(printed) == JANUARY


@pytest.mark.parametrize(
    "value", ["2901-01-31", "2901-01-31T00:00:00", "2901-01-31T01:00:00+01:00"]
)
def test_dates_of_toml_need_no_quotes(value: str) -> None:
    assert expiry(value) == JANUARY


@pytest.mark.parametrize(
    "value",
    [
        '"90d"',
        '"2901-02-30"',
        '"2901-1-31"',
        '""',
        "2901",
        "07:32:00",
        '"0001-01-01T00:00+14:00"',
        '"2901-01-31 18.30"',
        '"2901-01-31+01:00"',
    ],
)
def test_an_invalid_expiry_is_refused_with_the_valid_forms(value: str) -> None:
    with pytest.raises(FileError, match="not a date; write a date such as 2030-01-31 or 2030-"):
        expiry(value)
