"""The list of members is an entry of the log, and part of the state."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_state import StateMachine, encode_batch, load
from ritornello_state.codec import encode_value
from ritornello_state.errors import Malformed, Refused
from ritornello_state.levels import LEVEL, LOWEST_LEVEL
from ritornello_state.limits import COUNTER_MAX
from ritornello_state.members import (
    MemberEntry,
    Members,
    decode_members,
    encode_members,
    is_members,
    skipped_ids,
)
from ritornello_state.old_levels import RANDOM_IDS_LEVEL
from tests.state.disk import whole

A = MemberEntry("a", "10.0.0.1:7600", 2**64 - 1, is_voter=True)
B = MemberEntry("b", "b.example:7600", 0, is_voter=False)
LIST = Members("cluster", LEVEL, (A, B), (5, 6))


def test_the_list_survives_encoding_and_checkpoints() -> None:
    assert decode_members(encode_members(LIST)) == LIST
    machine = StateMachine()
    before = machine.digest()
    assert machine.apply(2, encode_members(LIST)).failure is None
    assert machine.digest() != before
    loaded = load(whole(machine))
    assert loaded.members == machine.members == LIST
    assert loaded.digest() == machine.digest()


def test_the_list_can_be_told_from_a_batch() -> None:
    assert is_members(encode_members(LIST))
    assert not is_members(encode_batch("a", 1, 1, 1, ()))


def test_the_disk_of_a_removed_member_stays_listed() -> None:
    assert LIST.without("a") == Members("cluster", LEVEL, (B,), (5, 6, A.disk))
    assert LIST.without("nobody") == LIST
    waiting = LIST.put(A._replace(disk=0))  # added, but its disk is not listed yet
    assert waiting.without("a", A.disk) == LIST.without("a")
    assert LIST.put(A._replace(disk=7)).get("a") == A._replace(disk=7)


@pytest.mark.parametrize(
    "values",
    [
        ("cluster", 2, (), ()),
        ("cluster", 0, (A,), ()),
        ("cluster", 2, (B, A), ()),
        ("cluster", 2, (A, A), ()),
        ("cluster", 2, (A[:3],), ()),
        ("cluster", 2, (A,), ("x",)),
    ],
)
def test_an_inconsistent_list_is_refused(values: tuple[object, ...]) -> None:
    with pytest.raises(Refused):
        decode_members(encode_value(("members", *values)))


@given(st.binary(max_size=40))
def test_invalid_bytes_are_malformed(data: bytes) -> None:
    machine = StateMachine()
    applied = machine.apply(2, encode_members(LIST)[:9] + data)
    assert isinstance(applied.failure, Malformed) == (machine.members is None)


@pytest.mark.parametrize(
    ("cluster", "levels", "last_id"),
    [
        ("abcdef123456789a", [RANDOM_IDS_LEVEL], 0x123456789A),
        ("abcdef123456789a", [RANDOM_IDS_LEVEL, RANDOM_IDS_LEVEL], 0x123456789A),
        ("abcdef123456789a", [RANDOM_IDS_LEVEL - 1, RANDOM_IDS_LEVEL], 0),  # an upgrade
        ("memory", [RANDOM_IDS_LEVEL], 0),
    ],
)
def test_only_the_first_list_of_a_new_cluster_skips_ids(cluster, levels, last_id) -> None:
    machine = StateMachine(level=LOWEST_LEVEL)
    for index, level in enumerate(levels, 1):
        machine.apply(index, encode_members(Members(cluster, level, (A,))))
    loaded = load(whole(machine))
    assert (loaded.last_session_id, loaded.least_level) == (last_id, levels[-1])


def test_a_restored_cluster_skips_only_ids_that_are_left() -> None:
    assert skipped_ids("f" * 16, COUNTER_MAX - 2560) == 9
