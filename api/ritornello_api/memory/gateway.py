"""The gateway to a node in memory. The front end uses it like the gateway of a real node."""

from collections.abc import Callable

from ritornello_api.memory.node import TIMEOUT_MS, MemoryNode
from ritornello_api.node.gateway import Gateway
from ritornello_cluster.double_queue import DoubleQueue


class MemoryGateway(Gateway):
    """A node in memory, as the front end sees it."""

    timeout_ms = TIMEOUT_MS
    is_ready = True
    reaches_majority = True
    loaded_percent = 100
    journal_waits_s = 0.0
    lag = 0
    outage = ""
    awaited_members = ()
    peer_tls = None

    def __init__(self) -> None:
        self.memory = MemoryNode(self)
        self._attach(self.memory)

    @property
    def _queue(self) -> DoubleQueue:
        return self.memory.queue

    def _listen(self) -> None:
        """Do nothing: there are no other nodes."""

    def relay(self, data: bytes) -> None:
        """Do nothing: there are no other nodes."""

    def watch_log(self, call: Callable[[bytes], object] | None) -> None:
        """Do nothing: there are no other nodes."""

    async def scrub(self) -> None:
        """Do nothing: there are no files."""

    def request_tick(self) -> None:
        """Do nothing: each batch has the current time."""

    def on_outage(self, call: Callable[[], object]) -> None:
        """Do nothing, because a node in memory has no outages."""
