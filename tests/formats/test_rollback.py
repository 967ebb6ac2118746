"""While a cluster holds its level, its nodes and workers can be rolled back, with runs open."""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

import ritornello
import ritornello.testing
from ritornello.errors import RitornelloError
from ritornello_api.process.statuses import ExitStatus
from ritornello_cluster.storage.state_schema import FORMAT_VERSION
from tests.api.servers import server
from tests.crash.test_upgrades import source
from tests.formats import mixed
from tests.formats.mixed import GATES, Shop

pytestmark = pytest.mark.needs("history")

LEVELS = {"d4861e5": 5, "db40ddb": 7}
NODES = 1  # tests/crash/test_upgrades.py has three, whose starts take much CPU time
LONG_S = 120


@pytest.fixture(scope="module", params=["d4861e5", "db40ddb"])
def commit(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def old(commit: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The `PYTHONPATH` of the earlier release."""
    root = source(commit, tmp_path_factory.mktemp(commit))
    return os.pathsep.join(str(root / one) for one in ("api", "cluster", "sdk", "state"))


class Trial:
    """A cluster, the runs in it, and the logs of their steps."""

    def __init__(self, cluster: ritornello.testing.Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.url = ",".join(cluster.urls)
        self.directory = directory
        self.shop = Shop(self.url, directory / "unused")
        self.runs: dict[str, ritornello.Run] = {}  # by key, which begins with the function's name

    @asynccontextmanager
    async def worker(self, log: str, **env: str) -> AsyncIterator[None]:
        """Run a worker. It must repeat no step that is recorded by now."""
        recorded = await self._recorded()
        (self.directory / log).touch()
        with (self.directory / f"{log}.errors").open("w") as errors:
            command = sys.executable, "-P", mixed.__file__, self.url, self.directory / log
            worker = await asyncio.create_subprocess_exec(
                *command, env=os.environ | env, stderr=errors
            )
        try:
            yield
            worker.terminate()
            assert await worker.wait() == 0
        finally:
            if worker.returncode is None:
                worker.kill()
                await worker.wait()
        assert not recorded & {label for label, _ in self.steps(log)}

    async def _recorded(self) -> set[str]:
        """The labels of the steps whose results are in the journals."""
        views = await self._views(list(self.runs))
        records = [msgspec.json.decode(chunk) for one in views for chunk in one.chunks[1:]]
        return {one["value"][0] for one in records if isinstance(one.get("value"), list)}

    async def _views(self, keys: list[str]) -> list[ritornello.SessionView]:
        client = await self.shop.app.opened()
        return await asyncio.gather(*(client.get(self.runs[one].id) for one in keys))

    def steps(self, log: str) -> list[list[str]]:
        """The label and the key of each step that a worker has begun."""
        return [one.split("\t") for one in (self.directory / log).read_text().splitlines()]

    async def replace_nodes(self) -> None:
        for number in range(NODES):
            await asyncio.to_thread(self.cluster.stop_node, number)
            await asyncio.to_thread(self.cluster.restart, number)

    async def start(self, count: int) -> list[str]:
        """Start runs of each function. Returns their keys."""
        names = list(self.shop.functions) * count
        keys = [f"{name}-{number}" for number, name in enumerate(names, len(self.runs))]
        runs = await asyncio.gather(*(self._function(one).start(one, key=one) for one in keys))
        self.runs.update(zip(keys, runs, strict=True))
        return keys

    def _function(self, key: str) -> Any:
        return self.shop.functions[key.partition("-")[0]]

    async def open_gate(self, gate: str, keys: list[str]) -> None:
        await asyncio.gather(*(self._function(one).send(one, gate) for one in keys))
        if gate == GATES[0]:
            undone = [self.runs[one] for one in keys if one.startswith("undo")]
            await asyncio.gather(*(one.cancel() for one in undone))

    async def until_at_gate(self, gate: str, keys: list[str]) -> None:
        """Wait until these runs have left their worker, and wait for a message."""
        waits = f'"wait":"{gate}"'.encode()
        keys = [one for one in keys if not one.startswith(("undo", "failing"))]
        while keys:
            await asyncio.sleep(0.2)
            views = await self._views(keys)
            assert [one for one in views if one.phase == "parked"] == []
            keys = [
                one.key or "" for one in views if one.phase != "stored" or waits not in one.data
            ]

    async def fault_of(self, key: str) -> str:
        """Wait for a run. Returns what is wrong with its end, if anything."""
        try:
            result = await self.runs[key].result(timeout=LONG_S / 2)
        except RitornelloError as error:
            (view,) = await self._views([key])
            return "\n".join([f"{key}: {error}", *(one.decode()[:300] for one in view.chunks)])
        is_right = result == self.shop.results[key.partition("-")[0]]
        return "" if is_right else f"{key} has returned {result}"


async def test_nodes_and_workers_are_rolled_back_under_load(
    commit: str, old: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    child = [sys.executable, "-m", "ritornello_api.commands.child", str(os.getpid())]
    command = ["/usr/bin/env", f"PYTHONPATH={old}", *child]
    monkeypatch.setattr("ritornello_api.dev.local_cluster.server_command", command.copy)
    with ritornello.testing.Cluster(NODES) as cluster:
        trial = Trial(cluster, tmp_path)
        async with await trial.shop.app.opened() as client, asyncio.timeout(LONG_S):
            async with trial.worker("before", PYTHONPATH=old):
                early = await trial.start(2)
                await trial.until_at_gate(GATES[0], early)
                command[1] = "RITORNELLO_NODE_HOLD_LEVEL=true"  # with this release
                await trial.replace_nodes()

            async with trial.worker("new"):
                keys = [*early, *await trial.start(5)]
                await trial.open_gate(GATES[0], keys)
                await trial.until_at_gate(GATES[1], keys)
                assert (await client.cluster()).level == LEVELS[commit]
                # These runs are somewhere on their way when the node and the worker stop.
                await trial.open_gate(GATES[0], await trial.start(2))
                command[1] = f"PYTHONPATH={old}"
                await trial.replace_nodes()
                count = len(trial.steps("new"))
                await trial.open_gate(GATES[0], await trial.start(3))
                while len(trial.steps("new")) < count + 100:  # noqa: ASYNC110 - there is no event
                    await asyncio.sleep(0.01)

            async with trial.worker("after", PYTHONPATH=old):
                await trial.open_gate(GATES[1], [one for one in trial.runs if "failing" not in one])
                faults = [
                    one for one in await asyncio.gather(*map(trial.fault_of, trial.runs)) if one
                ]
                assert not faults, f"{len(faults)} runs:\n" + "\n\n".join(faults)

    # A step that was repeated, because it had failed or was interrupted, has kept its key.
    keys_of: dict[str, set[str]] = {}
    for log in ("before", "new", "after"):
        for label, key in trial.steps(log):
            keys_of.setdefault(label, set()).add(key)
    assert [label for label, found in keys_of.items() if len(found) > 1] == []


@pytest.mark.parametrize("commit", ["db40ddb"], indirect=True)
async def test_an_earlier_release_refuses_the_data_of_a_later_level(
    old: str, tmp_path: Path
) -> None:
    async with server(tmp_path):
        directory = tmp_path / "node-1"
    serve = sys.executable, "-m", "ritornello_api", "serve", "--node-data-directory", directory
    done = await asyncio.to_thread(
        subprocess.run,
        [*serve, "--http-bind", "127.0.0.1:0"],
        env=os.environ | {"PYTHONPATH": old},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=LONG_S,
    )
    assert done.returncode == ExitStatus.DISK, done.stderr
    assert f"format version {FORMAT_VERSION}, but this release only reads" in done.stderr
