"""Three nodes of etcd, over gRPC.

The requests are encoded here, because a client in Python would be slower than etcd. The fields of
messages come from etcd's `rpc.proto`.
"""

from collections.abc import Iterable
from contextlib import AsyncExitStack

from benchmarks.peers.peer import DATA, KEY, READ_KEY, Readable, ask, packed
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST

_DATA, _HEADERS, _SETTINGS, _WINDOW_UPDATE = 0, 1, 4, 8
_END_STREAM, _END_HEADERS = 1, 4


def _integer(value: int) -> bytes:
    """A variable-length integer of Protocol Buffers."""
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + _integer(value >> 7)


def _message(*fields: tuple[int, int | bytes]) -> bytes:
    """A message of Protocol Buffers."""
    return b"".join(
        _integer(number << 3) + _integer(value)
        if isinstance(value, int)
        else _integer(number << 3 | 2) + _integer(len(value)) + value
        for number, value in fields
    )


def _frame(kind: int, payload: bytes, flags: int = 0) -> bytes:
    """A frame of HTTP/2. The load generator inserts the stream of requests."""
    return len(payload).to_bytes(3, "big") + bytes([kind, flags, 0, 0, 0, 0]) + payload


def _call(method: str, message: bytes) -> bytes:
    path = f"/etcdserverpb.KV/{method}".encode()
    headers = (  # HPACK: POST, http, then literal fields
        b"\x83\x86\x04"
        + bytes([len(path)])
        + path
        + b"\x01\x09localhost\x0f\x10\x10application/grpc\x00\x02te\x08trailers"
    )
    data = b"\0" + len(message).to_bytes(4, "big") + message
    return packed(
        _frame(_HEADERS, headers, _END_HEADERS) + _frame(_DATA, data, _END_STREAM),
    )


def _put(key: bytes, value: bytes) -> bytes:
    return _message((1, key), (2, value))


def _if(key: bytes, *, exists: bool, then: Iterable[tuple[int, bytes]]) -> bytes:
    """A transaction for a key that exists, or does not exist yet."""
    # Compares the revision that created the key with 0: whether it is greater, or equal.
    compare = _message((1, int(exists)), (2, 1), (3, key), (5, 0))
    return _call("Txn", _message((1, compare), *((2, _message(one)) for one in then)))


class Etcd(Readable):
    name = "etcd"
    module = "etcd"
    program = "etcd"

    async def start(self, stack: AsyncExitStack) -> None:
        ports = free_ports(6)
        self.ports = ports[:3]
        binds = ports[3:]
        peers = [
            f"http://{HOST}:{self.site.route_to(number, bind)}" for number, bind in enumerate(binds)
        ]
        members = ",".join(f"n{number}={url}" for number, url in enumerate(peers))
        commands = []
        for number, (port, bind, peer) in enumerate(zip(self.ports, binds, peers, strict=True)):
            url = f"http://{HOST}:{port}"
            command = (
                f"etcd --name n{number} --data-dir {self.directory}/n{number} --log-level error "
                f"--listen-client-urls {url} --advertise-client-urls {url} "
                f"--listen-peer-urls http://{HOST}:{bind} --initial-advertise-peer-urls {peer} "
                f"--initial-cluster {members} --quota-backend-bytes {8 << 30}"
            )
            commands.append(command.split())
        await self.run(stack, commands)
        await self.first(self._leader)

    def _leader(self) -> int | None:
        for port in self.ports:
            found = ask(port, "/v3/maintenance/status", {})
            if found.get("leader") == found["header"]["member_id"]:
                return port
        return None

    def port(self) -> int:
        return self._leader() or self.ports[0]

    def hello(self, _callers: range) -> bytes:
        window = (1 << 30).to_bytes(4, "big")  # large enough for all answers
        return (
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + _frame(_SETTINGS, b"\0\x04" + window)
            + _frame(_WINDOW_UPDATE, window)
        )

    def read(self, _caller: int) -> list[bytes]:
        return [_call("Range", _message((1, READ_KEY.encode())))]

    def write(self, _caller: int) -> list[bytes]:
        return [_call("Put", _put(KEY, DATA))]

    def lifecycle(self, caller: int) -> list[bytes]:
        """The caller takes its own key, without a search. Each of the five steps is a write."""
        claim = KEY + b"/claim"
        return [
            _if(KEY, exists=False, then=[(2, _put(KEY, DATA))]),
            _if(claim, exists=False, then=[(2, _put(claim, b"caller-%d" % caller))]),
            *[_call("Put", _put(KEY, DATA))] * 2,
            _if(claim, exists=True, then=[(3, _message((1, one))) for one in (KEY, claim)]),
        ]
