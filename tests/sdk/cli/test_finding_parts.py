"""`ritornello sessions find --part`."""

import pytest

from ritornello.sync import Client
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


def test_sessions_are_found_by_a_part_of_their_key(
    shell: Shell, client: Client, theme: int
) -> None:
    for key in ("Parcel-1", "no-parcel-2", "letter-3"):
        client.new(theme, key=key, after=60)
    found = shell.good("sessions", "find", "--part", "parcel")
    assert [row[2] for row in found.rows] == ["Parcel-1", "no-parcel-2"]
    missing = shell("sessions", "find", "--part", "parcels")
    assert "no session has a key that contains parcels" in missing.errors
