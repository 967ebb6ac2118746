"""Linearizable reads of etcd, with aetcd, which uses gRPC."""

import aetcd

from benchmarks.peers.peer import DATA, READ_KEY
from ritornello_api.dev import HOST

_KEY = READ_KEY.encode()


class Client:
    async def connect(self, port: int) -> None:
        self._client = aetcd.Client(HOST, port, options={"grpc.enable_http_proxy": 0})
        await self._client.put(_KEY, DATA)

    async def read(self) -> bytes:
        return bytes((await self._client.get(_KEY, serializable=False)).value)
