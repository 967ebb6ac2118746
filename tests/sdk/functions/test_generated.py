"""Random functions whose workers die.

A failure names its seed N. `python -m tests.sdk.functions.generator --seed N` then finds a smaller
program with the same failure.
"""

from collections.abc import Iterable
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest

from ritornello.functions import steps
from ritornello.functions.values.arguments import Arguments
from ritornello.functions.execution.context import Asked
from ritornello.functions.execution.tasks import TaskActivation
from tests.sdk.functions.generator.lives import Wrong
from tests.sdk.functions.generator.programs import Body, Part
from tests.sdk.functions.generator.trials import attempt, program_of

SEEDS = 15  # per block


@pytest.mark.parametrize("block", range(4))
def test_a_run_finishes_wherever_its_worker_dies(block: int) -> None:
    for seed in range(100 + block, 100 + block + 4 * SEEDS, 4):
        attempt(program_of(seed), seed)


# The random functions must fail if the replay of runs breaks one of its rules


async def _no_wait(_: TaskActivation, __: float) -> None:
    """Replace `wait_for_turn`: do not wait."""


def _random_key(asked: Asked) -> str:
    """Replace `Asked.key`: return a random key for runs and messages."""
    is_elsewhere = "." in (asked.record.step or "")
    return uuid4().hex if is_elsewhere else _real_key(asked)


_real_key: Any = Asked.key.fget  # type: ignore[attr-defined] # a property


def _program_with_moved_step() -> Body:
    """A program whose new version does a step in another task."""
    step = Part("step", ("pack", "'a'"))
    before, after = (Part("only", (version,), ((step,),)) for version in "01")
    return (Part("all", ("gather",), ((before,), (Part("sleep", ("60",)), after))),)


def _programs(first: int) -> Iterable[tuple[Body, int]]:
    return ((program_of(seed), seed) for seed in range(first, first + 100))


@pytest.mark.parametrize(
    ("rule", "programs"),
    [
        (patch.object(TaskActivation, "wait_for_turn", _no_wait), _programs(1000)),
        (patch.object(steps, "arguments_of", lambda *_: Arguments({})), _programs(100)),
        (patch.object(Asked, "key", property(_random_key)), _programs(1004)),
    ],
    ids=["order of results", "arguments", "keys"],
)
def test_a_missing_rule_is_found(rule: Any, programs: Iterable[tuple[Body, int]]) -> None:
    with rule, pytest.raises(Wrong):
        for program, luck in programs:
            attempt(program, luck)


def test_a_step_may_move_to_another_task() -> None:
    for luck in range(30):
        attempt(_program_with_moved_step(), luck)
