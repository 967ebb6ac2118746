"""The gateway between the front end and a real node."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from ritornello_api.node.gateway import Gateway
from ritornello_cluster import Node
from ritornello_cluster.replica import ReplicaSettings
from ritornello_state.operations import New
from tests.cluster.nodes import single_node

pytestmark = pytest.mark.live


async def test_watchers_learn_of_the_start_before_the_first_batch(tmp_path: Path) -> None:
    settings = replace(single_node(tmp_path), replica=ReplicaSettings())  # no early checkpoint
    async with Node(settings) as node:
        await node.submit(New(7))
        await node.submit(New(7))  # also writes that the first one is committed
        node.replica.stop()
    gateway, watcher = Gateway(settings), Mock()
    gateway.watchers.append(watcher)
    await gateway.start()
    await gateway.stop()
    assert [name for name, _, _ in watcher.method_calls[:2]] == ["on_installed", "on_applied"]
