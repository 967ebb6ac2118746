import asyncio
import socket
from typing import Any

import pytest

from ritornello.testing.ports import free_ports
from ritornello_cluster import Address
from ritornello_cluster.network.errors import BindError
from ritornello_cluster.network.listening import listen
from ritornello_cluster.network.settings import Bind

pytestmark = pytest.mark.live


async def hosts(bind: Bind) -> list[str]:
    """The hosts that `bind` listens on. All of them must use the same port."""
    sockets = await listen(bind, 8)
    try:
        assert len({one.getsockname()[1] for one in sockets}) == 1
        return sorted(one.getsockname()[0] for one in sockets)
    finally:
        for one in sockets:
            one.close()


async def test_the_ipv6_wildcard_listens_on_ipv4_too() -> None:
    everywhere = ["0.0.0.0"] + ["::"] * socket.has_dualstack_ipv6()  # noqa: S104 - for a moment
    assert await hosts(Address("::", 0)) == everywhere


async def test_duplicate_addresses_are_bound_once() -> None:
    (port,) = free_ports(1)
    both = Address("127.0.0.2", port), Address("127.0.0.1", port)
    assert await hosts((*both, both[0])) == ["127.0.0.1", "127.0.0.2"]


async def test_addresses_of_other_machines_are_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = ["192.0.2.1"]  # reserved for documentation

    async def getaddrinfo(_host: str, port: int, **_: object) -> list[tuple[Any, ...]]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (one, port)) for one in found]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
    with pytest.raises(BindError, match="'a-name' port 0"):
        await hosts(Address("a-name", 0))
    found.append("127.0.0.1")
    assert await hosts(Address("a-name", 0)) == ["127.0.0.1"]
