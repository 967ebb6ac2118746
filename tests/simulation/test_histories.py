"""The history in situations that random seeds cannot judge."""

import pytest

from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_cluster.history.keeper import Keeper
from ritornello_cluster.replica import ReplicaSettings
from tests.simulation.checks import ViolationError
from tests.simulation.cluster import Cluster, Plan, simulate

PLAN = Plan(
    has_history=True,
    writers=1,
    workers=6,
    settings=ReplicaSettings(checkpoint=CheckpointSettings(interval_ms=300)),
)


def cut_all_power(cluster: Cluster) -> None:
    cluster.prepare()
    cluster.play(cluster.use_histories(has_faults=False))
    for _ in range(3):
        cluster.run(6)
        cluster.inject("power_all")
    cluster.settle()
    assert len(cluster.histories.ends) > 5
    assert not any(one.history.gaps() for one in cluster.up()), "a gap remains"


@pytest.mark.slow
def test_a_checkpoint_waits_for_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    simulate(1, PLAN, script=cut_all_power)
    monkeypatch.setattr(Keeper, "sync", lambda _, then: then())
    with pytest.raises(ViolationError, match="a gap remains"):
        simulate(1, PLAN, script=cut_all_power)
