"""All nodes of an earlier release are killed amid their faults, and this release takes over."""

from dataclasses import replace

import pytest

from ritornello_state.levels import LEVEL, SERVED_LEVEL
from tests.simulation.cluster import plan_of, random_script, simulated

WITH_CONVERSATIONS = 10


@pytest.mark.slow
@pytest.mark.parametrize("level", [11, 12, 13, 14])
@pytest.mark.parametrize("seed", [0, 3, WITH_CONVERSATIONS])
def test_every_promise_holds_across_a_migration(seed: int, level: int) -> None:
    levels = set()
    with simulated(seed, replace(plan_of(seed), first_level=level)) as cluster:

        def note_levels() -> None:
            levels.update(
                node.replica.machine.level for node in cluster.up() if node.replica.is_ready
            )
            cluster.world.at(0.05, note_levels)

        note_levels()
        random_script(cluster)
    assert {level, SERVED_LEVEL} <= levels <= {level, SERVED_LEVEL, LEVEL}
