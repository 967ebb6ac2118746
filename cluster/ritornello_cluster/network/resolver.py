"""Host name lookups that do not delay process exit.

The event loop's own `getaddrinfo` runs in a thread that Python joins when the process exits. If no
name server answers, the process would hang until the resolver times out, for half a minute or more.
"""

import asyncio
import contextlib
import socket
import threading
from concurrent.futures import Future
from ipaddress import IPv4Address
from typing import Any

from ritornello_cluster.network.settings import Address

AddressInfo = tuple[Any, Any, int, str, Any]  # one entry that `getaddrinfo` returns


def look_up(address: Address) -> asyncio.Future[list[AddressInfo]]:
    """Resolve a host name in a daemon thread."""
    lookup: Future[list[AddressInfo]] = Future()
    lookup.set_running_or_notify_cancel()  # a lookup cannot be cancelled
    with contextlib.suppress(ValueError):
        # An IPv4 address needs no lookup. On a busy machine, a thread can take 0.1 s to start, and
        # the event loop waits for it.
        host = str(IPv4Address(address.host))
        lookup.set_result([(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, address.port))])
        return asyncio.wrap_future(lookup)

    def resolve() -> None:
        try:
            lookup.set_result(socket.getaddrinfo(*address, type=socket.SOCK_STREAM))
        except Exception as error:  # noqa: BLE001 - the future raises it
            lookup.set_exception(error)

    threading.Thread(target=resolve, name="names", daemon=True).start()
    return asyncio.wrap_future(lookup)
