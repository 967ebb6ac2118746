"""Three nodes of Ritornello with default settings, over WebSockets, one request per frame."""

import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.peers.peer import DATA, READ_KEY, TAG, Readable, Site, ask, packed
from ritornello_api.dev import HOST, LocalCluster
from ritornello_api.dev.local_cluster import LocalNode

STORED_THEME = 1  # no worker takes its sessions

_HOURS = 36_000


def _request(caller: int, op: str, **fields: Any) -> bytes:  # noqa: ANN401 - any field
    return msgspec.msgpack.encode({"seq": caller, "op": op, **fields})


def _held(caller: int, op: str, **fields: Any) -> bytes:  # noqa: ANN401 - any field
    """A request about the session that the caller holds. `TAG` has its fields `id` and `epoch`."""
    request = _request(caller, op, **fields)
    return packed(bytes([request[0] + 2]) + request[1:] + TAG)  # two more fields in the object


class _Cluster(LocalCluster):
    """Three nodes of the build that an interpreter has."""

    def __init__(self, directory: Path, python: str, site: Site, flags: Sequence[str]) -> None:
        super().__init__(
            directory, nodes=3, http_port=0, arguments=flags, on_line=self._keep, restarts=False
        )
        self._python = python
        self._site = site
        self.log_lines: list[str] = []

    def _keep(self, _node: str, line: str) -> None:
        self.log_lines.append(line)

    def command(self, node: LocalNode) -> list[str]:
        arguments = super().command(node)[1:]
        arguments[arguments.index("--node-peers") + 1] = ",".join(
            f"{member.name}={HOST}:{self._site.route_to(number, member.peer_port)}"
            for number, member in enumerate(self.nodes.values())
        )
        launcher = self._site.launcher(list(self.nodes).index(node.name))
        return [*launcher, self._python, *arguments, "--node-bind", f"{HOST}:{node.peer_port}"]


class Ritornello(Readable):
    name = "Ritornello"
    module = "ritornello"
    program = sys.executable

    def __init__(
        self,
        directory: Path,
        python: str | None = None,
        site: Site | None = None,
        flags: Sequence[str] = (),
    ) -> None:
        super().__init__(directory, site)
        self.cluster = _Cluster(directory, python or sys.executable, self.site, flags)

    @classmethod
    def version(cls) -> str:
        return version("ritornello-server")

    async def start(self, stack: AsyncExitStack) -> None:
        cluster = self.cluster
        await stack.enter_async_context(cluster)
        await cluster.wait_until_ready()
        self.ports = [node.http_port for node in cluster.nodes.values()]
        self._nodes = [one.process for one in cluster.nodes.values() if one.process]

    def port(self) -> int:
        nodes = self.cluster.nodes
        leader = ask(nodes["node-1"].http_port, "/v1/cluster")["leader"]
        return nodes[leader or "node-1"].http_port

    def hello(self, _callers: range) -> bytes:
        return (
            b"GET /v1/operate HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n"
            b"Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
            b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: ritornello.msgpack.v1\r\n\r\n"
        )

    def read(self, caller: int) -> list[bytes]:
        return [packed(_request(caller, "get", theme=STORED_THEME, key=READ_KEY))]

    def write(self, caller: int) -> list[bytes]:
        return [packed(_request(caller, "new", theme=STORED_THEME, data=DATA, repeat_after=_HOURS))]

    def lifecycle(self, caller: int) -> list[bytes]:
        append = _held(caller, "append", data=DATA)
        return [
            packed(_request(caller, "new", theme=2, data=DATA, repeat_after=0)),
            packed(_request(caller, "acquire", themes=[2], count=1, wait=5)),
            append,
            append,
            _held(caller, "remove"),
        ]
