"""Records a killed cluster of an earlier commit, for `test_clusters.py`:

    .venv/bin/python -m tests.formats.write_cluster 6336c95 tests/formats/clusters/level-11

The three disks are named after what they have:

* `ahead`: the leader's, with a last entry that was never committed;
* `whole`: all acknowledged entries;
* `behind`: only the first entries. With `--snapshot`, the others' logs no longer reach it.

With `--begun-by`, an older commit creates the cluster, which keeps that level as if it were held.

`expected.json` has what the earlier commit reported after the last acknowledged entry.
"""

import argparse
import asyncio
import json
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from ritornello_state import Cause
from ritornello_state.operations import Acquire, Append, Cancel, New, Remove, Store
from ritornello_state.records import UNSTARTED
from tests.crash.history import WORK
from tests.crash.processes import LONG_LOG_BYTES, Cluster, Server
from tests.formats.clusters import UNCOMMITTED
from tests.support.archives import pack, unpack_commit

_PARTS = ("api", "cluster", "sdk", "state", "tests")
_HOUR_MS = 3_600_000
_PADDING = 99  # the theme of the sessions that only fill the log


async def submit(server: Server, operation):
    """The result of an operation as plain values, or None if it was refused."""
    answered = asyncio.get_running_loop().create_future()
    server.submit(operation, answered.set_result)
    answer = await answered
    assert answer.get("outcome") != "unknown", answer
    return answer.get("result")


async def new(server: Server, data: bytes) -> None:
    assert await submit(server, New(WORK, data, data, repeat_after_ms=0))


async def acquire(server: Server) -> tuple[int, int]:
    """The id and the epoch of the next session."""
    before = {id: epoch for id, epoch, _ in (await dump(server))["work"]}
    assert await submit(server, Acquire((WORK,)))
    ((id, epoch),) = [one[:2] for one in (await dump(server))["work"] if one[1] != before[one[0]]]
    return id, epoch


async def dump(server: Server):
    return await server.request("dump", timeout_ms=10_000)


async def write_tail(leader: Server) -> None:
    """Write entries whose results differ by today's rules."""
    # Below level 12, an interrupted session goes to the back of its queue.
    await submit(leader, Store(*await acquire(leader), 0, Cause.SHUTDOWN))
    held = await acquire(leader)
    assert await submit(leader, Append(*held, b"appended"))
    assert await submit(leader, Remove(*held))

    # Below level 14, a hand-back with a delay is an ordinary shutdown, or is refused.
    await submit(leader, Store(*await acquire(leader), _HOUR_MS, Cause.SHUTDOWN, UNSTARTED))

    # A refused operation is in the log too. From level 15 on, the Store would remove the job.
    id, epoch = await acquire(leader)
    assert await submit(leader, Cancel(id)) is None
    assert await submit(leader, Store(id, epoch, _HOUR_MS))


async def record(cluster: Cluster, *, needs_snapshot: bool):
    await cluster.start()
    await cluster.settle()
    for number in range(3):
        await new(cluster.leader, b"first-%d" % number)
    await cluster.settle()
    await asyncio.sleep(1)  # for a checkpoint
    behind = cluster.followers[0]
    behind.kill()
    others = [server for server in cluster if server is not behind]

    for _ in range(400 * needs_snapshot):
        await submit(cluster.leader, New(_PADDING, b"padding", bytes(2000), repeat_after_ms=0))
    for number in range(3):
        await new(cluster.leader, b"second-%d" % number)

    # No checkpoint may cover the tail.
    for server in others:
        await server.stop()
        log_bytes = {"log_bytes": LONG_LOG_BYTES // 2, "log_bytes_max": LONG_LOG_BYTES}
        server.arguments = replace(server.arguments, checkpoint_ms=_HOUR_MS, **log_bytes)
    for server in others:
        await server.start()
    for server in others:
        await server.wait_started()
        await cluster.wait_caught_up(server)
    ahead = cluster.leader
    (whole,) = set(others) - {ahead}
    await write_tail(ahead)
    reported = await dump(ahead)

    whole.kill()
    await whole.wait_ended()
    ahead.submit(New(WORK, None, UNCOMMITTED, repeat_after_ms=_HOUR_MS), lambda _: None)
    await asyncio.sleep(0.2)  # for the leader's disk
    return {
        "nodes": {"ahead": ahead.name, "whole": whole.name, "behind": behind.name},
        **{name: reported[name] for name in ("applied_index", "digest", "work")},
    }


async def run(first: Path, source: Path, disks: Path, *, needs_snapshot: bool):
    async with Cluster(disks) as cluster:
        for server in cluster:
            server.root = first
        await cluster.start()
        await cluster.settle()
        # The level would rise only after a minute with all nodes.
        for server in cluster:
            await server.stop()
            server.root = source
        return await record(cluster, needs_snapshot=needs_snapshot)


def write(commit: str, folder: Path, *, begun_by: str | None, needs_snapshot: bool) -> None:
    with TemporaryDirectory() as name:
        first, source, disks = (Path(name) / part for part in ("first", "source", "disks"))
        unpack_commit(begun_by or commit, first, *_PARTS)
        unpack_commit(commit, source, *_PARTS)
        expected = asyncio.run(run(first, source, disks, needs_snapshot=needs_snapshot))
        folder.mkdir(parents=True)
        pack([disks / node for node in expected["nodes"].values()], folder / "data.tar.xz")
    text = json.dumps({"commit": commit, **expected}, sort_keys=True)
    (folder / "expected.json").write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("commit")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--begun-by")
    parser.add_argument("--snapshot", action="store_true", dest="needs_snapshot")
    write(**vars(parser.parse_args()))
