"""The server in memory: the front end of a real server, and a node in memory.

It answers like a real server. The docstring of `ritornello_api.memory` lists the differences.
"""

import asyncio
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from ritornello_api.memory.gateway import MemoryGateway
from ritornello_api.memory.node import NODE_ID
from ritornello_api.process.descriptors import connections_of
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.server import Server
from ritornello_api.settings.build import HttpSettings, ServerSettings
from ritornello_api.websocket.connection import Connection
from ritornello_cluster import Address, NodeSettings
from ritornello_state.transitions import Phase

_HTTP = HttpSettings(bind=Address("127.0.0.1", 0), drain_ms=0, leave_min_ms=0)
_PENDING = (Phase.READY, Phase.STORED, Phase.WAITING)
_NOWHERE = Path("a server in memory writes nothing")


class MemoryServer:
    """A server on a free port of this machine. Use it on one event loop, and start it once."""

    def __init__(self) -> None:
        self._gateway = MemoryGateway()
        # A shell of macOS allows only 256 open files, so each test would warn of that limit.
        http = replace(_HTTP, connections=connections_of(_HTTP.connections, warns=False))
        # `Server` also creates a real node, which is never started, and touches no files.
        self._server = Server(ServerSettings(NodeSettings(_NOWHERE, node_id=NODE_ID), http))
        self._server.gateway = self._gateway
        self._running: asyncio.Task[ExitStatus] | None = None

    async def start(self) -> None:
        """Start to serve. Raises OSError if it cannot listen."""
        await self._server.start()
        self._running = asyncio.ensure_future(self._server.run())

    async def stop(self) -> None:
        """Stop like a real server, which stores the sessions of its consumers."""
        if self._running is not None:
            self._server.leave(ExitStatus.STOPPED, "its test is over")
            await self._running

    @property
    def url(self) -> str:
        """The address for requests."""
        host, port = self._server.addresses[0]
        return f"http://{host}:{port}"

    # Time

    @property
    def now_ms(self) -> int:
        """The cluster's time, since 1970."""
        return self._gateway.memory.clock.now_ms

    async def advance(self, seconds: float, *, heartbeats: bool = True) -> None:
        """Move the clock forward, and wait until its effects are applied and answers are sent.

        Connected consumers send heartbeats meanwhile, unless `heartbeats` is False.
        """
        await self._gateway.memory.advance(
            round(seconds * 1000), self._consumer_names if heartbeats else None
        )

    def next_ms(self, themes: Collection[int], besides: str = "") -> int | None:
        """The next time at which a worker of these themes has work: now, or a due time.

        None if no session will ever become due. A session with the key `besides` is ignored until
        it is due.
        """
        if any(map(self._server.front.waiters.has_open_offer, themes)):
            return self.now_ms

        # Tests poll this method, so avoid reading all sessions while the counts decide.
        machine = self._gateway.memory.machine
        records = [*filter(None, map(machine.theme, themes))]
        if any(theme.can_serve or theme.counts[Phase.ACTIVE] for theme in records):
            return self.now_ms
        if not any(theme.counts[phase] for theme in records for phase in _PENDING):
            return None

        never_ms = machine.limits.repeat_after_ms  # sessions that wait for ever have this delay
        due_times_ms: list[int] = []

        for session in machine.sessions():
            if session.theme.theme_id not in themes:
                continue
            match session.phase:
                case Phase.READY if session.theme.paused or session.theme.overflows:
                    pass
                case Phase.READY if session.theme.groups.is_behind(
                    session.group, session.session_id
                ):
                    pass
                case Phase.READY if session.theme.throttled_until_ms:
                    due_times_ms.append(session.theme.throttled_until_ms)
                case Phase.READY if not session.theme.groups.is_paused(session.group):
                    until_ms = session.theme.groups.throttled_until_ms(session.group)
                    if not until_ms:
                        return self.now_ms
                    due_times_ms.append(until_ms)
                case Phase.STORED | Phase.WAITING:
                    is_due = session.due_ms <= self.now_ms
                    is_ignored = session.key == besides.encode()
                    is_for_ever = session.due_ms - session.updated_ms >= never_ms
                    if is_due or not (is_ignored or is_for_ever):
                        due_times_ms.append(session.due_ms)
                case _:
                    pass
        return min(due_times_ms, default=None)

    def freeze(self) -> None:
        """Stop the clock, so that only `advance` moves it."""
        self._gateway.memory.clock.stop()

    def go_on(self) -> None:
        """Let the clock run again."""
        self._gateway.memory.clock.go_on()

    def _consumer_names(self) -> list[bytes]:
        """The names of all connected consumers."""
        connections = self._server.front.connections
        return [
            connection.name.encode()
            for connection in connections
            if isinstance(connection, Connection)
        ]
