"""Faults under load, one after the other, scheduled by a seed.

The seed determines the faults, their victims and the delays, but not how fast disks and processes
are. So the same seed often reproduces a failure, but not always. Each failure names its seed and
its step.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.crash.clients import Load
from tests.crash.processes import LONG_LOG_BYTES, Cluster, Server

_SHORT_STEPS = 30

# If SQLite's rollback journal is larger than its header, a checkpoint was being written.
HOT_BYTES = 512


class Kind(StrEnum):
    """A fault, which ends when all nodes have started again."""

    KILL = "kill"  # a node is killed, and started again after a moment
    KILL_TWO = "kill two"
    KILL_ALL = "kill all"
    KILL_AGAIN = "kill again"  # a node is killed, and killed again while it starts
    LAG = "lag"  # a follower is down until it needs a snapshot, and is killed while receiving it
    LAG_LEADER = "lag, leader"  # the same, but the leader is killed while it sends the snapshot
    PAUSE = "pause"
    PAUSE_KILL = "pause, kill"  # killed while it is paused
    EMPTY = "empty"  # a node loses its disk while the other two are healthy


_WEIGHTS = {
    Kind.KILL: 6,
    Kind.KILL_TWO: 3,
    Kind.KILL_ALL: 3,
    Kind.KILL_AGAIN: 4,
    Kind.LAG: 2,
    Kind.LAG_LEADER: 2,
    Kind.PAUSE: 2,
    Kind.PAUSE_KILL: 1,
    Kind.EMPTY: 2,
}


class Step(NamedTuple):
    """One fault. Times in seconds."""

    kind: Kind
    who: str
    waits: bool  # whether to wait for progress of the cluster first
    before_s: float
    down_s: float
    again_s: tuple[float, ...]  # times from each start to the next kill
    loop: str


def schedule(seed: int, count: int) -> list[Step]:
    """The steps of a seed, in random order. If `count` allows, each kind of fault is included."""
    random = Random(seed)
    kinds = list(Kind)
    kinds += random.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=max(count - len(kinds), 0))
    random.shuffle(kinds)
    return [_step(random, kind) for kind in kinds[:count]]


def _step(random: Random, kind: Kind) -> Step:
    lags = kind in {Kind.LAG, Kind.LAG_LEADER}
    return Step(
        kind,
        "follower" if lags else random.choice(("any", "leader", "leader")),
        lags or random.random() < 0.7,
        random.uniform(0.0, 0.5),
        random.uniform(0.8, 1.2) if lags else random.choice((0.0, random.uniform(0.0, 1.0))),
        tuple(random.uniform(0.0, 0.8) for _ in range(random.choice((1, 1, 2, 3)))),
        random.choice(("uvloop", "uvloop", "asyncio")),
    )


@dataclass(slots=True)
class Outcome:
    """Numbers that show how much a run has tested."""

    seed: int
    kills: int = 0
    starts: int = 0
    acknowledged: int = 0
    attempts: int = 0
    reads: int = 0
    leader_changes: int = 0
    took_s: float = 0.0
    steps: Counter[str] = field(default_factory=Counter)
    hits: Counter[str] = field(default_factory=Counter)  # what killed nodes were doing

    def __str__(self) -> str:
        steps = ", ".join(f"{name}: {count}" for name, count in sorted(self.steps.items()))
        hits = ", ".join(f"{name}: {count}" for name, count in sorted(self.hits.items()))
        return (
            f"seed {self.seed}: {self.kills} kills, {self.starts} starts, "
            f"{self.acknowledged} operations acknowledged, {self.attempts} numbers sent, "
            f"{self.reads} reads, {self.leader_changes} leader changes, {self.took_s:.0f} s\n"
            f"  steps {steps}\n  killed during {hits}"
        )


class Nemesis:
    """Applies the faults of a schedule to a cluster."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._random = Random(seed + 1)  # chooses the victims
        self._kills = 0
        self.outcome = Outcome(seed)

    async def run(self, steps: Sequence[Step]) -> None:
        for number, step in enumerate(steps):
            try:
                if step.waits:
                    await self._cluster.progress()
                await asyncio.sleep(step.before_s)
                await self._do(step)
                self._cluster.raise_error()
            except Exception as error:
                error.add_note(f"step {number}: {step}")
                raise
            self.outcome.steps[step.kind] += 1
        await self._cluster.progress()

    async def _do(self, step: Step) -> None:
        cluster = self._cluster
        victim = cluster.victim(self._random, step.who)
        others = [server for server in cluster if server is not victim]
        match step.kind:
            case Kind.KILL:
                await self._restart(step, victim)
            case Kind.KILL_TWO:
                await self._restart(step, victim, self._random.choice(others))
            case Kind.KILL_ALL:
                await self._restart(step, *cluster)
            case Kind.KILL_AGAIN:
                await self._restart(step, victim)
                await self._again(step, victim)
            case Kind.LAG:
                await self._lag(step, victim)
                await self._again(step, victim)
            case Kind.LAG_LEADER:
                await self._lag(step, victim)
                await victim.wait_started()
                await asyncio.sleep(step.again_s[0] / 2)
                await self._restart(step, cluster.leader)
            case Kind.PAUSE | Kind.PAUSE_KILL:
                victim.pause()
                await asyncio.sleep(0.3 + step.down_s)
                if step.kind is Kind.PAUSE_KILL:
                    await self._restart(step, victim)
                else:
                    victim.resume()
            case Kind.EMPTY:
                await self._empty(step, victim, others)

    async def _restart(self, step: Step, *victims: Server) -> None:
        for victim in victims:
            self._kill(victim)
        await asyncio.sleep(step.down_s)
        for victim in victims:
            await victim.start(step.loop)

    async def _again(self, step: Step, victim: Server) -> None:
        """Kill a node several times while it starts."""
        for after_s in step.again_s:
            await asyncio.sleep(after_s)
            self._kill(victim)
            await victim.start(step.loop)

    async def _lag(self, step: Step, victim: Server) -> None:
        """Keep a node down until the others' logs no longer have the entries that it needs."""
        self._kill(victim)
        await self._cluster.progress(300)
        await asyncio.sleep(step.down_s)  # time for a checkpoint, after which the log is truncated
        await victim.start(step.loop)

    async def _empty(self, step: Step, victim: Server, others: Sequence[Server]) -> None:
        """Empty a node's disk, and start it again.

        A cluster tolerates one fault at a time. So the other two must have all acknowledged
        operations first, and must stay up until the node has caught up.
        """
        for server in others:
            await server.wait_started()
        self._kill(victim)
        await victim.wait_ended()
        for server in others:
            await self._cluster.wait_caught_up(server)
        victim.delete_data()
        await victim.start(step.loop)
        for after_s in step.again_s:
            await asyncio.sleep(after_s)
            self._kill(victim)
            await victim.start(step.loop)
        await victim.wait_started()
        await self._cluster.wait_caught_up(victim)

    def _kill(self, victim: Server) -> None:
        if not victim.is_running:
            return
        was_started = victim.is_up
        victim.kill()
        self._record_hits(victim.directory, was_started=was_started)

    def _record_hits(self, directory: Path, *, was_started: bool) -> None:
        """Find out from a killed node's files what it was doing."""
        hits = self.outcome.hits
        hits["running" if was_started else "start"] += 1
        try:
            names = {path.name: path for path in directory.iterdir()}
            journal = {path.name for path in (directory / "journal").iterdir()}
            hot = names.get("state.db-journal")
            if hot is not None and hot.stat().st_size > HOT_BYTES:
                hits["checkpoint"] += 1
        except FileNotFoundError:
            return  # a file was just created or removed
        if any(name.startswith("state.db.new") for name in names):
            hits["first checkpoint"] += 1
        if any(name.startswith("state.db.arrival") for name in names):
            hits["snapshot's arrival"] += 1
        if any(name.startswith("state.db.copy") for name in names):
            hits["snapshot's copy"] += 1
        if any(name.startswith("preparing-") for name in journal):
            hits["segment being made"] += 1


async def run_seed(seed: int, directory: Path, count: int) -> Outcome:
    """Run faults under load, then the checks. An error has the seed in its notes."""
    begin_s = time.monotonic()
    steps = schedule(seed, count)
    try:
        settings = {"log_bytes_max": LONG_LOG_BYTES} if count > _SHORT_STEPS else {}
        async with Cluster(directory, **settings) as cluster:
            await cluster.start()
            nemesis = Nemesis(cluster, seed)
            async with Load(cluster, seed):
                await nemesis.run(steps)
            await cluster.check()
            statuses = await cluster.stop()
            cluster.raise_error()
            assert not any(statuses), f"the nodes stopped with {statuses}"
            # Check again after a restart, since all data must be on the disks, not only in memory.
            await cluster.check()
            outcome = nemesis.outcome
            outcome.kills = sum(server.kills for server in cluster)
            outcome.starts = sum(server.starts for server in cluster)
            outcome.acknowledged = cluster.history.acknowledged
            outcome.attempts = len(cluster.history.attempts)
            outcome.reads = cluster.history.reads
            outcome.leader_changes = cluster.leader_changes
            outcome.took_s = time.monotonic() - begin_s
            return outcome
    except Exception as error:
        error.add_note(f"repeat with: python -m tests.crash --seed {seed} --steps {count}")
        error.add_note(f"the logs of its nodes are in {directory}")
        raise
