"""Theme names, and their numbers."""

import pytest

import ritornello.sync
from ritornello.common.names import theme_number
from ritornello.testing import LocalServer
from tests.support.waiting import until_sync


def test_a_name_always_has_the_same_number() -> None:
    assert theme_number("ship") == 3_855_989_105  # as in the docs and in other languages
    assert theme_number("7") == 7


@pytest.mark.parametrize("name", ["", "1st", "ship it", "größe", "a" * 101, "-a"])
def test_an_invalid_name_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match="not a valid theme name"):
        theme_number(name)


@pytest.mark.live
def test_a_name_works_wherever_a_number_does(
    ritornello_server: LocalServer, ritornello_sync_client: ritornello.sync.Client
) -> None:
    client = ritornello_sync_client
    created = client.new("ship", key="order-1", after="5m")
    found = client.get(("ship", "order-1"))
    assert (found.id, found.theme_name) == (created.id, "ship")
    ritornello_server.clock.advance(300)
    session = client.acquire("ship", wait=5)
    assert session is not None
    assert session.theme_name == "ship"
    session.remove()


@pytest.mark.live
def test_a_transaction_names_its_themes(ritornello_sync_client: ritornello.sync.Client) -> None:
    client = ritornello_sync_client
    with client.txn() as txn:
        txn.new("ship", b"", after="5m")
    until_sync(lambda: [one.theme_name for one in client.themes()] == ["ship"])


@pytest.mark.live
def test_a_policy_can_be_set_before_the_first_session(
    ritornello_sync_client: ritornello.sync.Client,
) -> None:
    client = ritornello_sync_client
    assert client.theme("pack").policy.backoff == "exponential"
    changed = client.set_policy("pack", repeat_ms=60_000)
    assert changed.policy.backoff == "exponential"
    assert [one.theme_name for one in client.themes()] == ["pack"]
