"""Nodes are killed at any moment, but keep each acknowledged operation, exactly once."""

from pathlib import Path

import pytest

from tests.crash.nemesis import Kind, run_seed, schedule
from tests.support.profiles import SEED

STEPS = 6
LONG_STEPS, LONG_RUNS = 50, 6  # new clusters keep the state small


@pytest.mark.live
async def test_killed_nodes_lose_nothing(directory: Path) -> None:
    outcome = await run_seed(SEED, directory, STEPS)
    assert outcome.kills > STEPS
    assert outcome.leader_changes
    assert outcome.hits["start"], "no node was killed while it started"
    assert outcome.reads


@pytest.mark.live
@pytest.mark.long
async def test_nodes_killed_at_each_kind_of_moment_lose_nothing(directory: Path) -> None:
    missed = {"start", "checkpoint", "snapshot's arrival", "segment being made"}
    for number in range(LONG_RUNS):
        (folder := directory / str(number)).mkdir()
        outcome = await run_seed(SEED + number, folder, LONG_STEPS)
        missed = {moment for moment in missed if not outcome.hits[moment]}
        if not missed:
            break
    assert not missed


def test_a_seed_determines_the_schedule() -> None:
    assert schedule(7, STEPS) == schedule(7, STEPS)
    assert schedule(7, STEPS) != schedule(8, STEPS)
    assert {step.kind for step in schedule(7, LONG_RUNS * LONG_STEPS)} == set(Kind)
