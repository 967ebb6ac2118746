"""Records round-trip, and invalid bytes are refused."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_cluster.storage.records import (
    INTEGER_MAX,
    Base,
    Commit,
    Entry,
    Identity,
    Incarnation,
    MalformedError,
    Record,
    State,
    Truncate,
    Vote,
    decode,
    encode,
)

numbers = st.integers(0, INTEGER_MAX)
texts = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=200)
commands = st.one_of(st.binary(max_size=50), st.binary(min_size=4090, max_size=4105))
records: st.SearchStrategy[Record | State] = st.one_of(
    st.builds(Entry, numbers, numbers, commands),
    st.builds(Truncate, numbers),
    st.builds(Vote, numbers, st.none() | texts),
    st.builds(Commit, numbers),
    st.builds(Base, numbers, numbers, st.booleans()),
    st.builds(Incarnation, numbers),
    st.builds(
        State,
        st.builds(Identity, texts, texts),
        numbers,
        numbers,
        st.none() | texts,
        numbers,
        numbers,
        numbers,
        numbers,
        numbers,
    ),
)


def encoded(given_records: list[Record | State]) -> bytes:
    buffers, size_bytes = encode(given_records)
    data = b"".join(buffers)
    assert size_bytes == len(data)
    return data


def check_decoded(data: bytes) -> None:
    """Decode, and check that the records round-trip."""
    found = decode(memoryview(data))
    assert decode(memoryview(encoded(found))) == found


@given(st.lists(records))
def test_records_round_trip(some: list[Record | State]) -> None:
    back = decode(memoryview(encoded(some)))
    assert back == some
    assert [type(record) for record in back] == [type(record) for record in some]


@pytest.mark.slow
@given(st.lists(records, min_size=1, max_size=3), st.data())
def test_damaged_bytes_are_records_or_malformed(
    some: list[Record | State], data: st.DataObject
) -> None:
    changed = bytearray(encoded(some))
    for _ in range(data.draw(st.integers(1, 3))):
        changed[data.draw(st.integers(0, len(changed) - 1))] = data.draw(st.integers(0, 255))
    del changed[data.draw(st.integers(0, len(changed))) :]
    with contextlib.suppress(MalformedError):
        check_decoded(bytes(changed))


@given(st.binary(max_size=300))
def test_any_bytes_are_records_or_malformed(data: bytes) -> None:
    with contextlib.suppress(MalformedError):
        check_decoded(data)
