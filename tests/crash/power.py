"""Mounts a file system for each node, and cuts their power."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.crash.disks import Disk
from tests.crash.processes import NAMES, Cluster

SIZE_MIB = 128


@contextmanager
def mounted(directory: Path, names: Sequence[str] = NAMES) -> Iterator[dict[str, Disk]]:
    """A disk for each node."""
    with ExitStack() as stack:
        disks = {}
        for name in names:
            disks[name] = disk = Disk(directory / f"{name}.img", directory / name, SIZE_MIB)
            stack.callback(disk.remove)
        yield disks


async def cut_power(cluster: Cluster, disks: Sequence[Disk]) -> None:
    """Cut the power of all disks, kill the processes, and mount the disks again."""
    for server in cluster:
        server.expect_exit()  # the node may exit when its disk fails, before the kill
    for disk in disks:
        disk.cut_power()
    for server in cluster:
        server.kill()
    for server in cluster:
        await server.wait_ended()
    for disk in disks:
        disk.detach()
    for disk in disks:
        disk.attach()
