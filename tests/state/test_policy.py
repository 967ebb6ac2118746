"""The delay before the next attempt: fixed or exponential, with a cap and jitter."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_state import Backoff, Policy
from ritornello_state.limits import HOUR_MS, LIMIT_RANGES, SECOND_MS
from ritornello_state.policy import DEFAULT_POLICY, POLICY_RANGES

REPEAT_MAX_MS = LIMIT_RANGES["repeat_after_ms"].default
ids = st.integers(1, 2**48 - 1)
attempts = st.integers(0, 2**63 - 1)


def policies() -> st.SearchStrategy[Policy]:
    """Any policy that SetPolicy accepts."""
    return st.builds(
        Policy,
        **{name: st.integers(one.minimum, one.maximum) for name, one in POLICY_RANGES.items()},
    )


def exponential(repeat_ms: int, cap_ms: int, jitter_permille: int = 0) -> Policy:
    return Policy(
        repeat_ms=repeat_ms,
        backoff=Backoff.EXPONENTIAL,
        repeat_cap_ms=cap_ms,
        jitter_permille=jitter_permille,
    )


@given(ids, attempts, st.integers(0, REPEAT_MAX_MS))
def test_a_fixed_delay_does_not_depend_on_the_attempt(
    session_id: int, attempt: int, repeat_ms: int
) -> None:
    policy = Policy(repeat_ms=repeat_ms, jitter_permille=0)
    assert policy.delay_ms(session_id, attempt) == repeat_ms


def test_an_exponential_delay_doubles_up_to_the_cap() -> None:
    policy = exponential(1000, 60_000)
    delays = [policy.delay_ms(1, attempt) for attempt in range(10)]
    assert delays == [1000, 1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000, 60_000]


@given(ids, attempts)
def test_an_exponential_delay_never_exceeds_the_cap(session_id: int, attempt: int) -> None:
    assert exponential(0, HOUR_MS).delay_ms(session_id, attempt) == 0
    assert exponential(1, REPEAT_MAX_MS).delay_ms(session_id, attempt) <= REPEAT_MAX_MS
    assert exponential(1, REPEAT_MAX_MS).delay_ms(session_id, 64 + attempt) == REPEAT_MAX_MS


@pytest.mark.parametrize(
    ("level", "repeat_ms", "delay_ms"),
    [(14, 60_000, 1000), (15, 60_000, 60_000), (15, 10_000, 1000)],
)
def test_the_cap_shortens_only_the_default_first_delay(
    level: int, repeat_ms: int, delay_ms: int
) -> None:
    policy = exponential(repeat_ms, 1000)
    assert [policy.delay_ms(1, attempt, level) for attempt in (1, 5)] == [delay_ms] * 2


def test_the_cap_does_not_apply_to_a_fixed_delay() -> None:
    policy = Policy(repeat_ms=2 * HOUR_MS, repeat_cap_ms=HOUR_MS, jitter_permille=0)
    assert policy.delay_ms(1, 5) == 2 * HOUR_MS


@given(policies(), ids, attempts)
def test_jitter_stays_within_its_range(policy: Policy, session_id: int, attempt: int) -> None:
    plain_ms = Policy(
        repeat_ms=policy.repeat_ms,
        backoff=policy.backoff,
        repeat_cap_ms=policy.repeat_cap_ms,
        jitter_permille=0,
    ).delay_ms(session_id, attempt)
    delay_ms = policy.delay_ms(session_id, attempt)
    spread_ms = plain_ms * policy.jitter_permille // 1000
    assert plain_ms - spread_ms <= delay_ms <= min(plain_ms + spread_ms, REPEAT_MAX_MS)
    assert delay_ms >= 0
    assert type(delay_ms) is int


# The delays by (session id, attempt).
# All versions must compute the same delays, because a node replays the log of earlier versions.
PINNED_MS = {
    (1, 1): 10_682,
    (1, 2): 10_819,
    (1, 3): 9_735,
    (2, 1): 10_915,
    (2**48 - 1, 1): 9_886,
    (2**48 - 1, 1000): 10_099,
}


def test_the_jitter_never_changes() -> None:
    found = {key: DEFAULT_POLICY.delay_ms(*key) for key in PINNED_MS}
    assert found == PINNED_MS


def test_jitter_spreads_sessions_that_failed_together() -> None:
    """The delays of 10,000 sessions cover the whole range evenly."""
    policy = Policy(repeat_ms=10 * SECOND_MS, jitter_permille=500)
    tenths = Counter(
        (policy.delay_ms(session_id, 1) - 5 * SECOND_MS) // SECOND_MS
        for session_id in range(1, 10_001)
    )
    # The largest possible delay belongs to the last tenth.
    tenths[9] += tenths.pop(10, 0)
    assert sorted(tenths) == list(range(10))
    assert all(850 < count < 1150 for count in tenths.values())


def test_jitter_differs_between_the_attempts_of_a_session() -> None:
    """The delays are neither all shorter nor all longer than the average."""
    policy = Policy(repeat_ms=10 * SECOND_MS, jitter_permille=500)
    delays = [policy.delay_ms(1, attempt) for attempt in range(1, 1001)]
    assert len(set(delays)) > 900
    assert 9500 < sum(delays) / len(delays) < 10_500


def test_sessions_with_an_equal_delay_differ_in_the_next_attempt() -> None:
    policy = Policy(repeat_ms=100, jitter_permille=1000)
    pairs = [
        (one, other)
        for one in range(1, 60)
        for other in range(one + 1, 60)
        if policy.delay_ms(one, 1) == policy.delay_ms(other, 1)
    ]
    assert pairs
    again = [pair for pair in pairs if policy.delay_ms(pair[0], 2) == policy.delay_ms(pair[1], 2)]
    assert len(again) < len(pairs) / 2
