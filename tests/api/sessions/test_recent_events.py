"""The latest events of a node, compared with a list that keeps all events."""

import asyncio
import sys
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_api.node.gateway import Watcher
from ritornello_api.sessions import recent_events as module
from ritornello_api.sessions.recent_events import (
    EVENT_BYTES,
    KEPT_BYTES,
    EventPosition,
    GoneError,
    RecentEvents,
    TimeShare,
)
from ritornello_state import Applied, EventKind
from ritornello_state.events import RawEvent


class Node:
    """Applies batches with and without events, and notifies its watchers."""

    def __init__(self, applied_index: int = 0) -> None:
        self.watchers: list[Watcher] = []
        self.applied_index = applied_index
        self.now_ms = 0
        self.all: list[tuple[EventPosition, RawEvent]] = []
        self._count = 0

    def apply(self, event_count: int) -> None:
        events = []
        self.applied_index += 1
        for position in range(event_count):
            self._count += 1
            event = (EventKind.APPENDED, self._count, 7, None, 1)
            events.append(event)
            self.all.append((EventPosition(self.applied_index, position), event))
        self.tell(tuple(events))

    def tell(self, events: tuple[RawEvent, ...]) -> None:
        for one in self.watchers:
            one.on_applied(Applied(self.applied_index, (), raw_events=events))

    def install(self, applied_index: int) -> None:
        self.applied_index = applied_index
        for one in self.watchers:
            one.on_installed()


@pytest.fixture(autouse=True)
def _no_minimum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "EVENTS_MIN", 0)


def events_after(
    recent: RecentEvents, place: EventPosition, count: int = 1000
) -> list[tuple[EventPosition, RawEvent]]:
    """The events after a place, each with its own place."""
    return [
        (EventPosition(log_index, position), event)
        for log_index, first, events, _ in recent.after(place, count)
        for position, event in enumerate(events, first)
    ]


# Places


@given(st.integers(0, 10**18 - 1), st.none() | st.integers(0, 10**9 - 1))
def test_a_written_place_is_read_back_unchanged(log_index: int, position: int | None) -> None:
    place = EventPosition(log_index) if position is None else EventPosition(log_index, position)
    assert EventPosition.of(str(place)) == place


@pytest.mark.parametrize(
    "text", ["", ".", "1.", ".1", "-1", "1.2.3", "1 ", "0x1", "\u0661", "9" * 19, "1." + "9" * 10]
)
def test_invalid_text_is_no_place(text: str) -> None:
    assert EventPosition.of(text) is None


def test_the_place_of_a_batch_is_after_all_its_events() -> None:
    assert EventPosition(3, 10**9 - 1) < EventPosition(3) < EventPosition(4, 0)


# Reading


@given(
    sizes=st.lists(st.integers(0, 5), max_size=30),
    events_max=st.integers(0, 40),
    start=st.integers(0, 100),
    data=st.data(),
)
def test_a_reader_gets_all_later_events_or_an_error(
    sizes: list[int], events_max: int, start: int, data: st.DataObject
) -> None:
    node = Node(start)
    recent = RecentEvents(node, events_max=events_max)
    for size in sizes:
        node.apply(size)
    assert recent.event_count <= max(events_max, max(sizes, default=0))
    assert recent.end == EventPosition(node.applied_index)
    kept = [place for place, _ in node.all][-recent.event_count :] if recent.event_count else []
    for place in [EventPosition(start), *(place for place, _ in node.all), recent.end]:
        after = [(one, event) for one, event in node.all if one > place]
        if set(kept) >= {one for one, _ in after}:
            count = data.draw(st.integers(1, 20))
            assert events_after(recent, place) == after
            assert events_after(recent, place, count) == after[:count]
            whole = EventPosition(place.log_index)
            assert events_after(recent, whole) == [one for one in node.all if one[0] > whole]
        else:
            with pytest.raises(GoneError):
                recent.after(place, 1)


def test_events_from_before_the_start_are_gone() -> None:
    recent = RecentEvents(Node(50), events_max=10)
    for place in (EventPosition(0), EventPosition(49), EventPosition(50, 3)):
        with pytest.raises(GoneError):
            recent.after(place, 1)
    assert recent.after(EventPosition(50), 1) == []
    assert recent.resyncs == 3


def test_a_reader_ahead_of_this_node_gets_no_event_twice() -> None:
    node = Node()
    recent = RecentEvents(node, events_max=100)
    node.apply(2)
    ahead = EventPosition(3, 0)
    assert recent.after(ahead, 10) == []
    node.apply(2)
    assert recent.after(ahead, 10) == []
    node.apply(2)
    assert [place for place, _ in events_after(recent, ahead)] == [EventPosition(3, 1)]


def test_after_a_snapshot_was_installed_earlier_events_are_gone() -> None:
    node = Node()
    recent = RecentEvents(node, events_max=100)
    node.apply(3)
    node.install(10)
    assert (recent.end, recent.event_count) == (EventPosition(10), 0)
    with pytest.raises(GoneError):
        recent.after(EventPosition(1), 10)
    node.apply(1)
    assert [place for place, _ in events_after(recent, EventPosition(10))] == [EventPosition(11, 0)]


def test_the_newest_batch_is_kept_whole_however_large() -> None:
    node = Node()
    recent = RecentEvents(node, events_max=2)
    node.apply(1)
    node.apply(50)
    assert len(recent.after(EventPosition(1, 0), 100)[0].events) == 50
    node.apply(1)
    assert recent.event_count == 1


# Costs


class Sealed:
    """An event that must not be read."""

    def __iter__(self) -> Any:
        raise AssertionError("the events of a batch were read")

    __getitem__ = __iter__  # type: ignore[assignment]


def test_a_batch_is_added_without_reading_its_events() -> None:
    node = Node()
    recent = RecentEvents(node, events_max=25)
    for _ in range(10):
        node.applied_index += 1
        node.tell([Sealed()] * 10)
    assert recent.event_count == 20


def test_an_event_needs_no_more_memory_than_is_counted() -> None:
    session_id, key, revision = 2**47, b"k" * 256, 2**40
    event = (EventKind.CREATED, session_id, 2**32 - 1, key, revision)
    parts = sum(map(sys.getsizeof, (event, session_id, key, revision, event[2])))
    # 16 bytes for the garbage collector's header, and 8 for a reference to the event
    assert parts + 16 + 8 <= EVENT_BYTES


def test_memory_is_limited_whatever_the_settings_say() -> None:
    recent = RecentEvents(Node(), events_max=10**12)
    assert recent._events_max * EVENT_BYTES <= KEPT_BYTES  # noqa: SLF001 - a GiB of events


def test_the_last_wanted_events_are_sought_only_among_the_newest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "_SEARCHED_MAX", 7)
    node: Any = Node()
    recent = RecentEvents(node, events_max=100)
    for _ in range(4):
        node.apply(3)

    for count, first in ((1, 12), (3, 8), (6, 6)):
        place = recent.before_last(count, lambda event: event[1] % 2 == 0)
        assert events_after(recent, place) == node.all[first - 1 :]


def test_a_minimum_is_kept_whatever_the_settings_say(monkeypatch: pytest.MonkeyPatch) -> None:
    """Readers need some older events, as more batches may be applied before they read an event."""
    monkeypatch.setattr(module, "EVENTS_MIN", 20)
    node = Node()
    recent = RecentEvents(node, events_max=0)
    for _ in range(20):
        node.apply(1)
    assert len(events_after(recent, EventPosition(0))) == 20


# Waiting


async def test_waiting_readers_are_told_once_and_only_of_events() -> None:
    node = Node()
    recent = RecentEvents(node, events_max=100)
    changed = recent.changed()
    assert recent.changed() is changed
    node.apply(0)
    assert not changed.done()
    node.apply(1)
    assert changed.done()
    assert not recent.changed().done()
    node.apply(1)


async def test_waiting_readers_are_told_of_an_installed_snapshot() -> None:
    node = Node()
    recent = RecentEvents(node, events_max=100)
    changed = recent.changed()
    node.install(5)
    assert changed.done()


async def test_a_turn_has_one_owner_and_is_followed_by_a_pause() -> None:
    time_share = TimeShare()
    loop = asyncio.get_running_loop()
    spans: list[tuple[float, float]] = []

    async def work() -> None:
        async with time_share:
            begin_s = loop.time()
            while loop.time() < begin_s + 0.01:
                pass
            spans.append((begin_s, loop.time()))

    await asyncio.gather(*(work() for _ in range(5)))
    for (begin_s, end_s), (next_s, _) in pairwise(spans):
        assert next_s - end_s >= 3 * (end_s - begin_s)


async def test_a_cancelled_reader_takes_no_turn() -> None:
    time_share = TimeShare()

    async def work() -> None:
        async with time_share:
            pass

    async with time_share:
        waiting = [asyncio.ensure_future(work()) for _ in range(3)]
        await asyncio.sleep(0)
        waiting[0].cancel()
        waiting[2].cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    async with asyncio.timeout(60):
        await work()
