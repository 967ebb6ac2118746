"""Erases runs and jobs, with descendants, kept steps and parked messages. Nodes scrub files."""

from typing import NamedTuple

from msgspec.structs import replace

from ritornello_api.node.readonly import Session
from ritornello_api.runs import history, selection
from ritornello_api.runs.caller import Caller
from ritornello_api.runs.causes import function_of
from ritornello_api.runs.children import Children
from ritornello_api.runs.lookup import not_found
from ritornello_api.schemas.conversions import session_of as id_of
from ritornello_api.schemas.identifiers import session_text, theme_number
from ritornello_api.security import Scope
from ritornello_api.security.errors import Forbidden
from ritornello_api.sessions import parked_messages
from ritornello_api.sessions.parked_messages import Parked
from ritornello_cluster.history.rows import Query
from ritornello_runs.answers import Effects, Run, RunChanges
from ritornello_runs.records import SCHEDULE
from ritornello_state import Phase, encode
from ritornello_state.limits import ERASED_MAX
from ritornello_state.operations import Erase
from ritornello_state.parked_messages import UNRECEIVED
from ritornello_state.records import SCHEDULE_KEY

IS_NEWER = "the run is newer than this action"
_PAGE = 500  # the most rows, and the most parents, in one search of the history
_HISTORY_SOURCE = 2
_PARKED_SOURCE = 3


class _Run(NamedTuple):
    theme: int | None  # None: only the id is known
    is_schedule: bool = False


Runs = dict[int, _Run]  # by id


class Erasure:
    """Collects runs, counts them in `answer`, and erases them. All methods raise `Refusal`."""

    def __init__(self, caller: Caller, answer: RunChanges, children: Children) -> None:
        caller.principal.require(Scope.ADMIN)
        self.answer = answer
        self.children = children
        self._caller = caller
        self._gateway = caller.gateway
        self._runs: Runs = {}

    async def select_id(self, id: int) -> None:
        """Select a run, even if only files have it."""
        gateway = self._gateway
        principal = self._caller.principal
        if not id or gateway.is_unused_id(id):
            raise not_found()

        if (outline := gateway.outline(id)) is not None:
            run = _Run(outline.theme, outline.key == SCHEDULE_KEY)
        elif (parked := parked_messages.first_of(gateway.state, id)) is not None:
            # A parked message can outlast its run's result and history.
            run = _run_of(parked)
        else:
            run = (await self._rows(Query(id=id, limit=_PAGE))).get(id, _Run(None))

        if not (principal.may_all_themes if run.theme is None else principal.may_theme(run.theme)):
            raise not_found()
        self._select(id, run)

    async def select_page(
        self,
        filters: selection.Filters,
        position: tuple[int, ...],
        began_ms: int,
        *,
        ended: bool | None,
    ) -> tuple[int, int] | None:
        """Select a page of one source of runs. Returns the next position."""
        # The sources follow each other: 0 is the open runs and jobs, 1 the kept results, 2 the
        # history, and 3 the parked messages.
        source, before = position
        caller = self._caller
        if source == _PARKED_SOURCE:
            after = await self._select_parked(filters, before, began_ms, ended=ended)
            return (source, after) if after else None

        if source == 0 and not ended:
            runs, before = await selection.erasable_page(caller, filters, before)
        elif source <= 1:  # a result can be kept longer than its row in the history
            source = 1
            runs, before = await selection.kept_page(caller, filters, before)
        else:
            page = await selection.ended_page(caller, filters, before, history.search_all)
            before = page.before
            self.answer.gaps = page.gaps
            runs = [run for run in page.runs if not self._was_listed(run.id, filters, ended=ended)]

        for run in {run.id: run for run in runs}.values():
            time_ms = run.updated_ms if ended else run.created_ms
            if time_ms > began_ms:
                self._skip(IS_NEWER)
            else:
                self._select_listed(run, filters, has_ended=source > 0)

        if before:
            return source, before
        last_source = _PARKED_SOURCE if self._gateway.state.theme(UNRECEIVED) else _HISTORY_SOURCE
        return None if source >= last_source or ended is False else (source + 1, 0)

    def _select_listed(self, run: Run, filters: selection.Filters, *, has_ended: bool) -> None:
        session = self._gateway.open_session(id_of(run.id))
        if session is not None and has_ended:
            self._skip("only an earlier round of the open run passes the filter")
        elif session is not None and _is_schedule(session) and filters.key is None:
            self._skip("the run is a schedule, which is erased only by its key or id")
        else:
            theme = theme_number(run.function) if session is None else session.theme.theme_id
            self._select(id_of(run.id), _Run(theme, run.key == SCHEDULE))
            self.answer.add(effects=partial_match(filters, run))

    async def _select_parked(
        self, filters: selection.Filters, after: int, began_ms: int, *, ended: bool | None
    ) -> int:
        """Select runs that only their parked messages lead to. Returns the next `after`."""
        gateway = self._gateway

        def is_wanted(parked: Parked) -> bool:
            message = parked.message
            return (
                self._caller.principal.may_theme(message.theme_id)
                and gateway.open_session(message.session_id) is None
                and selection.has_passing_run(gateway, filters, parked)
                and not self._was_listed(session_text(message.session_id), filters, ended=ended)
                and parked_messages.first_of(gateway.state, message.session_id) == parked
            )

        page, after = await parked_messages.page(gateway, after, filters.limit, is_wanted)
        query = selection.history_query(self._caller, filters, 0)
        for parked in page:
            run_id = parked.message.session_id
            if await self._rows(replace(query, id=run_id, text=filters.search)):
                continue  # it was on a page of the history
            if (parked.parked_ms if ended else parked.message.sent_ms) > began_ms:
                self._skip(IS_NEWER)
            else:
                self._select(run_id, _run_of(parked))
        return after

    def _was_listed(self, id: str, filters: selection.Filters, *, ended: bool | None) -> bool:
        """Whether an ended run was already on a page of open runs or of kept results."""
        session = self._gateway.state.session(id_of(id))
        if session is None or session.phase is not Phase.DONE:
            return bool(session and not ended and selection.is_erasable(filters, session))
        return selection.is_kept(self._gateway, filters, session)

    def _skip(self, why: str) -> None:
        self.answer.found += 1
        self.answer.add(skipped={why: 1})

    def _select(self, id: int, run: _Run) -> None:
        self._add(id, run)
        self.answer.found += run.theme is not None
        self.answer.count += run.theme is not None

    def _add(self, id: int, run: _Run, *effects: str) -> None:
        self._runs[id] = run
        if run.theme is None or self.children.are_steps(run.theme):
            return
        if not self._caller.principal.may_theme(run.theme):
            raise Forbidden("a run has a descendant whose function this token may not use")

        function = str(self._gateway.theme_label(run.theme))
        session = self._gateway.open_session(id)
        if session is not None and (called := function_of(session)):
            function = self._gateway.state.theme_name(run.theme) or called
            effects += ("runs that end at once, without a cleanup",)
        elif session is not None:
            effects += ("open jobs that are removed",)
        self.answer.add(effects={effect: {function: 1} for effect in effects})

    async def add_descendants(self) -> list[int]:
        """Add the descendants of all selected runs. Returns the added ids."""
        parents = [*self._runs]
        count_before = len(self._runs)
        if parents:
            await self.children.read(min(parents))

        while parents:
            batch = parents[:_PAGE]
            parents = parents[_PAGE:]
            # Read the sessions first, because a child that ends meanwhile moves to the history.
            children = [child for parent in batch for child in self.children.of(parent)]
            child_runs = await self._rows(Query(parents=frozenset(batch), limit=_PAGE))
            for id, theme, is_guess in children:
                if id not in child_runs and not (is_guess and await self._rows(Query(id=id))):
                    child_runs[id] = _Run(theme)

            for id in child_runs.keys() - self._runs.keys():
                self._add(id, child_runs[id], "descendants that are erased too")
                parents.append(id)
        return [*self._runs][count_before:]

    async def _rows(self, query: Query) -> Runs:
        runs: Runs = {}
        while True:
            page = await history.search_all(self._caller, query, of_all_functions=True)
            self.answer.gaps = history.gaps_of(page.gaps, None, None)
            runs |= {run.id: _Run(run.theme, run.key == SCHEDULE_KEY) for run in page.value.runs}
            if page.value.cursor is None:
                return runs
            query = replace(query, before=page.value.cursor)

    async def submit(self) -> None:
        """Erase the runs, and then the children that they have started meanwhile.

        Children go first, so that a repeated request finds what an interrupted one has left. Even
        without runs, the nodes scrub their files, which may have deleted and expired ones.
        """
        ids = sorted(self._runs)
        while True:
            await self._erase(ids[-ERASED_MAX:])
            ids = ids[:-ERASED_MAX] or sorted(await self.add_descendants())
            if not ids:
                return

    async def _erase(self, ids: list[int]) -> None:
        caller = self._caller
        is_done = False
        schedules = tuple(self._runs[id].theme or 0 for id in ids if self._runs[id].is_schedule)
        left = tuple(reversed(ids))  # children first
        try:
            while not is_done:
                operation = Erase(left, self._gateway.history.keep_ms, schedules)
                left_count = await caller.submit(encode(operation), weight=len(left) or 1)
                if isinstance(left_count, int):  # the log entry had no more time
                    left = left[-left_count:]
                else:
                    is_done = True
        finally:
            if ids:
                details = {"ids": [*map(session_text, ids)]}
                caller.audit("runs_erased", details, is_done=is_done)


def _is_schedule(session: Session) -> bool:
    return session.key == SCHEDULE_KEY and bool(function_of(session))


def _run_of(parked: Parked) -> _Run:
    return _Run(parked.message.theme_id, parked.message.key == SCHEDULE_KEY)


def partial_match(filters: selection.Filters, run: Run) -> Effects:
    """Count a run that an action takes although `search` is not its whole key, group or id."""
    if filters.search in {None, run.key, run.group, run.id}:
        return {}
    return {"runs whose key or group matches the search only in part": {run.function: 1}}
