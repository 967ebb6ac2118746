"""Selects the runs that pass a filter, one page at a time."""

import dataclasses
from functools import partial
from typing import NamedTuple

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from ritornello_api.node.gateway import Gateway
from ritornello_api.node.readonly import Session
from ritornello_api.node.views import phases_of, view_of
from ritornello_api.runs import history
from ritornello_api.runs.caller import Caller
from ritornello_api.runs.causes import cause_of_session, is_run
from ritornello_api.runs.ended import returned, summary_of
from ritornello_api.runs.journals import Pacer, open_run
from ritornello_api.schemas.conversions import session_of as id_of
from ritornello_api.schemas.identifiers import key_text, may_be_named, session_number, session_text
from ritornello_api.schemas.responses import SessionView
from ritornello_api.sessions import listing
from ritornello_api.sessions.parked_messages import Parked
from ritornello_cluster.history import rows
from ritornello_runs.answers import Gap, Run, Unsearched
from ritornello_runs.calls import SEARCHED_BYTES_MAX, Argument, Finding
from ritornello_runs.causes import cause_in, is_cause
from ritornello_runs.failures import FAILURES
from ritornello_runs.records import call_of, is_hand_back
from ritornello_runs.status import OpenRun
from ritornello_state import Phase
from ritornello_state.limits import MIB, THEME_MAX
from ritornello_state.operations import CAUSE_NAMES

_CANDIDATES = 2000  # a page reads at most this many journals
_READ_BYTES = 8 * MIB  # a page ends after it has read this many bytes
# Searching a byte of a call costs as much as reading this many bytes of a journal.
_SEARCH_COST = 16
_SESSION_PHASES = {"running": "active", "ready": "ready", "parked": "parked"}
_STORED = phases_of("stored")


@dataclasses.dataclass(frozen=True, slots=True)
class Filters:
    """The filters of a list of open or ended runs."""

    id: int | None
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
    cause: str | None
    step: str | None
    reason: str  # after `str.casefold`
    updated_ms: int | None  # only runs that have not changed since then
    argument: Argument | None

    @property
    def needs_journal(self) -> bool:
        """Whether `may_pass` is not enough to know that an open run passes."""
        is_stored = self.phase in {"planned", "sleeping", "waiting"}
        return is_stored or {self.failed, self.parent, self.argument} != {None}

    @property
    def names_sessions(self) -> bool:
        """Whether a filter names sessions. Only such a filter selects jobs as well as runs."""
        return {self.id, self.theme, self.key, self.group, self.search} != {None}

    @property
    def needs_run(self) -> bool:
        """Whether a filter asks for more than a session's names and times."""
        of_runs = {self.phase, self.parent, self.failed, self.cause, self.step, self.updated_ms}
        return of_runs != {None} or bool(self.reason)

    def allows(self, cause: str, step: str) -> bool:
        """Whether a failure with this cause and step passes."""
        has_cause = not self.cause or is_cause(self.cause, cause)
        return has_cause and self.step in {None, step}


class EndedPage(NamedTuple):
    """A page of the history."""

    runs: list[Run]
    before: int  # of the next page; 0 at the end
    gaps: list[Gap]
    kept_since_ms: int | UnsetType
    unsearched: list[Unsearched]


async def ended_page(
    caller: Caller, filters: Filters, before: int, search: history.Search = history.search
) -> EndedPage:
    """Search the history for the ended runs that pass."""
    gateway = caller.gateway
    query = history_query(caller, filters, before)
    # Plain sessions are no runs, so a filter must name them. An erasure's search has them all.
    is_named = {filters.theme, filters.id, filters.key, filters.search} != {None}
    if not is_named and search is history.search:
        query = replace(query, except_themes=history.plain_themes(caller))

    unsearched: list[Unsearched] = []
    if filters.argument is None:
        reading = await search(caller, replace(query, text=filters.search))
    else:
        reading, unsearched = await history.search_calls(caller, query, filters.argument)

    # The text of `search` can also be the id of a run, which needs a second query.
    pages = [reading.value]
    run_id = session_number(filters.search or "")
    if run_id and filters.id in {None, run_id} and not gateway.is_unused_id(run_id):
        pages.append((await search(caller, replace(query, id=run_id))).value)

    page = rows.Page.merged(pages)
    runs = page.runs[: filters.limit]
    cursor = runs[-1].end if len(page.runs) > filters.limit else page.cursor or 0
    summaries = [summary_of(run, str(gateway.theme_label(run.theme))) for run in runs]
    if filters.cause:
        failures = await history.failures_of(caller, summaries)
        summaries = [
            run
            for run, failure in zip(summaries, failures, strict=True)
            # Older and full summaries name no place, so that name selects a run with details too.
            if is_cause(filters.cause, failure.cause) or filters.cause == cause_in(failure.error)
        ]

    kept_since_ms = next((gap.to_ms for gap in reading.gaps if gap.cause != "missed"), UNSET)
    gaps = history.gaps_of(reading.gaps, filters.since_ms, filters.until_ms)
    return EndedPage(summaries, cursor, gaps, kept_since_ms, unsearched)


def history_query(caller: Caller, filters: Filters, before: int) -> rows.Query:
    """The query for a page of the history, without `search`, `argument` and `cause`."""
    themes = history.themes_of(caller) if filters.theme is None else frozenset((filters.theme,))
    outcomes = None
    if filters.phase is not None:
        outcomes = frozenset((rows.FinalPhase[filters.phase.upper()],))

    return rows.Query(
        themes=themes,
        id=filters.id and min(filters.id, rows.END_MAX),
        key=filters.key,
        group=filters.group,
        parent=filters.parent and min(filters.parent, rows.END_MAX),
        outcomes=outcomes,
        failed=filters.failed,
        since_ms=filters.since_ms,
        until_ms=filters.until_ms,
        before=min(before, rows.END_MAX) or None,
        limit=filters.limit,
    )


async def open_page(
    caller: Caller, filters: Filters, before: int, unsearched: list[Unsearched] | None = None
) -> tuple[list[OpenRun], int]:
    """A page of open runs, and the `before` of the next page; 0 at the end. See `passing`."""
    gateway = caller.gateway
    query = query_of(filters, before)
    if filters.theme is not None:
        page = await listing.page(gateway, query)
    else:
        page = await listing.page_of_all(gateway, query, partial(may_have_runs, caller))

    runs: list[OpenRun] = []
    pacer = Pacer()
    for session in page.sessions:
        if len(runs) == filters.limit or pacer.spent_bytes > _READ_BYTES:
            return runs, id_of(session.id) + 1
        if run := await passing(caller, filters, id_of(session.id), pacer, unsearched):
            runs.append(run)
    return runs, page.place.after if page.place else 0


def may_have_runs(caller: Caller, theme: int) -> bool:
    """Whether a theme can have runs of the caller. Not all of its sessions need be runs."""
    return may_be_named(theme) and caller.principal.may_theme(theme)


async def erasable_page(caller: Caller, filters: Filters, before: int) -> tuple[list[Run], int]:
    """Like `open_page`, with the jobs and other sessions that the filter names."""
    if filters.needs_run:
        runs, before = await open_page(caller, filters, before)
        return [run.view(with_details=False) for run in runs], before

    def may_see(theme: int) -> bool:
        return filters.theme in {None, theme} and caller.principal.may_theme(theme)

    query = dataclasses.replace(query_of(filters, before), accepts=partial(is_erasable, filters))
    page = await listing.page_of_all(caller.gateway, query, may_see)
    return [*map(returned, page.sessions)], page.place.after if page.place else 0


def is_erasable(filters: Filters, session: Session) -> bool:
    """Whether an open session is a run that `may_pass`, or a job that the filter names."""
    is_named = (
        filters.names_sessions
        and not filters.needs_run
        and _has_names(filters, session.theme.theme_id, session.key, session.group)
        and _has_id_and_times(filters, session)
    )
    # `may_pass` alone would take a job whose payload only begins like a call.
    return is_named or (may_pass(filters, session) and call_of(session.chunks[0]) is not None)


async def kept_page(caller: Caller, filters: Filters, before: int) -> tuple[list[Run], int]:
    """Like `open_page`, for the runs whose result is kept."""
    if filters.key:
        return _kept_page_by_key(caller, filters, filters.key, before)

    gateway = caller.gateway
    query = listing.Query(
        start=listing.ListPosition(0, before),
        is_newest_first=True,
        limit=filters.limit,
        phases=phases_of("done"),
        accepts=partial(is_kept, gateway, filters),
    )
    page = await listing.page_of_all(gateway, query, caller.principal.may_theme)
    return [_kept(gateway, view) for view in page.sessions], page.place.after if page.place else 0


def _kept_page_by_key(
    caller: Caller, filters: Filters, key: bytes, after: int
) -> tuple[list[Run], int]:
    """The results that have a key, or have lost it to a `start`. Their index is oldest first."""
    gateway = caller.gateway
    state = gateway.state
    themes = gateway.some_theme_ids(THEME_MAX) if filters.theme is None else [filters.theme]
    ids: list[int] = []
    for theme in filter(caller.principal.may_theme, themes):
        ids += state.superseded_ids(theme, key, filters.limit + 1, after)
        ids.append(gateway.session_id((theme, key)))
    ids = sorted(id for id in ids if id > after)

    runs = []
    for id in ids[: filters.limit]:
        done = state.session_in(id, {Phase.DONE})
        if done is not None and is_kept(gateway, filters, done):
            view = view_of(done, state.theme_name(done.theme.theme_id), with_chunks=False)
            runs.append(_kept(gateway, view))
    return runs, ids[filters.limit - 1] if len(ids) > filters.limit else 0


def _kept(gateway: Gateway, view: SessionView) -> Run:
    if former_key := gateway.state.former_key(session_number(view.id) or 0):
        view.key = key_text(former_key)
    return returned(view)


def is_kept(gateway: Gateway, filters: Filters, done: Session) -> bool:
    """Whether a session that is done is a run, and passes without a look at the history."""
    key = done.key or gateway.state.former_key(done.session_id)
    return filters.phase in {None, "returned"} and _passes_without_history(
        gateway, filters, done.theme.theme_id, key, done.group, done.updated_ms
    )


def has_passing_run(gateway: Gateway, filters: Filters, parked: Parked) -> bool:
    """Like `is_kept`, for the run that has left a parked message. Its outcome is unknown."""
    message = parked.message
    return filters.phase is None and _passes_without_history(
        gateway, filters, message.theme_id, message.key, message.group, parked.parked_ms
    )


def _passes_without_history(
    gateway: Gateway, filters: Filters, theme: int, key: bytes | None, group: str, ended_ms: int
) -> bool:
    """Whether an ended run matches, judged by these facts alone. Other filters exclude it."""
    if not (filters.names_sessions or gateway.is_declared(theme)):
        return False
    if ended_ms < (filters.since_ms or 0):
        return False
    if filters.until_ms is not None and ended_ms >= filters.until_ms:
        return False

    needs_history = {filters.id, filters.parent, filters.failed, filters.cause} != {None}
    return not needs_history and _has_names(filters, theme, key, group)


def _has_names(filters: Filters, theme: int, key: bytes | None, group: str) -> bool:
    return (
        filters.theme in {None, theme}
        and filters.key in {None, key}
        and filters.group in {None, group}
        and filters.search in {None, group, key_text(key or b"")}
    )


def query_of(filters: Filters, before: int = 0) -> listing.Query:
    """The query for the sessions of open runs, newest first."""
    if filters.phase is None:
        phases = frozenset(Phase) - {Phase.DONE}
    else:
        phases = phases_of(_SESSION_PHASES.get(filters.phase, "stored"))
    if filters.phase == "ready":
        phases |= _STORED  # for the runs that are handed back
    limit = _CANDIDATES if filters.needs_journal else filters.limit

    return listing.Query(
        start=listing.ListPosition(filters.theme or 0, before),
        is_newest_first=True,
        limit=limit,
        phases=phases,
        key=filters.key or b"",
        accepts=partial(may_pass, filters),
    )


def may_pass(filters: Filters, session: Session) -> bool:
    """Whether a session is a run, and passes the filters that need no timeline."""
    if filters.phase == "ready" and not _is_ready(session):
        return False
    if not is_run(session) or not _has_id_and_times(filters, session):
        return False

    # These are only quick searches in the call's bytes. `passing` checks both filters exactly.
    if filters.parent and b'"%x"' % filters.parent not in session.chunks[0]:
        return False
    if filters.argument and not filters.argument.may_be_in(session.chunks[0]):
        return False

    if filters.group is not None and session.group != filters.group:
        return False
    if filters.updated_ms is not None and session.updated_ms > filters.updated_ms:
        return False

    if not _may_pass_failures(filters, session):
        return False
    return not filters.search or _matches_search(filters.search.casefold(), session)


def _has_id_and_times(filters: Filters, session: Session) -> bool:
    return (
        filters.id in {None, session.session_id}
        and session.updated_ms >= (filters.since_ms or 0)
        and (filters.until_ms is None or session.created_ms < filters.until_ms)
    )


def _may_pass_failures(filters: Filters, session: Session) -> bool:
    """The part of `may_pass` that checks the filters about failures."""
    # A failure leaves an entry in the session's history, or a note in the journal.
    if filters.failed and not session.history and len(session.chunks) == 1:
        return False
    if filters.phase == "failing" and not is_failing(session):
        return False
    if filters.reason and filters.reason not in listing.shown_reason(session).casefold():
        return False
    if filters.cause or filters.step:
        cause, _, step = cause_of_session(session)
        return filters.allows(cause, step)
    return True


def _matches_search(search: str, session: Session) -> bool:
    """Whether a casefolded text is a part of the run's key or group, or is its id."""
    key = key_text(session.key or b"")
    return (
        search in key.casefold()
        or search in session.group.casefold()
        or search == session_text(session.session_id)
    )


def _is_ready(session: Session) -> bool:
    return session.phase is Phase.READY or is_handed_back(session)


def is_handed_back(session: Session) -> bool:
    """Whether a stored run waits for another worker. `OpenRun.phase` calls it ready."""
    if session.phase not in _STORED or not is_hand_back(session.last_reason):
        return False
    # An entry from before the run's planned time belongs to an earlier round.
    call = call_of(session.chunks[0]) if session.chunks else None
    return call is not None and session.history[-1].last_ms >= (call.due_ms or 0)


def is_failing(session: Session) -> bool:
    """Whether the run in a session waits for a retry."""
    has_failed = bool(session.history) and CAUSE_NAMES[session.history[-1].cause] in FAILURES
    return has_failed and session.phase in _STORED


async def passing(
    caller: Caller, filters: Filters, id: int, pacer: Pacer, unsearched: list[Unsearched] | None
) -> OpenRun | None:
    """Read an open run that `may_pass`. None unless it passes the other filters, too.

    If only its arguments cannot be checked, the run is added to `unsearched`.
    """
    session = await caller.session_of(id)
    if session is None or session.phase == "done":
        return None
    await pacer.spend(2048)  # the work to build the session's view

    # A run whose arguments are sealed or large still goes through the other filters. It counts as
    # unsearched only if it passes them.
    finding: Finding = "found"
    if filters.argument and session.chunks:
        finding = filters.argument.look_in(session.chunks[0])
        await pacer.spend(_SEARCH_COST * min(len(session.chunks[0]), SEARCHED_BYTES_MAX))
    if finding == "absent":
        return None

    run = await open_run(session, pacer)
    if run is None or (filters.phase is not None and filters.phase != run.phase):
        return None
    has_parent = filters.parent in {None, session_number(run.timeline.call.parent) or 0}
    if not has_parent or filters.failed not in {None, run.has_failed}:
        return None

    if finding == "found":
        return run
    if unsearched is not None:
        unsearched.append(Unsearched(session.theme_name or run.timeline.call.function, finding, 1))
    return None
