"""`Expiries` keeps keys in the order of their expiry."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_state.indexes.expiries import Expiries, Expiry

TIMES_MS = st.integers(0, 5_000)
KEYS = st.binary(max_size=2)
ADD = st.tuples(st.just("add"), TIMES_MS, KEYS)
REMOVE = st.tuples(st.just("remove"), st.integers(0, 20), st.just(b""))
LOOK = st.tuples(st.just("look"), st.just(0), st.just(b""))


@given(st.lists(ADD | REMOVE | LOOK, max_size=60))
def test_first_is_the_key_that_expires_first(
    steps: list[tuple[str, int, bytes]],
) -> None:
    expiries, present = Expiries(), set[Expiry]()
    for what, number, key in steps:
        if what == "add" and (number, key) not in present:
            expiries.add(number, key)
            present.add((number, key))
        elif what == "remove" and present:
            gone = sorted(present)[number % len(present)]
            expiries.remove(*gone)
            present.remove(gone)
        elif what == "look":
            assert expiries.first() == min(present, default=None)
    while present:
        first = expiries.first()
        assert first == min(present)
        expiries.remove(*first)
        present.remove(first)
    assert expiries.first() is None


def test_removing_an_unknown_key_raises_key_error() -> None:
    expiries = Expiries()
    expiries.add(1, b"a")
    for expires_ms, key in ((1, b"b"), (2, b"a"), (5000, b"a")):
        with pytest.raises(KeyError):
            expiries.remove(expires_ms, key)


@pytest.mark.slow
def test_removed_keys_take_no_memory() -> None:
    """Removed keys are dropped at once, not only when they would have expired."""
    expiries = Expiries()
    expiries.add(0, b"stays")
    tracemalloc.start()
    try:
        for number in range(1, 20_000):
            expires_ms, key = number * 100_000, b"%d" % number
            expiries.add(expires_ms, key)
            assert expiries.first() == (0, b"stays")
            expiries.remove(expires_ms, key)
        # Other threads of this process allocate memory too.
        left = tracemalloc.take_snapshot().filter_traces(
            [tracemalloc.Filter(inclusive=True, filename_pattern="*expiries.py")]
        )
    finally:
        tracemalloc.stop()
    assert 0 < sum(one.size for one in left.traces) < 10_000
