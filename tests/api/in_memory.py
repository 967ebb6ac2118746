"""A server in memory, whose clock a test can move."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ritornello_api.frontend import FrontEnd
from ritornello_api.memory.server import MemoryServer


class Node(MemoryServer):
    """A server in memory, with the attributes that the test clients need."""

    client_ssl = None

    @property
    def front(self) -> FrontEnd:
        return self._server.front


@asynccontextmanager
async def in_memory(*, is_frozen: bool = True) -> AsyncIterator[Node]:
    node = Node()
    await node.start()
    if is_frozen:
        node.freeze()
    try:
        yield node
    finally:
        await node.stop()
