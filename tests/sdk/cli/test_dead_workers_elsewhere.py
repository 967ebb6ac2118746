"""The sessions of dead workers are stored only in the cluster of the dead connection."""

import socket

import pytest

import ritornello.sync
from ritornello.app.dead_workers import Loss, take_over
from ritornello.cli.processes.supervisor import WorkerProcess
from ritornello.testing import LocalServer
from ritornello.transport.core import process

pytestmark = pytest.mark.live


def test_a_connection_to_another_cluster_with_the_same_name_is_ignored(
    ritornello_server: LocalServer,
) -> None:
    reading, writing = socket.socketpair()
    with reading, writing, ritornello_server.sync_client() as client:
        WorkerProcess(1, writing)
        try:
            session = client.new("pack", b"1")
        finally:
            process.on_connected = None
        # Each client of this process reports here, also one that an earlier test is still closing.
        reports = [line.split() for line in reading.recv(10_000).decode().splitlines()]
        [(_, name, addresses)] = [one for one in reports if one[-1] == ritornello_server.url]
        app = ritornello.sync.App(ritornello_server.url)
        with ritornello_server.sync_client() as reader:
            take_over(app._parts, Loss([f"{name} http://127.0.0.1:9"], "the worker was killed"))
            assert reader.get(session.id).phase == "active"
            take_over(app._parts, Loss([f"{name} {addresses}"], "the worker was killed"))
            assert reader.get(session.id).phase == "ready"
