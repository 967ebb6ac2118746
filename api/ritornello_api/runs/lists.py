"""Lists runs, newest first."""

from dataclasses import dataclass
from functools import partial
from typing import get_args

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from ritornello_api import listing
from ritornello_api.http.calls import Call, flag_in, number_in
from ritornello_api.http.cursors import cursor_in, cursor_text
from ritornello_api.runs import history
from ritornello_api.runs.answers import RunsAnswer
from ritornello_api.runs.ended import summary_of
from ritornello_api.runs.finding import session_of, theme_of
from ritornello_api.runs.journals import Turns, open_run
from ritornello_api.runs.reading import PAGE, PAGE_MAX
from ritornello_api.runs.requests import span_in
from ritornello_api.words.identifiers import key_text, session_number, session_text
from ritornello_api.words.problems import bad_request
from ritornello_api.words.requests import key_of
from ritornello_api.words.requests import session_of as id_of
from ritornello_api.words.views import phases_of
from ritornello_cluster.history import rows
from ritornello_runs.answers import EndedPhase, OpenPhase, Run
from ritornello_runs.status import OpenRun
from ritornello_state import Phase, Session
from ritornello_state.limits import MIB

_TEXTS = ("function", "key", "group", "search", "parent")
_OPTIONS = ("ended", *_TEXTS, "phase", "failed", "since", "until", "limit", "cursor")
_TEXT_CHARS_MAX = 4096
_CANDIDATES = 2000  # sessions whose journals a page reads at most
_READ_BYTES = 8 * MIB  # and their size
_SESSION_PHASES = {"running": "active", "ready": "ready", "parked": "parked"}


@dataclass(frozen=True, slots=True)
class _Filters:
    """What both lists can be asked."""

    theme: int | None
    key: bytes | None
    group: str | None
    search: str | None
    parent: int | None
    phase: str | None
    failed: bool | None
    since_ms: int | None
    until_ms: int | None
    limit: int


async def show_all(call: Call) -> web.Response:
    """List the open runs, or the ended ones.

    Open runs are sorted by id, and ended ones by their end, both newest first.
    """
    given = call.options(*_OPTIONS)
    is_ended = bool(flag_in(given, "ended"))
    filters = _filters(call, given, is_ended=is_ended)
    # The cursors of the two lists differ in length, so that a mix-up is refused.
    before, *_ = cursor_in(given, 0, 0) if is_ended else cursor_in(given, 0)
    await call.catch_up()
    return call.answer(await (_ended if is_ended else _open)(call, filters, before))


def _filters(call: Call, given: dict[str, str], *, is_ended: bool) -> _Filters:
    for name in _TEXTS:
        if name in given and not 0 < len(given[name]) <= _TEXT_CHARS_MAX:
            raise bad_request(f"{name} must have 1 to {_TEXT_CHARS_MAX} characters")
    phase, phases = given.get("phase"), get_args(EndedPhase if is_ended else OpenPhase)
    if phase is not None and phase not in phases:
        which = "ended runs" if is_ended else "open runs (for others, add ended=true)"
        raise bad_request(f"phase is {phase[:40]!a}; for {which}, write {', '.join(phases)}")
    since_ms, until_ms = span_in(given, call.front.gateway.time_ms)
    return _Filters(
        theme=theme_of(call, given["function"]) if "function" in given else None,
        key=key_of(given["key"]) if "key" in given else None,
        group=given.get("group"),
        search=given.get("search"),
        parent=id_of(given["parent"]) if "parent" in given else None,
        phase=phase,
        failed=flag_in(given, "failed"),
        since_ms=since_ms,
        until_ms=until_ms,
        limit=number_in(given, "limit", PAGE, 1, PAGE_MAX),
    )


async def _ended(call: Call, filters: _Filters, before: int) -> RunsAnswer:
    """A page of the history."""
    history.require_history(call)
    gateway = call.front.gateway
    query = rows.Query(
        themes=history.themes_of(call) if filters.theme is None else frozenset((filters.theme,)),
        key=filters.key,
        group=filters.group,
        parent=filters.parent and min(filters.parent, rows.END_MAX),
        outcomes=None
        if filters.phase is None
        else frozenset((rows.Outcome[filters.phase.upper()],)),
        failed=filters.failed,
        since_ms=filters.since_ms,
        until_ms=filters.until_ms,
        before=min(before, rows.END_MAX) or None,
        limit=filters.limit,
    )
    found = await history.search(call, replace(query, text=filters.search))
    pages = [found.value]
    if (run_id := session_number(filters.search or "")) and not gateway.is_unused_id(run_id):
        pages.append((await history.search(call, replace(query, id=run_id))).value)
    # Below the highest cursor, one of the pages is incomplete.
    cursor = max(one.cursor or 0 for one in pages)
    by_end = {one.end: one for page in pages for one in page.runs if one.end >= cursor}
    ends = sorted(by_end, reverse=True)
    if len(ends) > filters.limit:
        del ends[filters.limit :]
        cursor = ends[-1]
    return RunsAnswer(
        runs=[summary_of(by_end[one], str(gateway.theme_label(by_end[one].theme))) for one in ends],
        cursor=cursor_text(cursor, 0) if cursor else None,
        gaps=history.gaps_of(found.gaps, filters.since_ms, filters.until_ms),
        kept_since_ms=next((one.to_ms for one in found.gaps if one.cause != "missed"), UNSET),
        note=history.note_on(call, filters.theme),
    )


async def _open(call: Call, filters: _Filters, before: int) -> RunsAnswer:
    """A page of open runs. Only their journals say for sure whether they pass the filters."""
    gateway = call.front.gateway
    needs_journal = (filters.phase, filters.failed, filters.parent) != (None, None, None)
    query = listing.Query(
        start=listing.Place(filters.theme or 0, before),
        limit=_CANDIDATES if needs_journal else filters.limit,
        is_newest_first=True,
        phases=(
            frozenset(Phase) - {Phase.DONE}
            if filters.phase is None
            else phases_of(_SESSION_PHASES.get(filters.phase, "stored"))
        ),
        key=filters.key or b"",
        group=filters.group or "",
        accepts=partial(_may_pass, filters, (filters.search or "").casefold()),
    )
    if filters.theme is not None:
        page = await listing.page(gateway, query)
    else:  # a function has a name
        page = await listing.page_of_all(
            gateway,
            query,
            lambda one: call.principal.may_theme(one) and bool(gateway.theme_name(one)),
        )
    runs: list[Run] = []
    turns, place = Turns(), page.place and page.place.after
    for one in page.sessions:
        if len(runs) == filters.limit or turns.spent_bytes > _READ_BYTES:
            place = id_of(one.id) + 1
            break
        session = await session_of(call, id_of(one.id))
        if session is not None and session.phase != "done":
            await turns.spend(2048)  # for its view
            run = await open_run(session, turns)
            if run is not None and _passes(filters, run):
                runs.append(run.view(with_details=False))
    return RunsAnswer(runs=runs, cursor=cursor_text(place) if place else None, gaps=[])


def _may_pass(filters: _Filters, search: str, session: Session) -> bool:
    """The filters that need no decoding."""
    first = session.chunks[0] if session.chunks else b""
    if b'"function"' not in first or (filters.parent and b'"parent"' not in first):
        return False
    if filters.since_ms is not None and session.updated_ms < filters.since_ms:
        return False
    if filters.until_ms is not None and session.created_ms >= filters.until_ms:
        return False
    if filters.failed and not session.history and len(session.chunks) == 1:
        return False
    return (
        search in key_text(session.key or b"").casefold()
        or search in session.group.casefold()
        or search == session_text(session.session_id)
    )


def _passes(filters: _Filters, run: OpenRun) -> bool:
    return (
        (filters.phase is None or filters.phase == run.phase)
        and filters.failed in {None, run.has_failed}
        and filters.parent in {None, session_number(run.timeline.call.parent) or 0}
    )
