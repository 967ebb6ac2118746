"""Workers under random faults: every job is done once, step by step (see `front_model`)."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from ritornello_api.operators import consumer_operator
from ritornello_api.operators.consumer_operator import ConsumerOperator, Consumers
from ritornello_api.websocket import service
from ritornello_cluster.double_queue import DoubleQueue
from ritornello_state import encode
from ritornello_state.operations import Claim, Touch
from tests.api.operators.front_model import play
from tests.api.operators.virtual_time import run_virtually
from tests.support.profiles import SEED

SEEDS = 24
LONG_SEEDS = 1_000
LONG_BLOCKS = 10  # tests that can run at the same time


def run(seed: int) -> Counter[str]:
    """Run the model with a seed, which always gives the same result."""
    try:
        seen: Counter[str] = run_virtually(play(seed))
    except AssertionError as error:
        raise AssertionError(f"seed {seed}: {error}") from error
    return seen


@pytest.mark.slow
def test_every_job_is_done_once_and_in_order() -> None:
    seen = sum(map(run, range(SEEDS)), Counter[str]())
    assert seen.keys() >= {"broken", "resumed", "skipped", "lost", "timed_out", "left early"}


@pytest.mark.long
@pytest.mark.parametrize("block", range(LONG_BLOCKS))
def test_every_job_is_done_in_many_runs(block: int) -> None:
    for seed in range(SEEDS + block, LONG_SEEDS, LONG_BLOCKS):
        run(SEED + seed)


# Mistakes that the model must detect


_submit, _submit_of_consumer, _claim = DoubleQueue.submit, ConsumerOperator.submit, Claim.__init__


def _without_behind(queue: DoubleQueue, *arguments: Any, behind: object = (), **given: Any) -> Any:  # noqa: ARG001 - left out
    return _submit(queue, *arguments, **given)


def _touch_instead(operation: Any) -> bytes:
    if isinstance(operation, Claim):
        return encode(Touch(operation.target, operation.epoch, operation.consumer))
    return encode(operation)


def _without_heard(
    consumer: ConsumerOperator,
    *arguments: Any,
    heard: object = None,  # noqa: ARG001
    **given: Any,
) -> None:
    _submit_of_consumer(consumer, *arguments, **given)


def _without_was(claim: Claim, target: int, epoch: int, consumer: bytes, _was: object) -> None:
    _claim(claim, target, epoch, consumer, ())


def _do_nothing(*_: object) -> None:
    """Replaces a method."""


MISTAKES: dict[str, tuple[type, str, Callable[..., Any] | bool]] = {
    "requests behind a failure are applied": (DoubleQueue, "submit", _without_behind),
    "requests sent before a failure was known are applied": (
        ConsumerOperator,
        "submit",
        _without_heard,
    ),
    "a resumed session keeps its epoch": (service, "encode", _touch_instead),
    "a lost answer to a resume loses the session": (Claim, "__init__", _without_was),
    "consumers are not told of losses": (Consumers, "_check_holder", _do_nothing),
    "a consumer that leaves keeps its sessions": (Consumers, "release", _do_nothing),
    "a consumer's own verdict is reported as a loss": (ConsumerOperator, "end", _do_nothing),
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_model_detects_each_mistake(mistake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    is_compiled = consumer_operator.__file__.endswith(".so")
    if is_compiled and MISTAKES[mistake][0] in {ConsumerOperator, Consumers, service}:
        pytest.skip("compiled methods stay as they are")
    monkeypatch.setattr(*MISTAKES[mistake])
    with pytest.raises(AssertionError):
        for seed in range(SEEDS):
            run(seed)
