"""A capture has the state of one moment, however slowly it is read. Damaged data does not load.

`test_model` reads, abandons and loads captures at random moments. `scenarios/checkpoints.txt` shows
which records a capture has.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import pairwise
from typing import Any

import pytest

from ritornello_state import (
    FIELDS,
    Backoff,
    Capture,
    DamagedStateError,
    Item,
    Loader,
    StateMachine,
    load,
)
from ritornello_state.checkpoints.layout import LEVEL_BY_VERSION
from ritornello_state.levels import LEVEL
from ritornello_state.operations import Append, NameTheme, New, Remove, Replace, SetPolicy
from ritornello_state.records import CHECK, META, OLD_PACE, RECEIPT, SESSION
from tests.state.disk import Disk, whole
from tests.state.driver import Driver, everything, level_entry, replay, rich_batches


def items_of(capture: Capture) -> list[Item]:
    """Read the rest of a capture, and commit it."""
    items = [item for piece in capture.pieces() for item in piece]
    capture.commit()
    return items


# Reading


@pytest.mark.parametrize("size_bytes", [10, 10_000], ids=["small", "large"])
def test_chunks_that_change_during_a_capture_are_written_with_their_old_content(
    size_bytes: int,
) -> None:
    # The digest needs a hash of each session's chunks.
    # The machine keeps this hash only for large sessions, so both sizes are tested.
    chunk = b"x" * size_bytes
    driver = Driver()
    machine = driver.machine
    disk = Disk()
    driver.results(New(1, data=chunk), New(1, data=chunk), New(1, data=chunk))
    disk.write_capture(machine.capture_changes())
    driver.results(Append(1, 1, b"a"), Replace(2, 1, b"b"), Append(3, 1, b"c"))
    digest = machine.digest()
    capture = machine.capture_changes()
    driver.results(Replace(1, 1, chunk), Append(2, 1, b"d"), Remove(3, 1))
    disk.write_capture(capture, 1)
    assert disk.digest == load(disk).digest() == digest
    disk.write_capture(machine.capture_changes(), 1)
    assert disk.digest == load(disk).digest() == machine.digest()
    assert {one.identity: one.chunks for one in disk if one.kind == SESSION} == {
        1: (chunk,),
        2: (b"b", b"d"),
    }


def test_reading_the_state_marks_no_record_as_changed() -> None:
    driver = Driver()
    machine = driver.machine
    driver.results(New(1), New(1, consumer=b"c"))
    items_of(machine.capture_changes())
    machine.digest()
    items_of(machine.capture_everything())
    machine.stale(10)
    assert machine.change_count == 0
    assert [one.kind for one in items_of(machine.capture_changes())] == [META, CHECK]


def test_pieces_have_about_the_requested_size() -> None:
    driver = Driver()
    driver.results(*(New(1, data=b"x" * 1_000) for _ in range(100)))
    pieces = list(driver.machine.capture_everything().pieces(10_000))
    assert 8 <= len(pieces) <= 20
    assert all(sum(len(b"".join(one.chunks)) for one in piece) <= 11_000 for piece in pieces)


def test_a_piece_of_size_zero_has_one_item() -> None:
    machine = replay(rich_batches())
    assert {len(piece) for piece in machine.capture_everything().pieces(0)} == {1}


def test_only_one_capture_can_be_open() -> None:
    machine = StateMachine()
    for begin in (machine.capture_changes, machine.capture_everything):
        capture = begin()
        for also in (machine.capture_changes, machine.capture_everything):
            with pytest.raises(RuntimeError, match="another capture"):
                also()
        with pytest.raises(RuntimeError):
            capture.commit()  # it was not read yet
        assert [item.kind for item in items_of(capture)] == [META, CHECK]
        assert capture.next_piece() == []
        with pytest.raises(RuntimeError):
            capture.abandon()


@pytest.mark.slow
def test_a_loaded_machine_forgets_the_same_themes() -> None:
    # After a removal, the session's id stays in an index for a while.
    # The loaded machine has no such ids, but both machines must forget the same themes.
    driver = Driver()
    driver.succeed(SetPolicy(1, (("backoff", Backoff.EXPONENTIAL),)))  # default of named themes
    for _ in range(3):
        driver.results(*[New(1, repeat_after_ms=60_000)] * 4000)
    for start in range(1, 12_001, 4000):
        driver.results(*(Remove(one, None) for one in range(start, start + 4000)))
    loaded = Driver(load(whole(driver.machine)), incarnation=2)
    driver.incarnation = 2
    driver.sequence = 0
    for one in (driver, loaded):
        one.succeed(NameTheme(1, "ship"))
    assert loaded.machine.digest() == driver.machine.digest()


# Damage


@cache
def rich_state(level: int = LEVEL) -> tuple[tuple[Item, ...], int]:
    """The items of a state with every kind of record, and its digest."""
    batches = rich_batches(level)
    if level < LEVEL:
        batches = batches[: batches.index(level_entry(LEVEL))]
    machine = replay(batches, level=level)
    return tuple(everything(machine)), machine.digest()


def is_damage_detected(items: Iterable[Any], level: int = LEVEL) -> bool:
    """Whether loading detects the damage. If not, the damage must have had no effect."""
    try:
        machine = load(items)
    except DamagedStateError:
        return True
    assert machine.digest() == rich_state(level)[1]
    return False


@pytest.mark.slow
def test_missing_repeated_and_reordered_items_are_detected() -> None:
    items, _ = rich_state()
    assert {item.kind for item in items} == set(FIELDS) - {OLD_PACE}
    assert not is_damage_detected(items)
    for place in range(len(items)):
        assert is_damage_detected(items[:place])
        assert is_damage_detected([*items[:place], *items[place + 1 :]])
        assert is_damage_detected([*items[: place + 1], *items[place:]])
    for place, (one, other) in enumerate(pairwise(items)):
        swapped = [*items[:place], other, one, *items[place + 2 :]]
        assert is_damage_detected(swapped) == (one.kind != other.kind)


JUNK: tuple[Any, ...] = (
    *(None, True, -1, 0, 2**64 - 1, 1.5, "junk", b"junk", (), (None,)),
    *([[]], {}, object(), Item),
)


def damaged(value: Any) -> Iterator[Any]:
    """The value with junk in each possible place, and with slight changes."""
    yield from JUNK
    if isinstance(value, int):
        yield value ^ 1
    if isinstance(value, str | bytes | tuple):
        yield from (value[:-1], value * 2)
    if isinstance(value, tuple):
        for place, inner in enumerate(value):
            for other in damaged(inner):
                yield (*value[:place], other, *value[place + 1 :])


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(FIELDS))
def test_a_damaged_item_is_detected_or_has_no_effect(kind: int) -> None:
    level = 15 if kind == OLD_PACE else LEVEL
    items, _ = rich_state(level)
    places = [place for place, item in enumerate(items) if item.kind == kind]
    place = max(places, key=lambda one: len(repr(items[one])))
    item = items[place]
    others = [
        Item(*item[:position], other, *item[position + 1 :])
        for position, part in enumerate(item)
        for other in damaged(part)
    ]
    # Python refuses to print very long numbers, so the error cannot name this item.
    for other in (*others, *JUNK, item._replace(identity=10**5000)):
        is_damage_detected([*items[:place], other, *items[place + 1 :]], level)


def test_a_wrong_version_and_a_wrong_digest_are_detected() -> None:
    items, digest = rich_state()
    meta = items[0]
    assert meta.fields is not None
    for version in (0, 1, 2, 3, max(LEVEL_BY_VERSION) + 1, None, "4"):
        with pytest.raises(DamagedStateError, match="version"):
            load([meta._replace(fields=(version, *meta.fields[1:])), *items[1:]])
    for wrong in (digest ^ 1, 0, digest + 2**60):
        with pytest.raises(DamagedStateError):
            load([*items[:-1], Item(CHECK, 0, (wrong, meta.fields[1]))])


def test_an_incomplete_state_does_not_load() -> None:
    items, _ = rich_state()
    loader = Loader()
    with pytest.raises(DamagedStateError, match="incomplete"):
        loader.finish()
    loader.feed(items[:-1])
    with pytest.raises(DamagedStateError, match="incomplete"):
        loader.finish()


@pytest.mark.slow
def test_results_nested_too_deeply_are_detected() -> None:
    items = list(rich_state()[0])
    place = next(place for place, item in enumerate(items) if item.kind == RECEIPT)
    fields = items[place].fields
    assert fields is not None
    for depth in (600, 100_000):
        nested: Any = 1
        for _ in range(depth):
            nested = (4, nested)
        items[place] = items[place]._replace(fields=(*fields[:3], nested))
        assert is_damage_detected(items)


def test_the_error_names_the_item() -> None:
    items = list(rich_state()[0])
    place = next(place for place, item in enumerate(items) if item.kind == SESSION)
    item = items[place]
    assert item.fields is not None
    items[place] = item._replace(fields=(*item.fields[:5], -1, *item.fields[6:]))
    with pytest.raises(DamagedStateError, match=f"^session {item.identity!r}: -1 is not an int"):
        load(items)
