"""Kills a node of a test cluster."""

import asyncio

from ritornello_api.dev import LocalCluster


async def kill(cluster: LocalCluster, name: str) -> None:
    await cluster.kill(name)
    await asyncio.sleep(1)
    await cluster.restart(name)
    await cluster.wait_until_ready(name)
