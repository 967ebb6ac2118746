"""Each limit has a valid range, allows its exact value, and is named when it refuses more.

`test_model` combines the limits at random. `scenarios/` explains their effects.
"""

from dataclasses import fields

import pytest

from ritornello_state import LIMITS, Limits, NodeLimits, Operation, Policy
from ritornello_state.errors import LimitExceeded, OutOfRange, SessionNotFound
from ritornello_state.limits import (
    CHUNK_OVERHEAD_BYTES,
    DAY_MS,
    KIB,
    LIMIT_RANGES,
    MIB,
    NODE_LIMIT_RANGES,
    SESSION_OVERHEAD_BYTES,
    TIME_MAX_MS,
    YEAR_MS,
)
from ritornello_state.operations import (
    Acquire,
    Append,
    Barrier,
    Idempotent,
    New,
    Remove,
    Send,
    SetLimits,
    SetPolicy,
    Store,
    Tick,
    Touch,
    Txn,
)
from ritornello_state.policy import POLICY_RANGES
from tests.state.driver import Driver, contents

ALL_RANGES = {**LIMIT_RANGES, **NODE_LIMIT_RANGES, **POLICY_RANGES}


# The table of limits


@pytest.mark.parametrize("name", ALL_RANGES)
def test_ranges_are_valid(name: str) -> None:
    one = ALL_RANGES[name]
    assert 0 <= one.minimum <= one.default <= one.maximum
    assert {type(value) for value in one[:3]} == {int}
    assert one.reason.endswith(".")
    assert "\n" not in one.reason
    *before, last = name.split("_")
    assert not {"ms", "bytes", "chars"} & set(before), "a name ends with its unit"
    if one.default and one.default % DAY_MS == 0:
        assert last == "ms"


@pytest.mark.parametrize("owner", [Limits, NodeLimits, Policy])
def test_every_field_has_a_range(owner: type[Limits | NodeLimits | Policy]) -> None:
    for name in (one.name for one in fields(owner)):
        assert getattr(owner(), name) == ALL_RANGES[name].default


def test_names_are_unique() -> None:
    """`LimitExceeded` identifies a limit only by its name."""
    assert len(ALL_RANGES) == len(LIMIT_RANGES) + len(NODE_LIMIT_RANGES) + len(POLICY_RANGES)


def test_limits_of_containers_are_at_least_those_of_their_content() -> None:
    assert LIMITS.chunk_bytes <= LIMITS.session_bytes <= LIMITS.state_bytes
    assert LIMITS.chunk_bytes < LIMITS.batch_bytes
    assert LIMITS.txn_operations <= LIMITS.batch_operations
    assert LIMITS.acquire_count <= LIMITS.batch_acquired
    assert LIMITS.batch_operations <= LIMITS.window_results
    assert NodeLimits().intake_bytes >= LIMITS.batch_bytes
    assert NodeLimits().websocket_frame_bytes > LIMITS.chunk_bytes


def test_sums_of_times_stay_below_62_bits() -> None:
    longest = max(one.maximum for name, one in LIMIT_RANGES.items() if name.endswith("_ms"))
    assert TIME_MAX_MS + longest < 2**62


def test_a_policy_has_the_same_maximum_delay_as_a_store() -> None:
    for name in ("repeat_ms", "repeat_cap_ms"):
        assert POLICY_RANGES[name].maximum == LIMITS.repeat_after_ms == 10 * YEAR_MS


# Setting limits


@pytest.mark.parametrize("name", [*LIMIT_RANGES, *POLICY_RANGES])
def test_a_setting_can_be_changed_only_within_its_range(name: str) -> None:
    one = ALL_RANGES[name]
    driver = Driver()

    def set_to(value: int) -> object:
        settings = ((name, value),)
        return driver.do(SetLimits(settings) if name in LIMIT_RANGES else SetPolicy(7, settings))

    # The lowest and the highest value must not prevent the next change.
    for value in (one.minimum, one.maximum, one.default):
        assert set_to(value) is None
    for value in (one.minimum - 1, one.maximum + 1):
        failure = set_to(value)
        assert failure == OutOfRange(name, value, one.minimum, one.maximum)
        assert not failure.retryable
    assert driver.machine.limits == LIMITS


# Exceeding limits


def bytes_of(length: int) -> bytes:
    return b"x" * length


KEYED = Idempotent(b"a", 1000, New(7))
# If a session has a chunk of 512 KiB, another one of this size reaches state_bytes=1 MiB.
ROOM = MIB - SESSION_OVERHEAD_BYTES - 2 * CHUNK_OVERHEAD_BYTES - 512 * KIB

# For each limit: a value, operations that reach it, and an operation that exceeds it by one.
REACHED: dict[str, tuple[int, tuple[Operation, ...], Operation]] = {
    "chunk_bytes": (10, (New(7, data=bytes_of(10)),), New(7, data=bytes_of(11))),
    "session_bytes": (
        10,
        (New(7, data=bytes_of(4)), Append(1, 1, bytes_of(6))),
        Append(1, 1, b"x"),
    ),
    "session_chunks": (2, (New(7, data=b"x"), Append(1, 1, b"x")), Append(1, 1, b"x")),
    "key_bytes": (10, (New(7, bytes_of(10)),), New(7, bytes_of(11))),
    "consumer_bytes": (10, (New(7, consumer=bytes_of(10)),), New(7, consumer=bytes_of(11))),
    "consumers": (1, (New(7, consumer=b"a"), New(7, consumer=b"a")), Touch(1, 1, b"b")),
    "reason_chars": (
        10,
        (New(7), Store(1, 1, 0, reason="é" * 10)),
        Store(1, None, reason="é" * 11),
    ),
    "repeat_after_ms": (1000, (New(7, repeat_after_ms=1000),), New(7, repeat_after_ms=1001)),
    "themes": (2, (New(1), New(2)), New(3)),
    "txn_operations": (2, (Txn((New(7),) * 2),), Txn((New(7),) * 3)),
    "acquire_count": (3, (Acquire((7,), 3),), Acquire((7,), 4)),
    "acquire_themes": (2, (Acquire((7, 8)),), Acquire((7, 8, 9))),
    "receipts": (1, (KEYED, KEYED, Tick(1000), KEYED), Idempotent(b"b", 1000, New(7))),
    "receipt_bytes": (
        10,
        (Idempotent(bytes_of(10), 1, New(7)),),
        Idempotent(bytes_of(11), 1, New(7)),
    ),
    "receipt_expires_after_ms": (1000, (KEYED,), Idempotent(b"b", 1001, New(7))),
    "max_sessions": (2, (New(7), New(7, repeat_after_ms=0)), New(7)),
    "max_active": (2, (New(7), New(7), New(7, repeat_after_ms=0)), New(7)),
    "max_active_per_group": (1, (New(7, group="a"), New(7, group="b")), New(7, group="a")),
}


@pytest.mark.parametrize("name", REACHED)
def test_a_limit_can_be_reached_but_not_exceeded(name: str) -> None:
    bound, reaching, exceeding = REACHED[name]
    driver = Driver()
    settings = ((name, bound),)
    driver.succeed(SetLimits(settings) if name in LIMIT_RANGES else SetPolicy(7, settings))
    for operation in reaching:
        driver.succeed(operation)
    held = contents(driver.machine)
    assert driver.do(exceeding) == LimitExceeded(name, bound + 1, bound)
    assert contents(driver.machine) == held


def test_state_bytes_limits_the_size_of_the_state() -> None:
    driver = Driver()
    driver.succeed(SetLimits((("state_bytes", MIB),)))
    driver.new(7, data=bytes_of(512 * KIB), repeat_after_ms=0)  # a holder would have headroom
    assert isinstance(driver.do(Append(1, None, bytes_of(ROOM + 1))), LimitExceeded)
    driver.succeed(Append(1, None, bytes_of(ROOM)))
    assert driver.machine.size_bytes == MIB
    for operation in (Append(1, None, b"x"), Send(1, "paid"), Idempotent(b"a", 1, New(7)), New(7)):
        failure = driver.do(operation)
        assert isinstance(failure, LimitExceeded)
        assert failure.limit == "state_bytes"


def test_a_session_can_end_although_no_further_idempotency_key_is_allowed() -> None:
    driver = Driver()
    driver.new(7)
    driver.succeed(SetLimits((("receipts", 0),)))
    once = Idempotent(b"a", 1000, Remove(1, 1))
    assert driver.do(once) == 1
    assert driver.do(once) == SessionNotFound()  # the key was not remembered


def test_batch_bytes_and_batch_operations_limit_a_batch() -> None:
    driver = Driver()
    bound = 64 * KIB
    driver.succeed(SetLimits((("batch_bytes", bound), ("batch_operations", 2))))
    empty_bytes = len(driver.batch(New(7, data=bytes_of(60 * KIB)))) - 60 * KIB
    assert driver.apply(New(7, data=bytes_of(bound - empty_bytes))).failure is None
    refused = driver.apply(New(7, data=bytes_of(bound - empty_bytes + 1)))
    assert refused.failure == LimitExceeded("batch_bytes", bound + 1, bound)
    driver.results(New(7), New(7))
    refused = driver.apply(New(7), New(7), New(7))
    assert refused.failure == LimitExceeded("batch_operations", 3, 2)
    assert driver.machine.session_count == 3


def test_session_bytes_limits_an_acquire_with_several_sessions() -> None:
    driver = Driver()
    driver.succeed(SetLimits((("session_bytes", 10),)))
    for size in (4, 6, 1, 10, 10, 0, 0):
        driver.new(7, data=bytes_of(size), repeat_after_ms=0)
    applied = driver.apply(Acquire((7,), 5))
    assert [len(result) for result in applied.results] == [2]
    assert applied.awake == (7,), "other consumers are not woken for the remaining sessions"
    assert [len(one) for one in driver.results(*[Acquire((7,), 5)] * 4)] == [1, 1, 3, 0]


def test_proposers_limits_their_number() -> None:
    driver = Driver(proposer="a")
    driver.succeed(SetLimits((("proposers", 3),)))
    for proposer in ("b", "c", "a"):
        driver.proposer = proposer
        assert driver.apply(Barrier()).failure is None
    driver.proposer = "d"
    assert driver.apply(Barrier()).failure == LimitExceeded("proposers", 4, 3)
