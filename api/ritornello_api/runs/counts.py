"""Counts the runs that pass a filter, by cause or by group."""

import time
from dataclasses import replace
from heapq import nlargest

from aiohttp import web

from ritornello_api.http.calls import Call, flag_in
from ritornello_api.runs import lists
from ritornello_api.runs.journals import Turns
from ritornello_api.runs.reading import PAGE_MAX
from ritornello_api.words.identifiers import session_text
from ritornello_api.words.problems import bad_request
from ritornello_runs.answers import Gap, RunCount, RunCounts
from ritornello_runs.causes import cause_in
from ritornello_state import Session
from ritornello_state.transitions import PARKED

_COUNT_S = 10.0  # then the answer is incomplete


async def count(call: Call) -> web.Response:
    """Count runs, by function and cause, or by function and group."""
    given = call.options(*lists.FILTERS, "by")
    by, is_ended = given.get("by", "cause"), bool(flag_in(given, "ended"))
    if by not in {"cause", "group"}:
        raise bad_request(f"by is {by[:40]!a}; write cause or group")
    filters = replace(lists.filters_in(call, given, is_ended=is_ended), limit=PAGE_MAX)
    await call.catch_up()
    counts = _Counts(call, filters, is_by_group=by == "group")
    is_complete = await (counts.add_ended() if is_ended else counts.add_open())
    rows = counts.rows.values()
    largest = nlargest(PAGE_MAX, rows, key=lambda one: one.count)
    total = sum(one.count for one in rows)
    return call.answer(RunCounts(total, largest, is_complete, counts.gaps))


class _Counts:
    """Collects the rows of an answer. Both ways to add runs return whether they have seen all."""

    def __init__(self, call: Call, filters: lists.Filters, *, is_by_group: bool) -> None:
        self.rows: dict[tuple[str, str], RunCount] = {}
        self.gaps: list[Gap] = []
        self._call, self._filters, self._is_by_group = call, filters, is_by_group
        self._end_s = time.monotonic() + _COUNT_S

    async def add_ended(self) -> bool:
        before = 0
        while time.monotonic() < self._end_s:
            page, before = await lists.ended_page(self._call, self._filters, before)
            self.gaps = page.gaps
            for one in page.runs:
                error = one.error or ""
                value = (one.group or "") if self._is_by_group else cause_in(error)
                key = one.function, value
                self.rows.setdefault(key, RunCount(*key, one.id, error, "")).count += 1
            if not before:
                return True
        return False

    async def add_open(self) -> bool:
        filters, unsure = self._filters, list[Session]()

        def accepts(session: Session) -> bool:
            if lists.may_pass(filters, session):
                (unsure.append if filters.needs_journal else self._add)(session)
            return len(unsure) >= PAGE_MAX  # this ends the page

        query = replace(lists.query_of(filters, accepts), limit=1)
        while time.monotonic() < self._end_s:
            page = await lists.sessions_of(self._call, filters, query)
            turns = Turns()
            for one in unsure:
                if await lists.passing(self._call, filters, one.session_id, turns):
                    self._add(one)
            unsure.clear()
            if page.place is None:
                return True
            query = replace(query, start=page.place)
        return False

    def _add(self, session: Session) -> None:
        cause, error, step = lists.cause_of_session(session)
        function = self._call.front.gateway.theme_name(session.theme.theme_id)
        key = function, session.group if self._is_by_group else cause
        row = self.rows.get(key)
        if row is None:
            row = self.rows[key] = RunCount(*key, session_text(session.session_id), error, step)
        row.count += 1
        if session.phase is PARKED:
            row.parked += 1
        elif lists.is_failing(session):
            row.failing += 1
