"""How much the random tests try, and with which seed.

Usually they try little, and always the same. So a failure comes from the last change.
`TEST_PROFILE=long` tries more. `make search` also sets `TEST_SEED`, to look for new failures.
"""

import os

from hypothesis import HealthCheck, core, settings
from hypothesis.internal.conjecture import providers

IS_LONG = {"default": False, "long": True}[os.environ.get("TEST_PROFILE", "default")]
SEED = int(os.environ.get("TEST_SEED", "0"))


def configure_hypothesis() -> None:
    settings.register_profile(
        "ritornello",
        parent=settings.get_profile("default"),
        database=None,
        deadline=None,  # wall-clock limits on single examples make tests flaky
        derandomize=not SEED,
        max_examples=1000 if IS_LONG else 20,
        stateful_step_count=200 if IS_LONG else 25,
        print_blob=True,  # a failure shows the @reproduce_failure line that replays it
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("ritornello")
    if SEED:
        core.global_force_seed = SEED
        return
    # Hypothesis also tries the constants of all imported modules, which depend on earlier tests.
    assert providers._get_local_constants  # noqa: SLF001 - it has no setting for this
    providers._get_local_constants = providers.Constants  # noqa: SLF001
