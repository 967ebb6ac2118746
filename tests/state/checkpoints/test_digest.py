"""Two states have the same digest only if they are equal. Only changed records are hashed again."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any

import pytest

from ritornello_state import Operation, Phase, Session, encode, encode_batch
from ritornello_state.checkpoints import layout
from ritornello_state.errors import SessionNotFound
from ritornello_state.limits import LIMIT_RANGES
from ritornello_state.operations import (
    Append,
    Barrier,
    ForgetProposer,
    Idempotent,
    New,
    Park,
    Pause,
    Remove,
    Resume,
    SetLimits,
    Tick,
    Txn,
)
from ritornello_state.policy import POLICY_RANGES, Defaults, Policy
from ritornello_state.records import (
    Answers,
    Consumer,
    Receipt,
    Theme,
    Window,
)
from tests.state.driver import Driver

# Sessions: 1 active with a consumer, 2 stored, 3 parked, 4 ready, 5 active without a consumer
BEGINNING: tuple[Operation, ...] = (
    Tick(1_000),
    New(1, b"key", b"one", consumer=b"c"),
    New(1, data=b"two", repeat_after_ms=60_000),
    New(2, data=b"three"),
    New(1, data=b"four", repeat_after_ms=0),
    New(2, data=b"five"),
    Park(3, 1, "a reason"),
    Idempotent(b"request", 60_000, Barrier()),
    Idempotent(b"request", 60_000, New(3, b"once")),
)


def prepared() -> Driver:
    driver = Driver()
    driver.results(*BEGINNING)
    return driver


def digest_without_results(driver: Driver) -> int:
    """The digest after dropping the recorded results. The driver cannot be used afterwards."""
    Driver(driver.machine, proposer="other").succeed(ForgetProposer(driver.proposer))
    return driver.machine.digest()


# Equal and different states


def test_equal_states_with_different_histories_have_the_same_digest() -> None:
    one, other = Driver(), Driver()
    one.results(Tick(5), New(1, b"a", b"x"), New(2, b"b", b"y"), Append(1, 1, b"z"))
    other.results(Tick(1), Tick(4))
    other.results(Pause(1), Tick(5), New(1, b"a", b"x"))
    other.results(
        New(2, b"b", b"y"), Txn((New(3), Remove(9, 9))), Resume(1), Append((1, b"a"), 1, b"z")
    )
    assert digest_without_results(one) == digest_without_results(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ((b"ab",), (b"a", b"b")),
        ((b"a", b"b"), (b"b", b"a")),
        ((b"a",), (b"b",)),
        ((b"a", b"a"), (b"a",)),
        ((b"a" * 5_000, b"b"), (b"a" * 5_000, b"c")),
        ((b"a" * 5_000, b"b"), (b"a" * 4_999, b"ab")),
    ],
    ids=["split", "order", "byte", "count", "after a long one", "split after a long one"],
)
def test_different_chunks_have_different_digests(
    one: tuple[bytes, ...], other: tuple[bytes, ...]
) -> None:
    digests = set()
    for chunks in (one, other):
        driver = Driver()
        # Both machines get the same number of operations, so only the chunks differ.
        driver.results(New(1, data=chunks[0]), *(Append(1, 1, b"") for _ in range(3 - len(chunks))))
        driver.machine.digest()
        driver.results(*(Append(1, 1, chunk) for chunk in chunks[1:]))
        digests.add(digest_without_results(driver))
    assert len(digests) == 2


def test_the_digest_does_not_depend_on_the_index_in_the_log() -> None:
    driver, twin = Driver(), Driver()
    batch = encode_batch("node", 1, 1, 1, [encode(New(1))])
    driver.machine.apply(1, batch)
    twin.machine.apply(1_000, batch)
    assert driver.machine.digest() == twin.machine.digest()
    before = driver.machine.digest()
    assert driver.machine.apply(2, batch).duplicate
    assert driver.machine.apply(3, b"no batch").failure is not None
    assert driver.machine.digest() == before
    assert driver.machine.applied_index == 3


# Each field of each record must be in the digest, otherwise two nodes could differ without notice.
# These tests use private attributes, because no operation changes some of the fields alone.


def _set(name: str, value: object) -> Callable[[Any], None]:
    def change(record: object) -> None:
        assert getattr(record, name) != value
        setattr(record, name, value)

    return change


def _set_policy(name: str) -> Callable[[Any], None]:
    return _set("policy", Policy(**{name: POLICY_RANGES[name].maximum}))


RECORD_CHANGES: dict[type, dict[str, Callable[[Any], None]]] = {
    Session: {
        "theme": _set("theme", Theme(7, 0)),
        "key": _set("key", b"another"),
        "phase": _set("phase", Phase.PARKED),
        "priority": _set("priority", 5),
        "epoch": _set("epoch", 9),
        "revision": _set("revision", 9),
        "attempts": _set("attempts", 9),
        "created_ms": _set("created_ms", 5),
        "updated_ms": _set("updated_ms", 5),
        "due_ms": _set("due_ms", 5),
        "touched_ms": _set("touched_ms", 5),
        "lease_ms": _set("lease_ms", 5),
        "progress_ms": _set("progress_ms", 5),
        "consumer": _set("consumer", Consumer(b"another", 0)),
        "trace": _set("trace", b"another"),
        "history": _set("history", ((0, "", 1, 0, 0),)),
        "chunks": lambda one: one.chunks.append(b"more"),
    },
    Theme: {
        **{f"policy.{one.name}": _set_policy(one.name) for one in fields(Policy)},
        "defaults": _set("defaults", Defaults((("max_active", 3),), ())),
        "overflows": _set("overflows", value=True),
        "paused": _set("paused", value=True),
        "served": _set("served", 9),
        "theme_id": _set("theme_id", 9),
    },
    Consumer: {
        "consumer_id": _set("consumer_id", b"another"),
        "seen_ms": _set("seen_ms", 5),
    },
    Window: {
        "proposer": _set("proposer", "another"),
        "incarnation": _set("incarnation", 5),
        "floor": _set("floor", 0),
    },
    Answers: {
        "proposer": _set("proposer", "another"),
        "sequence": _set("sequence", 5),
        "results": _set("results", ()),
        "failure": _set("failure", SessionNotFound()),
    },
    Receipt: {
        "key": _set("key", b"another"),
        "fingerprint": _set("fingerprint", b"another"),
        "expires_ms": _set("expires_ms", 5),
        "result": _set("result", None),
        "unused_id": _set("unused_id", 5),
    },
}
CHANGES = [(kind, name) for kind, changes in RECORD_CHANGES.items() for name in changes]


@pytest.mark.parametrize(("kind", "name"), CHANGES, ids=lambda one: getattr(one, "__name__", one))
def test_each_field_of_a_record_is_in_the_digest(kind: type, name: str) -> None:
    driver = prepared()
    tables = driver.machine._tables  # noqa: SLF001
    record = next(
        one for of_kind in tables.everything() for one in of_kind if isinstance(one, kind)
    )
    if isinstance(record, Session):
        assert record.session_id == 1
    before = driver.machine.digest()
    tables.change_tracker.will_change(record)
    RECORD_CHANGES[kind][name](record)
    assert driver.machine.digest() != before


@pytest.mark.skipif(not hasattr(Session, "__slots__"), reason="only sources list the fields")
def test_record_changes_lists_all_fields() -> None:
    derived = {
        *("session_id", "place", "size_bytes", "lease_bucket", "data_digest", "digested_chunks"),
        *("mark", "digest", "captured", "saved"),
    }
    assert {*Session.__slots__, "due_ms"} - derived == set(RECORD_CHANGES[Session])
    assert set(Consumer.__slots__) - {"buckets", "groups", "population"} == set(
        RECORD_CHANGES[Consumer]
    )
    assert set(Window.__slots__) - {"answers", "result_count"} == set(RECORD_CHANGES[Window])
    assert set(Answers.__slots__) - {"weight"} == set(RECORD_CHANGES[Answers])
    assert set(Receipt.__slots__) - {"size_bytes"} == set(RECORD_CHANGES[Receipt])
    own = {name for name in RECORD_CHANGES[Theme] if "." not in name}
    derived = {"counts", "groups", "keys", "ready", "throttled_until_ms", "id_index", "size_bytes"}
    derived |= {"history", "keep_ms", "parked", "expiry"}
    derived |= {"done_bytes", "discounts", "finished_bytes"}
    # `started_us` is part of the policy's record.
    elsewhere = {"grouped", "packed_groups", "policy", "started_us", "reindexing"}
    assert set(Theme.__slots__) - derived - elsewhere == own


@pytest.mark.parametrize(
    "name", ["term", "now_ms", "horizon", "last_session_id", "key_epoch", "turn"]
)
def test_each_number_of_the_state_is_in_the_digest(name: str) -> None:
    driver = prepared()
    tables = driver.machine._tables  # noqa: SLF001 - see above
    before = driver.machine.digest()
    setattr(tables, name, getattr(tables, name) + 1)
    assert driver.machine.digest() != before


@pytest.mark.parametrize("name", list(LIMIT_RANGES))
def test_each_limit_is_in_the_digest(name: str) -> None:
    driver, twin = prepared(), prepared()
    value = LIMIT_RANGES[name].maximum
    assert driver.results(SetLimits(((name, value),))) == (None,)
    twin.results(SetLimits(()))
    assert getattr(driver.machine.limits, name) == value
    assert driver.machine.digest() != twin.machine.digest()


@pytest.mark.skipif(layout.__file__.endswith(".so"), reason="compiled functions stay as they are")
def test_only_changed_records_are_hashed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = Driver()
    for _ in range(10):
        driver.results(*(New(1, repeat_after_ms=5, data=b"x") for _ in range(100)))
    driver.machine.digest()
    hashed: list[object] = []
    digest = layout.digest

    def counting(record: Any, fields: tuple[Any, ...]) -> int:
        hashed.append(record)
        return digest(record, fields)

    monkeypatch.setattr(layout, "digest", counting)
    driver.machine.digest()
    assert hashed == []
    driver.results(Append(7, None, b"y"), Append(7, None, b"z"))
    driver.machine.digest()
    assert [type(one) for one in hashed] == [Session, Answers]
    hashed.clear()
    driver.results(Tick(5))
    driver.machine.digest()
    # The session that becomes ready needs no new hash.
    assert [type(one) for one in hashed] == [Answers]
