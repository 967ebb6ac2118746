"""Order and attempts do not depend on a worker's options, or on how it stops."""

import pytest

from tests.sdk.cli.crossing import Case, Job, check, generated
from tests.support.profiles import SEED

pytestmark = pytest.mark.live

TURNS = [Job(group="a"), Job(group="a"), Job(group="b"), Job(group="c")]
VICTIM = [Job("waits", group="a"), Job("fails", group="b"), Job(priority=1, group="b")]

FOUND = {
    "a spent process of both styles takes no run": Case(
        TURNS, other_style="async", limits={"take_turns": 1}, options="--isolate --max-runs 1"
    ),
    "a returned run is no attempt": Case(VICTIM, options="--grace 0", upset="no grace"),
    "an interrupted task has no failure": Case(VICTIM, is_task=True, upset="second signal"),
    "the last timeout counts once": Case([Job()], stuck="hangs", options="--isolate"),
    "the last death counts once": Case(TURNS, is_task=True, stuck="dies", attempts=1),
}


def test_a_spent_process_takes_no_run(tmp_path):
    check(Case(TURNS, limits={"take_turns": 1}, options="--isolate --max-runs 2"), tmp_path)


@pytest.mark.parametrize("name", FOUND)
def test_cases_that_were_wrong(name, tmp_path):
    check(FOUND[name], tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEED, SEED + 20))
def test_generated_cases(seed, tmp_path):
    check(generated(seed), tmp_path)
