"""Some simulated clusters with fixed seeds. A failure prints its seed, and `python -m
tests.simulation --seed N` replays it at this commit. `make search` tries new seeds.
"""

import os
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest

from ritornello_cluster.consensus.guards import Guards
from ritornello_cluster.membership import Change
from ritornello_state.apply import lifecycle
from tests.simulation.__main__ import guards_without
from tests.simulation.checks import ViolationError
from tests.simulation.cluster import WITH_SLOW_DISKS, Cluster, Plan, plan_of, simulate

SEEDS = 8  # the check of a release has hundreds

# For each guard, a seed that fails without the guard. docs/divergence.md says how.
# A change of the code can change the effect of a seed, so the tests also try some later seeds.
QUICK = {
    "matching_entries_stay": 0,
    "own_copy_waits_for_disk": 18,
    "pre_vote": 7,
    "check_quorum": 11,
    "promises_wait_for_disk": 0,
    "retries_are_recognised": 3,
    "batches_stay_in_order": 9,
    "reads_wait_for_barrier": 0,
    "disks_are_known": 98,
    "leases_get_grace": 6,
    "only_voters_count": 18,
    "checkpoints_wait_for_journal": 18,
}
QUICK_MORE = 200
SLOW = {
    "commit_stays_within_verified": 3661,
    "old_terms_are_answered": 434,
    "acks_name_their_term": 645,
    "one_vote_a_member": 413,
}
SLOW_MORE = 2000
# Seeds with slow disks: three, five and one voters at first, each with a standby and learners.
SLOW_DISKS = range(WITH_SLOW_DISKS, WITH_SLOW_DISKS + 6 * 32, 32)
SCRIPTED = "one_change_at_a_time"  # random seeds show its effect too rarely


def run(*arguments: str, hash_seed: str = "random") -> subprocess.CompletedProcess[str]:
    root = Path(__file__).parents[2]
    command = [sys.executable, "-m", "tests.simulation", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    return subprocess.run(  # noqa: S603 - our own program
        command, cwd=root, env=environment, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, SEEDS))]
)
def test_every_promise_holds(seed: int) -> None:
    simulate(seed)


@pytest.mark.slow
@pytest.mark.skipif(lifecycle.__file__.endswith(".so"), reason="compiled methods stay as they are")
def test_a_message_that_a_run_never_gets_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle.Lifecycle, "has_unseen", lambda *_: False)
    with pytest.raises(ViolationError, match=r"message|was sent"):
        for seed in (46, 49, 56, 68):
            simulate(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SLOW_DISKS)
def test_every_promise_holds_with_slow_disks(seed: int) -> None:
    simulate(seed)


@pytest.mark.slow
@pytest.mark.parametrize("voters", [1, 3, 5])
@pytest.mark.parametrize(
    ("guard", "violation"),
    [
        ("own_copy_waits_for_disk", "no majority has on disk"),
        ("only_voters_count", "no majority has on disk"),
        ("checkpoints_wait_for_journal", "ahead of its journal"),
    ],
)
def test_the_seeds_with_slow_disks_detect_a_loss_of_durability(
    guard: str, violation: str, voters: int
) -> None:
    with pytest.raises(ViolationError, match=violation):
        for seed in SLOW_DISKS:
            if plan_of(seed).node_count == voters:
                simulate(seed, guards=guards_without(guard))


def test_every_guard_has_its_test() -> None:
    assert {one.name for one in fields(Guards)} == {*QUICK, *SLOW, SCRIPTED}


@pytest.mark.slow
@pytest.mark.parametrize("guard", QUICK)
def test_without_a_guard_a_promise_breaks(guard: str) -> None:
    with pytest.raises(ViolationError):
        for seed in range(QUICK[guard], QUICK[guard] + QUICK_MORE):
            simulate(seed, guards=guards_without(guard))


@pytest.mark.long
@pytest.mark.parametrize("guard", SLOW)
def test_without_a_guard_a_promise_breaks_in_rare_cases(guard: str) -> None:
    with pytest.raises(ViolationError):
        for seed in range(SLOW[guard], SLOW[guard] + SLOW_MORE, 16):  # these have the same plan
            simulate(seed, guards=guards_without(guard))


def remove_the_majority(cluster: Cluster) -> None:
    """Cut off the leader with one follower, and ask it to remove the three other members."""
    cluster.prepare()
    cluster.run(2)
    leader = cluster.leader()
    follower, *others = leader.others
    cluster.network.isolate(leader.name, follower)
    for name in others:
        leader.host.run(leader.replica.membership.schedule, Change(name, is_forced=True))
    cluster.run(5)
    cluster.network.heal()


@pytest.mark.slow
def test_several_changes_of_members_at_once_would_split_the_cluster() -> None:
    plan = Plan(node_count=5)
    simulate(1, plan, script=remove_the_majority)
    with pytest.raises(ViolationError, match="which was committed in term"):
        simulate(1, plan, script=remove_the_majority, guards=guards_without(SCRIPTED))


@pytest.mark.live
def test_a_seed_always_gives_the_same_run() -> None:
    first, second = (run("--seed", "24", hash_seed=seed).stdout for seed in ("1", "2"))
    assert first == second != ""
