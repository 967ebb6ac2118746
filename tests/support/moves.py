"""Deployments, rollbacks, restarts and restores of a real node, for the generators about data.

    async with Place(tmp_path, chance) as place:
        for move in moves(chance):
            await place.make(move)
            ...  # use `place.url`, with the app's new code if `place.is_new`

A deployment or a rollback changes only the app.
`tests/crash/test_messages.py` upgrades the nodes too.

Each generator has the mark `data`, by which `make search` finds it.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from enum import StrEnum, auto
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Self

import pytest

from ritornello.testing import LocalServer
from ritornello.testing.ports import free_ports
from ritornello_api.memory.server import MemoryServer
from ritornello_api.process.statuses import ExitStatus
from ritornello_cluster import Address, Node
from ritornello_state.operations import Tick
from tests.api.commands.disks import die, run
from tests.api.servers import HTTP, REPLICA, one_node, running
from tests.support.profiles import IS_LONG, SEED


class Move(StrEnum):
    TRIAL = auto()  # a deployment that is rolled back
    ROLLBACK = auto()
    DEPLOYMENT = auto()
    RESTART = auto()
    KILL = auto()  # a restart without a last checkpoint
    RESTORE = auto()  # from a backup or by a salvage, into a new directory


def moves(chance: Random) -> list[Move]:
    """Each move once. Restarts and the restore come anywhere in the rollout."""
    found = [Move.TRIAL, Move.ROLLBACK, Move.DEPLOYMENT]
    for one in (Move.RESTART, Move.KILL, Move.RESTORE):
        found.insert(chance.randint(0, len(found)), one)
    return found


def seeds(usual: int) -> pytest.MarkDecorator:
    """Give a generator its `seed`, and five times as many in the long profile."""
    marks = (pytest.mark.data, pytest.mark.timeout(600))
    numbers = range(SEED, SEED + usual * (5 if IS_LONG else 1))
    return pytest.mark.parametrize("seed", [pytest.param(one, marks=marks) for one in numbers])


async def command(*words: str | Path) -> str:
    """Run a command of `ritornello-server` that must succeed, and return its output."""
    result = await asyncio.to_thread(run, *words)
    assert result.exit_code == 0, result.output
    return result.output


class Place:
    """An address, at which one node after another runs. It begins with the earlier release."""

    def __init__(self, root: Path, chance: Random) -> None:
        self._root, self._chance = root, chance
        self._http = replace(HTTP, bind=Address("127.0.0.1", free_ports(1)[0]))
        self._replica = replace(REPLICA, skips_ids=True)
        self._numbers = count(1)
        self._stack = AsyncExitStack()
        self.url = f"http://{self._http.bind}"
        self.is_new = False  # whether the new release is deployed
        self.has_lost_history = False  # in the last move
        self.begin_anew()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @property
    def node(self) -> Node:
        return self.running.front.gateway._node  # noqa: SLF001 - for kills and for its clock

    def begin_anew(self) -> None:
        """Give the next node a new directory and a new cluster."""
        self.directory = self._root / f"cluster-{next(self._numbers)}"
        self._cluster_id = "shop"

    async def start(self) -> None:
        settings = one_node(self._root, http=self._http, replica=self._replica)
        node = replace(
            settings.node,
            data_directory=self.directory,
            cluster_id=self._cluster_id,
            stop_timeout_ms=120_000,  # time to scrub, also on a busy machine
        )
        (self.running,) = await self._stack.enter_async_context(
            running([replace(settings, node=node)])
        )

    async def stop(self) -> None:
        await self._stack.aclose()

    async def make(self, move: Move) -> None:
        async with self.stopped_for(move):
            pass

    @asynccontextmanager
    async def stopped_for(self, move: Move) -> AsyncIterator[None]:
        """Make a move. The block runs just before the next node starts."""
        print(move)  # noqa: T201 - shown if the test fails
        self.has_lost_history = False
        match move:
            case Move.TRIAL | Move.DEPLOYMENT:
                self.is_new = True
            case Move.ROLLBACK:
                self.is_new = False
            case Move.KILL:
                await self._kill()
            case Move.RESTORE:
                await self._restore_somehow()
        await self.stop()
        yield
        await self.start()

    async def restore(self, backup: Path) -> None:
        """Prepare the next node from a backup."""
        self.begin_anew()
        words = ("--from", backup, "--data-directory", self.directory)
        self._take_id(await command("restore", *words))

    def _take_id(self, output: str) -> None:
        self._cluster_id = output.partition("--node-cluster-id ")[2].split()[0]

    async def _kill(self) -> None:
        die(self.node)
        await self.running.leave(ExitStatus.NODE_FAILED)

    async def _restore_somehow(self) -> None:
        way = self._chance.choice(("running", "stopped", "salvage"))
        source = ["--url", self.url] if way == "running" else ["--data-directory", self.directory]
        if way != "running":
            await self._kill()
        if way == "salvage":
            self.begin_anew()
            self._take_id(await command("recover", *source, "--salvage", self.directory))
            return
        self.has_lost_history = self._chance.random() < 0.4
        backup = self.directory.with_suffix(".db")
        flags = ["--history"] * (not self.has_lost_history)
        await command("backup", *source, *flags, "--output", backup)
        await self.restore(backup)


class _KitPlace(Place):
    """A place with the methods that the test kit needs. Its clock jumps, but never stands still."""

    @property
    def now_ms(self) -> int:
        return self.node.now_ms

    async def advance(self, seconds: float) -> None:
        self.node.replica.clock.start(self.now_ms + round(seconds * 1000))
        await self.node.submit(Tick(self.now_ms))

    def next_ms(self, themes: Collection[int], besides: str = "") -> int | None:
        server = self.running.server
        gateway = SimpleNamespace(memory=self.node.replica)
        like_memory = SimpleNamespace(_server=server, _gateway=gateway, now_ms=self.now_ms)
        return MemoryServer.next_ms(like_memory, themes, besides)

    def freeze(self) -> None:
        pass

    go_on = freeze


class ServerOnDisk(LocalServer):
    """The test kit's server with a real node, for generators without an event loop."""

    def __init__(self, root: Path, chance: Random) -> None:
        super().__init__()
        self.place = _KitPlace(root, chance)
        self._make = lambda: self.place

    def make(self, move: Move) -> None:
        self._submit(lambda: self.place.make(move)).result()
