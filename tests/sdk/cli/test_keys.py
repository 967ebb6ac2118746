"""Keys are printed as they are, unless they would control the terminal."""

import pytest

from ritornello.sync import Client
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


KEYS = [
    "山田\N{IDEOGRAPHIC SPACE}太郎",
    "10\N{NO-BREAK SPACE}000\N{NARROW NO-BREAK SPACE}€",
    "\N{WOMAN}\N{ZERO WIDTH JOINER}\N{ROCKET}",
    "a\N{ZERO WIDTH NON-JOINER}b\N{SOFT HYPHEN}c\N{RIGHT-TO-LEFT MARK}",
    "\U0001fae9",  # an emoji that is newer than some versions of Python
]


@pytest.mark.parametrize(
    ("key", "shown"),
    [*zip(KEYS, KEYS, strict=True), ("a\n\x1b\x9b\u2028\u202e\u2067b", "a" + "\ufffd" * 6 + "b")],
)
def test_a_key_is_printed(shell: Shell, client: Client, theme: int, key: str, shown: str) -> None:
    client.new(theme, "x", key=key, after=0)
    (row,) = shell.good("sessions", "list", theme).rows
    assert shown in row
