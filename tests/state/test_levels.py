"""Each level refuses what later levels have added, and survives a checkpoint.

A checkpoint does not store its level. The loader derives it from the layout and the members.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from ritornello_state import Failure, Operation, StateMachine, load
from ritornello_state import operations as op
from ritornello_state.errors import Malformed, UnknownOperation
from ritornello_state.levels import LEVEL, LOWEST_LEVEL
from ritornello_state.members import is_members
from ritornello_state.policy import POLICY_RANGES
from tests.formats import recorded_logs
from tests.state.disk import Disk, whole
from tests.state.driver import Driver, level_entry, replay, rich_batches
from tests.state.examples import VALID
from tests.state.model_run import Node
from tests.support.profiles import SEED

LEVELS = range(1, LEVEL + 1)


# A refused operation is in the log too. Its replay must refuse it again, so no row may ever change.
ADDED: dict[int, tuple[type[Operation] | str, ...]] = {
    3: (op.Finish, op.Send, op.Await, op.NameTheme),
    4: ("max_active_per_group", "max_starts_per_minute"),
    5: (op.SetDefaults, op.ResetPolicy),
    6: (op.Link, op.Publish, op.ResetFailures, "in_order"),
    7: (op.Declare, op.Renew, op.Leave, op.ForgetFunction, op.DeleteHistory, op.Abandon, "history"),
    8: (op.SetValues,),
    9: (op.Erase, "take_turns", "keep_parked_ms"),
    10: (op.ShortenKeep,),
    11: (op.Signed,),
    12: (op.Handled,),
    13: (op.WithoutMessages,),
    14: (op.RemoveMany,),
    15: (
        "max_starts_per_minute_per_group",
        *(op.Received, op.Cancel, op.SetPriority, op.Saving, op.ParkMessage),
    ),
}
EXAMPLES = {type(operation): operation for operation in reversed(VALID)}
EXAMPLES[op.Declare] = op.Declare(b"worker")  # that of VALID needs an earlier declaration
EXAMPLES[op.Link] = op.Link(1, ())  # that of VALID has a later field
EXAMPLES[op.RemoveMany] = op.RemoveMany((1,), (1,))  # likewise


def additions() -> Iterator[tuple[int, Operation, type[Failure]]]:
    """Each new operation, setting and field, with its level and its failure below that."""
    for since, added in ADDED.items():
        for one in added:
            if isinstance(one, str):
                yield since, op.SetPolicy(7, ((one, 1),)), Malformed
                if since > op.SetDefaults.since:
                    yield since, op.SetDefaults(7, ((one, 1),)), Malformed
            else:
                yield since, EXAMPLES[one], UnknownOperation
    yield 4, op.New(7, group="ann"), Malformed
    yield 4, op.Replace(1, None, b"", None, (0,)), Malformed
    yield 15, op.Send((7, b"key"), "paid", start=b"", group="ann"), Malformed
    yield 15, op.Link(1, (), follows=1), Malformed
    yield 15, op.RemoveMany((1,), (1,), ((b"result", 1000),)), Malformed
    yield 5, op.Store(1, 1, 1000, op.Cause.PAUSES_GROUP), Malformed
    yield 15, op.Store(1, 1, 1000, op.Cause.POSTPONES_GROUP), Malformed


def test_the_table_has_all_additions() -> None:
    declared = [(kind, kind.since) for kind in op.OPERATIONS]
    settings = [(name, allowed.since) for name, allowed in POLICY_RANGES.items()]
    expected = {one: since for one, since in (*declared, *settings) if since > LOWEST_LEVEL}
    assert {one: since for since, added in ADDED.items() for one in added} == expected
    assert {op.New: 4, op.Replace: 4, op.Send: 15, op.Link: 15, op.RemoveMany: 15} == op.GROWN


@pytest.mark.parametrize(("since", "operation", "failure"), list(additions()))
def test_an_addition_is_refused_below_its_level(
    since: int, operation: Operation, failure: type[Failure]
) -> None:
    before, after = (Driver(StateMachine(level=level)) for level in (since - 1, since))
    assert isinstance(before.do(operation), failure)
    assert not isinstance(after.do(operation), Malformed | UnknownOperation)


def rise_to(level: int) -> list[bytes]:
    """Level 1 has no list of members."""
    return [level_entry(reached) for reached in range(2, level + 1)]


def check_agreement(original: StateMachine, loaded: StateMachine, batches: list[bytes]) -> None:
    assert (loaded.level, loaded.least_level) == (original.level, original.least_level)
    for index, batch in enumerate(batches, original.applied_index + 1):
        # After loading, a machine wakes each theme with ready sessions once more.
        expected = replace(original.apply(index, batch), awake=())
        assert replace(loaded.apply(index, batch), awake=()) == expected
        assert (loaded.digest(), loaded.size_bytes) == (original.digest(), original.size_bytes)


@pytest.mark.parametrize("level", LEVELS)
def test_a_loaded_node_agrees_with_one_that_has_applied_the_log(level: int) -> None:
    batches = [batch for batch in rich_batches() if not is_members(batch)]
    original = replay([*rise_to(level), *batches], level=LOWEST_LEVEL)
    assert original.level == level

    each_operation = Driver().batch(*VALID)
    check_agreement(original, load(whole(original)), [each_operation, level_entry(LEVEL)])


@pytest.fixture(scope="module")
def history() -> list[bytes]:
    runs = recorded_logs.read("rising")
    return [entry for entry, _ in runs[SEED % len(runs)] if not is_members(entry)]


@pytest.mark.slow
@pytest.mark.parametrize("level", LEVELS)
def test_a_loaded_node_agrees_throughout_a_random_history(level: int, history: list[bytes]) -> None:
    # The last rise comes between two checkpoints.
    rises = rise_to(level)
    original = replay(rises[:-1], level=LOWEST_LEVEL)
    batches = [*history[:59], *rises[-1:], *history[59:]]

    disk = Disk()
    for first in range(0, len(batches), 30):
        disk.write_capture(original.capture_changes())
        check_agreement(original, load(disk), batches[first : first + 30])
    assert original.level == level


@pytest.mark.slow
@pytest.mark.parametrize("name", ["level-12", "level-13", "level-14", "rising"])
def test_checkpoints_in_pieces_keep_the_outcomes_of_an_old_log(name: str) -> None:
    for run in recorded_logs.read(name):
        node = Node(StateMachine(level=LOWEST_LEVEL))
        for index, (entry, recorded) in enumerate(run, 1):
            assert recorded_logs.outcome(node.machine, node.apply(index, entry)) == recorded
            node.read_capture(2000)  # after the last piece, it checks a restart
            if index % 10 == 0:
                node.begin_capture(everything=False, digested=True)
