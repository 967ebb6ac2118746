"""Host name lookups that do not delay the end of a program.

The event loop's own `getaddrinfo` runs in a thread that Python joins when the program ends. If no
name server answers, the program would hang until the lookup times out, for 10 seconds or more.
"""

import socket
from functools import partial
from typing import Any, cast

from aiohttp import ThreadedResolver

from ritornello.transport.thread import run_in_thread


class _Lookups:
    """The lookups of an event loop, but in threads that Python does not join."""

    async def getaddrinfo(self, host: str, port: int, **hints: Any) -> Any:  # noqa: ANN401 - the types are those of `socket`
        return await run_in_thread(partial(socket.getaddrinfo, host, port, **hints))

    async def getnameinfo(self, address: Any, flags: int) -> Any:  # noqa: ANN401 - the types are those of `socket`
        return await run_in_thread(partial(socket.getnameinfo, address, flags))


def new_resolver() -> ThreadedResolver:
    """Create a resolver for aiohttp, which calls only the two lookups of its loop."""
    return ThreadedResolver(cast("Any", _Lookups()))
