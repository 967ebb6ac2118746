"""A worker in Node, written from docs/protocol.md, ends each session once while nodes fail."""

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from ritornello.errors import SessionNotFound
from ritornello.testing import Cluster
from tests.clients.tools import FOLDER

pytestmark = pytest.mark.needs("npm")

PHASES = {"remove": None, "finish": "done", "park": "parked", "store": "stored"}  # after a verdict
CHUNKS = [b"ship it", b"packed", b"weighed", b"labelled"]
WAIT_S = 90


class Worker:
    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process = process
        self.output = output

    def told(self, event: str, field: str) -> list[Any]:
        lines = self.output.read_text().split("\n")[:-1]
        return [one[field] for one in map(json.loads, lines) if one["event"] == event]

    def wait_until(self, condition: Callable[[], object]) -> None:
        end_s = time.monotonic() + WAIT_S
        while not condition():
            assert self.process.poll() is None, self.output.read_text()
            assert time.monotonic() < end_s, self.output.read_text()
            time.sleep(0.02)


@contextmanager
def working(cluster: Cluster, output: Path) -> Iterator[Worker]:
    command = ["node", FOLDER / "worker.mjs", "ship", *cluster.urls]
    with (
        output.open("w") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file) as process,  # noqa: S603
    ):
        try:
            yield Worker(process, output)
            process.communicate(timeout=WAIT_S)
            assert process.returncode == 0
        finally:
            process.kill()


def test_each_session_ends_exactly_once(tmp_path: Path) -> None:
    keys: list[str] = []

    def survive(fault: Callable[[int], object]) -> int:
        """Cause a fault of the worker's node, while each kind of change waits for its answer."""
        withheld = [cluster.faults.withhold(of=op) for op in ("append", *PHASES)]
        new = [f"{op}-{len(keys)}-{number}" for op in PHASES for number in range(3)]
        keys.extend(new)
        with cluster.sync_client() as client:
            for key in new:
                client.new("ship", "ship it", key=key, after=0)
        worker.wait_until(lambda: set(worker.told("began", "key")) == set(keys))
        worker.wait_until(lambda: all(one.happened for one in withheld))
        unanswered = cluster.faults.drop(of="resume")
        node = worker.told("connected", "node")[-1]
        fault(node)
        worker.wait_until(lambda: len(worker.told("ended", "key")) >= len(keys))
        assert unanswered.happened
        return node

    with (
        Cluster(3, directory=tmp_path, flags=("--http-drain-ms", "20000")) as cluster,
        working(cluster, tmp_path / "events") as worker,
    ):
        cluster.restart(survive(cluster.stop_node))
        cluster.go_on(survive(cluster.pause))
        survive(cluster.kill)

        assert {"draining", "silent", "closed"} <= set(worker.told("left", "why"))
        assert sorted(worker.told("began", "key")) == sorted(keys)
        assert sorted(worker.told("ended", "key")) == sorted(keys)
        with cluster.sync_client() as client:
            for key in keys:
                phase = PHASES[key.partition("-")[0]]
                if phase is None:
                    with pytest.raises(SessionNotFound):
                        client.get(("ship", key))
                    continue
                session = client.get(("ship", key))
                chunks = [b"shipped"] if phase == "done" else CHUNKS
                assert (session.phase, list(session.chunks), session.attempts) == (phase, chunks, 1)
