"""Clients and apps without an address use the environment."""

from pathlib import Path

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import Unauthenticated
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server


@pytest.mark.live
def test_a_client_without_an_address_uses_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = new_token()
    with in_a_thread(server(tmp_path, tokens=entry(token))) as node:
        monkeypatch.setenv("RITORNELLO_URL", f" {node.url}/,{node.url}")
        monkeypatch.setenv("RITORNELLO_TOKEN", token)
        with ritornello.sync.Client() as client:
            client.new("pack", after=0)
        # The token in the environment may be for another cluster.
        with ritornello.sync.Client(node.url) as client, pytest.raises(Unauthenticated):
            client.new("pack", after=0)


@pytest.mark.parametrize("make", [ritornello.Client, ritornello.sync.Client], ids=["async", "sync"])
def test_an_invalid_address_in_the_environment_is_refused(
    make: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RITORNELLO_URL", "ftp://node-1")
    with pytest.raises(ValueError, match="'ftp://node-1' is not a valid address"):
        make()
    monkeypatch.setenv("RITORNELLO_URL", "")
    make()  # the server on this machine
    monkeypatch.setenv("RITORNELLO_TOKEN", "two lines\n")
    with pytest.raises(ValueError, match="RITORNELLO_TOKEN contains no token: a token is a line"):
        make()
