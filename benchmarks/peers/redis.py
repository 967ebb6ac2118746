"""A primary and two replicas of Redis, without Sentinel."""

import socket
from contextlib import AsyncExitStack

from benchmarks.peers.peer import DATA, KEY, TAG, Peer, packed
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST

_SETTINGS = (
    "--appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0 "
    "--repl-diskless-sync-delay 0"
)


def encode_command(*words: bytes) -> bytes:
    """A command (RESP). `TAG` stands for a whole word with its size."""
    sized = (one if one == TAG else b"$%d\r\n%s\r\n" % (len(one), one) for one in words)
    return b"*%d\r\n%s" % (len(words), b"".join(sized))


def _durable(*commands: bytes) -> bytes:
    """Commands that are answered when a replica has them, too."""
    answers = len(commands) + 1
    return packed(b"".join(commands) + encode_command(b"WAIT", b"1", b"0"), answers)


class Redis(Peer):
    name = "Redis"
    module = "redis"
    program = "redis-server"
    connections_max = 1_000_000  # WAIT blocks a connection, so each caller has its own

    async def start(self, stack: AsyncExitStack) -> None:
        ports = free_ports(3)
        self._port = ports[0]
        commands = []
        for port in ports:
            directory = self.directory / str(port)
            directory.mkdir()
            command = f"redis-server --bind {HOST} --port {port} --dir {directory} {_SETTINGS}"
            follows = ["--replicaof", HOST, str(self._port)] if port != self._port else []
            commands.append([*command.split(), "--save", "", *follows])
        await self.run(stack, commands)
        await self.first(self._has_replicas)

    def _has_replicas(self) -> bool | None:
        with socket.create_connection((HOST, self._port), 5) as link:
            link.sendall(b"INFO replication\r\n")
            return link.recv(65536).count(b"state=online") == 2 or None

    def port(self) -> int:
        return self._port

    def hello(self, _callers: range) -> bytes:
        return encode_command(b"XGROUP", b"CREATE", b"work", b"all", b"$", b"MKSTREAM")

    def write(self, _caller: int) -> list[bytes]:
        return [_durable(encode_command(b"SET", KEY, DATA))]

    def lifecycle(self, caller: int) -> list[bytes]:
        group = (b"GROUP", b"all", b"caller-%d" % caller)
        append = _durable(encode_command(b"APPEND", TAG, DATA))
        return [
            _durable(encode_command(b"XADD", b"work", b"*", b"data", DATA)),
            _durable(
                encode_command(b"XREADGROUP", *group, b"COUNT", b"1", b"STREAMS", b"work", b">")
            ),
            append,
            append,
            _durable(
                encode_command(b"MULTI"),
                encode_command(b"XACK", b"work", b"all", TAG),
                encode_command(b"XDEL", b"work", TAG),
                encode_command(b"DEL", TAG),
                encode_command(b"EXEC"),
            ),
        ]
