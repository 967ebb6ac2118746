"""Lists of sessions, page by page.

A list is ordered by theme and id, and a cursor is the place after which the next page begins. A
list with the newest sessions first is ordered by id alone, because new sessions have higher ids. So
a session that exists during the whole listing is on exactly one page, and any node can answer any
page.

A page is collected in short turns, so that the node can do other work in between. If few sessions
match, the page ends after `PAGE_IDS` ids, perhaps empty, and the next page continues from there.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heapreplace
from typing import NamedTuple

from ritornello_api.node.gateway import FAILURES, Gateway
from ritornello_api.node.readonly import Session, State, Theme
from ritornello_api.node.views import view_of
from ritornello_api.schemas.identifiers import key_text
from ritornello_api.schemas.responses import SessionView
from ritornello_runs.causes import HANDLER_ERROR
from ritornello_runs.failures import shown_length
from ritornello_runs.records import CONTINUES_LATER
from ritornello_state import Cause, Phase
from ritornello_state.limits import THEME_MAX
from ritornello_state.operations import CAUSE_NAMES, SHUTDOWNS
from ritornello_state.records import ID_MASK, HistoryEntry

TURN_IDS = 256  # ids to check in one turn: 2 ms, if all sessions are packed
# The pause between the turns of a search. A loop that never rests keeps the GIL from the journal's
# thread.
_PAUSE_S = 0.001
PAGE_IDS = 65_536  # ids to check for one page: up to half a second of work
PAGE_BYTES = 1 << 20  # approximate maximum size of a page

_VIEW_BYTES = 300  # rough encoded size of a session
_ENTRY_BYTES = 100  # rough encoded size of each history entry

_LINE_AT_END = re.compile(r":\d+$")


class ListPosition(NamedTuple):
    """A place in a list: after this id of this theme.

    If the newest sessions are first, the place is below the id `after`, in all themes. 0 is the
    beginning.
    """

    theme: int
    after: int = 0


@dataclass(frozen=True, slots=True)
class Query:
    """The filters of a list, and the place where the page begins."""

    start: ListPosition
    limit: int
    is_newest_first: bool = False
    phases: frozenset[Phase] | None = None
    key: bytes = b""
    key_prefix: bytes = b""
    key_part: str = ""  # after `str.casefold`
    group: str = ""
    consumer: bytes = b""
    reason: str = ""  # after `str.casefold`
    failed: bool | None = None
    updated_ms: int | None = None  # only sessions that have not changed since then
    accepts: Callable[[Session], bool] | None = None  # a further filter; slow, so turns are shorter

    def may_match(self, theme: Theme) -> bool:
        """Whether a theme has sessions in the phases of the query."""
        return self.phases is None or any(theme.counts[phase] for phase in self.phases)

    def matches(self, session: Session) -> bool:
        """Whether a session passes the filters."""
        if self.accepts is not None and not self.accepts(session):
            return False
        if self.phases is not None and session.phase not in self.phases:
            return False
        if self.updated_ms is not None and session.updated_ms > self.updated_ms:
            return False
        if self.failed is not None and _has_failed(session) != self.failed:
            return False

        if not (session.key or b"").startswith(self.key_prefix):
            return False
        if self.key_part and self.key_part not in key_text(session.key or b"").casefold():
            return False

        if self.group and session.group != self.group:
            return False
        if self.consumer and not _is_held_by(session, self.consumer):
            return False
        return not self.reason or _has_reason(shown_reason(session).casefold(), self.reason)


def shown_reason(session: Session) -> str:
    """The reason by which a session is listed."""
    history = _shown_history(session)
    return history[-1].reason if history else ""


def _shown_history(session: Session) -> Sequence[HistoryEntry]:
    history = session.history
    if not history or history[-1].cause != Cause.PARKED:  # a shortcut for long scans
        return history
    ends = [(CAUSE_NAMES[entry.cause], entry.reason) for entry in history]
    return history[: shown_length(ends)]


def _has_reason(reason: str, sought: str) -> bool:
    """Whether a reason contains a text. `notify.py:4` must not select the bug at `notify.py:41`."""
    if sought not in reason:
        return False
    # Other reasons are free text, in which programs rely on plain substrings.
    if _LINE_AT_END.search(sought) and HANDLER_ERROR.fullmatch(reason):
        return reason.endswith(sought)
    return True


def _is_held_by(session: Session, consumer_id: bytes) -> bool:
    return session.consumer is not None and session.consumer.consumer_id == consumer_id


def _has_failed(session: Session) -> bool:
    """Whether a session's last ended attempt has failed, or has lost its worker."""
    # Unparking resets `attempts`, but not the history.
    ended_attempts = session.attempts - 1 if session.phase is Phase.ACTIVE else session.attempts
    for entry in reversed(_shown_history(session)):
        # A shutdown is no attempt. But after `Later`, the session waits for a chosen time.
        if entry.cause not in SHUTDOWNS or entry.reason.startswith(CONTINUES_LATER):
            return entry.cause in FAILURES and ended_attempts > 0
    return False


class Page(NamedTuple):
    """A page of sessions; `place` is where the next page begins, None at the end of the list."""

    sessions: list[SessionView]
    place: ListPosition | None
    applied_index: int
    """Changes after this log index may be missing."""


async def page(gateway: Gateway, query: Query) -> Page:
    """The next page of one theme, from the state of this node."""
    applied_index = gateway.applied_index
    collector = _Collector(gateway, query)
    if query.is_newest_first:
        next_place = await collector.gather_newest([query.start.theme])
    else:
        next_place = await collector.gather(query.start)
    return Page(collector.views, next_place, applied_index)


async def page_of_all(gateway: Gateway, query: Query, may_see: Callable[[int], bool]) -> Page:
    """The next page of all themes that `may_see` allows.

    The themes follow one another, unless the newest sessions are first.
    """
    applied_index = gateway.applied_index
    collector = _Collector(gateway, query)
    if query.is_newest_first:
        themes = filter(may_see, gateway.some_theme_ids(THEME_MAX))
        return Page(collector.views, await collector.gather_newest(themes), applied_index)

    # A page checks at most PAGE_IDS ids, and each theme counts as one id or more. So one page needs
    # at most PAGE_IDS themes. The additional theme is where the next page begins.
    for theme in gateway.theme_ids(query.start.theme - 1, PAGE_IDS + 1, may_see):
        place = query.start if theme == query.start.theme else ListPosition(theme)
        next_place = place if collector.is_full else await collector.gather(place)
        if next_place is not None:
            return Page(collector.views, next_place, applied_index)
    return Page(collector.views, None, applied_index)


def ids_of(gateway: Gateway, theme_id: int, query: Query) -> Iterator[Sequence[int]]:
    """The ids in a theme that may match, oldest first. The caller may wait between two lists."""
    if query.key:
        yield [gateway.session_id((theme_id, query.key))]
        return
    ids: Sequence[int] = [0]
    while True:
        theme = gateway.state.theme(theme_id)
        if theme is None or not query.may_match(theme):
            return
        ids = theme.id_index.after(ids[-1], TURN_IDS)
        if not ids:
            return
        yield ids


class _Collector:
    """Collects the sessions of a page."""

    def __init__(self, gateway: Gateway, query: Query) -> None:
        self.views: list[SessionView] = []
        self._gateway = gateway
        self._query = query
        self._left_ids = PAGE_IDS
        self._left_bytes = PAGE_BYTES
        self._turn_ids = TURN_IDS

    @property
    def is_full(self) -> bool:
        return len(self.views) >= self._query.limit or self._left_ids <= 0 or self._left_bytes <= 0

    async def gather(self, place: ListPosition) -> ListPosition | None:
        """Add a theme's sessions. Returns the next place if the page is full, otherwise None."""
        next_place: ListPosition | None = place
        while next_place is not None and not self.is_full:
            if self._turn_ids <= 0:
                self._turn_ids = TURN_IDS
                await self._gateway.turns.pause()
            next_place = self._read_turn(self._gateway.state, next_place)
        return next_place

    async def gather_newest(self, theme_ids: Iterable[int]) -> ListPosition | None:
        """Add the newest sessions of these themes. Returns the next place, or None at the end."""
        before = self._query.start.after or ID_MASK
        themes: dict[int, int] = {}  # the theme of each id in `heap`
        for number, theme_id in enumerate(theme_ids, 1):
            themes.update((id, theme_id) for id in self._ids_below(theme_id, before, 1))
            if not number % TURN_IDS:
                await self._gateway.turns.pause()

        # The next id of each theme. Negative, because heaps begin with the lowest item.
        heap = [-id for id in themes]
        heapify(heap)
        following: dict[int, Iterator[int]] = {}  # further ids of the themes that were read
        while heap and not self.is_full:
            if self._turn_ids <= 0:
                self._turn_ids = TURN_IDS // 4 if self._query.accepts else TURN_IDS
                await self._gateway.turns.pause(_PAUSE_S if self._query.accepts else 0)

            self._count(1)
            newest = -heap[0]
            self._offer(self._gateway.state.session_in(newest, self._query.phases))

            theme_id = themes.pop(newest)
            if theme_id not in following:
                following[theme_id] = self._all_below(theme_id, newest)
            next_id = next(following[theme_id], None)
            if next_id is None:
                heappop(heap)
            else:
                themes[next_id] = theme_id
                heapreplace(heap, -next_id)
        return ListPosition(0, 1 - heap[0]) if heap else None

    def _all_below(self, theme_id: int, before: int) -> Iterator[int]:
        while ids := self._ids_below(theme_id, before, TURN_IDS):
            yield from ids
            before = ids[-1]

    def _ids_below(self, theme_id: int, before: int, count: int) -> Sequence[int]:
        """Up to `count` ids of a theme's sessions that may match, newest first.

        Some may be removed. The list is empty only at the end.
        """
        machine = self._gateway.state
        theme = machine.theme(theme_id)
        if theme is None or not self._query.may_match(theme):
            return []
        if self._query.key:
            session_id = self._gateway.session_id((theme_id, self._query.key))
            return [session_id] if 0 < session_id < before else []
        return machine.newest_ids(theme_id, before, count)

    def _read_turn(self, machine: State, place: ListPosition) -> ListPosition | None:
        """Check the next ids of a theme, for at most one turn. Returns the next place."""
        query = self._query
        self._count(1)
        theme = machine.theme(place.theme)
        if theme is None or not query.may_match(theme):
            return None

        # The state has indexes by key and by consumer, so these filters need no scan.
        if query.key:
            self._offer(machine.session((place.theme, query.key)))
            return None
        if query.consumer:
            return self._read_held(machine, place)

        sessions, after = machine.listed(place.theme, place.after, TURN_IDS, query.phases)
        for number, session in enumerate(sessions, 1):
            if self._offer(session) and self.is_full:
                is_last = after is None and number == len(sessions)
                return None if is_last else ListPosition(place.theme, session.session_id)
        self._count(min(len(theme.id_index), TURN_IDS))
        return None if after is None else ListPosition(place.theme, after)

    def _read_held(self, machine: State, place: ListPosition) -> ListPosition | None:
        """Check only those sessions of a theme that are held by the consumer of the query."""
        held = sorted(id for id, _ in machine.held_by(self._query.consumer) if id > place.after)
        self._count(min(len(held), TURN_IDS))
        for session in filter(None, map(machine.session, held)):
            if session.theme.theme_id == place.theme and self._offer(session) and self.is_full:
                return ListPosition(place.theme, session.session_id)
        return None

    def _count(self, ids: int) -> None:
        self._left_ids -= ids
        self._turn_ids -= ids

    def _offer(self, session: Session | None) -> bool:
        """Add a session if it matches. Returns whether it does."""
        if session is None or not self._query.matches(session):
            return False
        name = self._gateway.state.theme_name(session.theme.theme_id)
        view = view_of(session, name, with_chunks=False)
        view.worker = self._gateway.worker_name(session)
        self.views.append(view)
        self._left_bytes -= _VIEW_BYTES + len(view.key or "") + len(view.worker or "")
        self._left_bytes -= sum(_ENTRY_BYTES + len(entry.reason) for entry in view.history)
        return True
