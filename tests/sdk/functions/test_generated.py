"""Random functions whose workers are late, or die.

A failure names its seed N. `python -m tests.sdk.functions.generator --seed N` then finds a smaller
function with the same failure.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
from msgspec.structs import replace

from ritornello.functions import steps
from ritornello.functions.calling import creation
from ritornello.functions.core import suspension
from ritornello.functions.core.event_scheduler import EventScheduler
from ritornello.functions.core.journal import Entry, Journal
from ritornello.functions.core.unwritten import Item, Unwritten
from ritornello.functions.core.waits import Branch, For, Wait
from ritornello.functions.event_loop import internals
from ritornello.functions.event_loop.cancelling import Cancellation
from ritornello.functions.event_loop.loop import WatchedLoop
from ritornello.functions.event_loop.tasks import TaskActivation
from ritornello.functions.event_loop.timers import Timers
from ritornello.functions.execution import operations
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.children import Children
from ritornello.functions.execution.context import Work
from ritornello.functions.values.arguments import Arguments, Known
from tests.sdk.functions.generator import endings
from tests.sdk.functions.generator.changed import trials as changed
from tests.sdk.functions.generator.changed.programs import Part
from tests.sdk.functions.generator.clock import Wrong
from tests.sdk.functions.generator.cluster import Cluster, Session
from tests.sdk.functions.generator.oracle import trials as oracle

pytestmark = pytest.mark.usefixtures("shown")

Check = Callable[[int], object]
SEEDS = [range(10), pytest.param(range(10, 40), marks=pytest.mark.slow)]


def _try(check: Check, seeds: Iterable[int]) -> None:
    for seed in seeds:
        try:
            check(seed)
        except Wrong as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_a_run_finishes_wherever_its_worker_dies(seeds: range) -> None:
    _try(changed.check, seeds)


@pytest.mark.slow
def test_a_run_does_what_plain_asyncio_does() -> None:
    _try(oracle.check, [*range(100), 1289, 2322])  # these die after writing a start


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_a_run_ends_with_all_its_steps_done_or_undone(seeds: range) -> None:
    _try(endings.check, seeds)


def test_a_cancel_that_two_waits_hide_does_not_undo_the_step_between_them() -> None:
    _try(endings.check, [1768])


@pytest.mark.parametrize("wait", ["nap", "sleep"])
@pytest.mark.parametrize("effect", ["hold", "child"])
def test_a_cancel_after_a_crash_reaches_the_step_behind_a_wait(wait: str, effect: str) -> None:
    times_ms = {"step": 500, wait: 500, effect: 500_000, "never": 1}
    parts = [endings.Part(kind, kind, time_ms) for kind, time_ms in times_ms.items()]
    tree = endings.Part("each", "all", 1, parts=tuple(parts))
    for write in range(1, 6):
        for seed in range(3):  # with a cancel, and with a deadline
            endings.check_death(tree, 8000, write, seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [changed.check, oracle.check, endings.check],
    ids=lambda it: it.__module__.split(".")[4],
)
def test_more_seeds(check: Check) -> None:
    _try(check, range(100, 250))  # the check of a release has thousands


def _moved_step(luck: int) -> None:
    """Try a program whose new version does a step in another task."""
    step = Part("step", ("pack", "'a'"))
    before, after = (Part("only", (version,), ((step,),)) for version in "01")
    program = (Part("all", ("gather",), ((before,), (Part("sleep", ("60",)), after))),)
    changed.attempt(program, luck)


@pytest.mark.slow
def test_a_step_may_move_to_another_task() -> None:
    _try(_moved_step, range(30))


def test_a_run_may_fit_no_code_if_only_a_part_of_a_loop_over_a_set_gets_a_name() -> None:
    assert changed.check(796).startswith("fit neither version")


# The random functions must fail if a rule of `EventScheduler` is taken away. Each function below
# replaces a method, and gets the real one first.


def _around(owner: type, name: str, call: Callable[..., Any]) -> Any:
    real = getattr(owner, name)
    return patch.object(owner, name, lambda *args, **kwargs: call(real, *args, **kwargs))


def _messages_come_when_read(real: Any, order: EventScheduler, messages: Any, now_ms: int) -> None:
    real(order, [replace(one, at_ms=now_ms) for one in messages], now_ms)


def _cancelled_steps_end_at_once(real: Any, order: EventScheduler, wait: Wait, now_ms: int) -> None:
    real(order, wait, now_ms)
    order.on_failed(wait, RuntimeError(), now_ms)


async def _ten_rounds(*_: object) -> None:
    for _round in range(10):
        await asyncio.sleep(0)


def _steps_need_no_write(real: Any, unwritten: Unwritten, item: Item) -> None:
    real(unwritten, item)
    unwritten.is_needed = False


def _steps_come_first(real: Any, order: EventScheduler, wait: Wait, now_ms: int) -> None:
    real(order, wait, now_ms)
    if wait.kind is For.STEP:
        wait.asked_ms = 0


def _no_deadlines(real: Any, unwritten: Unwritten, *, leaves: bool) -> list[object]:
    real(unwritten, leaves=leaves)
    return []


def _records_have_no_order(real: Any, order: EventScheduler, wait: Wait, entry: Entry) -> None:
    real(order, wait, Entry(entry.record, 0, entry.is_over))


def _timeouts_are_written(real: Any, unwritten: Unwritten, item: Item) -> None:
    real(unwritten, replace(item, is_firm=True))


def _cancelled_runs_keep_their_keys(real: Any, cluster: Cluster, fields: Any) -> Any:
    with patch.object(Session, "is_cancelled", new=False):
        return real(cluster, fields)


def _random_key(work: Work) -> str:
    """Runs and messages get a random key."""
    return uuid4().hex if "." in (work.record.step or "") else _real_key(work)


_real_key: Any = Work.key.fget  # type: ignore[attr-defined] # a property
_NO_FAILURE = property(lambda _: None, lambda *_: None)

# Each has a seed that finds it. If a change moves that seed, the test only takes longer.
RULES: dict[str, tuple[Any, Check, int]] = {
    "1: times": (
        _around(EventScheduler, "on_messages", _messages_come_when_read),
        oracle.check,
        12,
    ),
    "2: cancelled steps": (
        _around(EventScheduler, "drop", _cancelled_steps_end_at_once),
        oracle.check,
        128,
    ),
    "2: threads": (
        patch.object(TaskActivation, "start_thread", lambda *it: it[2]),
        oracle.check,
        7,
    ),
    "2: rest": (patch.object(WatchedLoop, "rest", _ten_rounds), oracle.check, 21),
    "3: write first": (_around(Unwritten, "add", _steps_need_no_write), oracle.check, 305),
    "3: events first": (_around(EventScheduler, "ask", _steps_come_first), oracle.check, 98),
    "4: deadlines": (_around(Unwritten, "_note_waits", _no_deadlines), oracle.check, 6),
    "5: order": (_around(EventScheduler, "_replay", _records_have_no_order), oracle.check, 4),
    "5: changed code": (patch.object(Journal, "missing", lambda *_: None), _moved_step, 7),
    "6: failure": (patch.object(Branch, "failure", _NO_FAILURE), oracle.check, 0),
    "6: unread": (patch.object(TaskActivation, "unread", lambda _: None), endings.check, 196),
    "7: timeouts": (_around(Unwritten, "add", _timeouts_are_written), oracle.check, 65),
    "8: cancellation": (
        patch.object(EventScheduler, "_mark_for_cancellation", lambda *_: None),
        oracle.check,
        12,
    ),
    "8: other waits": (
        patch.object(EventScheduler, "_to_interrupt", lambda *_: None),
        endings.check,
        12,
    ),
    "8: other tasks": (
        patch.object(EventScheduler, "has_undoing", lambda *_: False),
        endings.check,
        72,
    ),
    "8: cancelled tasks": (
        patch.object(Cancellation, "_cancel", lambda _, __, cancel, msg=None: cancel(msg)),
        endings.check,
        151,
    ),
    "8: cleanups": (patch.object(operations, "works_for_clean_up", bool), endings.check, 5),
    "8: children": (_around(Children, "cancel", _ten_rounds), endings.check, 5),
    "8: children of cleanups": (
        patch.object(creation, "works_for_clean_up", bool),
        endings.check,
        31,
    ),
    "taken keys": (_around(Cluster, "_new", _cancelled_runs_keep_their_keys), endings.check, 0),
    "9: leaving": (patch.object(suspension, "_is_soon", lambda *_: True), oracle.check, 5),
    "10: stops": (patch.object(Activation, "_check_leaving", lambda _: None), changed.check, 0),
    "as_completed": (patch.object(internals, "maker_of", lambda it: ("", it)), oracle.check, 7),
    "absolute times": (patch.object(Timers, "_origin_of", lambda *_: None), oracle.check, 21),
    "changed values": (patch.object(Known, "add_changed", lambda *_: None), changed.check, 231),
    "arguments": (patch.object(steps, "arguments_of", lambda *_: Arguments({})), changed.check, 0),
    "keys": (patch.object(Work, "key", property(_random_key)), changed.check, 8),
}


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_a_missing_rule_is_found(rule: str) -> None:
    missing, check, seed = RULES[rule]
    with missing, pytest.raises(Wrong):
        _try(check, range(seed, seed + 1_000))
