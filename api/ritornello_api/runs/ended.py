"""Shows a run that has ended, from its row in the history or from its session."""

from dataclasses import dataclass
from itertools import starmap
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from ritornello_api.node.views import message_view
from ritornello_api.runs.journals import Pacer, read
from ritornello_api.schemas.identifiers import key_text, session_text
from ritornello_api.schemas.responses import SessionView
from ritornello_cluster.history import rows
from ritornello_cluster.history.ends import causes_of, error_of
from ritornello_cluster.history.rows import FinalPhase
from ritornello_runs.answers import Run
from ritornello_runs.failures import all_failures, last_round
from ritornello_runs.lines import one_line
from ritornello_runs.records import KEPT_STEPS, error_in
from ritornello_runs.status import WAS_CANCELLED, add_canceller, add_details
from ritornello_runs.steps import Steps
from ritornello_runs.timeline import Timeline
from ritornello_runs.values import json_of, reference_in
from ritornello_state.records import HistoryEntry, Message

_SUMMARIES = {
    FinalPhase.RETURNED: "it has returned",
    FinalPhase.CANCELLED: WAS_CANCELLED,
    FinalPhase.RESTARTED: "it has restarted",
    FinalPhase.FAILED: "it has failed",
    FinalPhase.SKIPPED: "it was skipped",
    FinalPhase.UNKNOWN: "its worker has not said how it ended",
}


@dataclass(slots=True)
class EndedRun:
    """A run that has ended, with its journal if that is kept."""

    run: Run
    timeline: Timeline | None = None
    steps: Steps | None = None

    @classmethod
    def of_session(cls, session: SessionView) -> EndedRun | None:
        """The run of a session that is done; None if its data is not the result of a run."""
        run = returned(session)
        add_result(run, b"".join(session.chunks or ()))
        is_run = run.result_base64 is UNSET and not run.function.startswith(KEPT_STEPS)
        return cls(run) if is_run else None

    @classmethod
    async def of_row(cls, row: rows.Run, function: str) -> EndedRun:
        """The run in a row of the history."""
        details = row.details
        summary = row.summary
        if details is not None and summary.error:
            summary = replace(summary, error=error_of(details))
        run = summary_of(summary, function)
        run.has_details = details is not None
        if details is None:
            return cls(run)
        if details.result is not None:
            add_result(run, details.result)

        timeline = await read(details.chunks, Pacer())
        if timeline is None:  # a theme without a function can have a history, too
            return cls(run)

        causes = causes_of(starmap(HistoryEntry, details.history))
        add_details(run, timeline, timeline.trouble, causes)
        run.worker = timeline.worker or UNSET
        messages = [message_view(Message(row.summary.id, *fields)) for fields in details.messages]
        add_canceller(run, timeline, messages)
        return cls(run, timeline, Steps(run.id, messages, row.summary.ended_ms))

    def view(self, *, with_details: bool) -> Run:  # noqa: ARG002 - matches `OpenRun.view`
        return self.run


def returned(session: SessionView) -> Run:
    """The run of a session that is done, without its result."""
    return Run(
        id=session.id,
        function=session.theme_name or str(session.theme),
        key=session.key or UNSET,
        group=session.group,
        phase="returned",
        summary=_SUMMARIES[FinalPhase.RETURNED],
        created_ms=session.created_ms,
        updated_ms=session.updated_ms,
        ended_ms=session.updated_ms,
        failures=all_failures(last_round(session.history, None)[1]),
    )


def summary_of(row: rows.Summary, function: str) -> Run:
    """An ended run as a list shows it."""
    phase: Any = row.outcome.name.lower()
    has_cause = row.error and row.outcome in {FinalPhase.FAILED, FinalPhase.SKIPPED}
    return Run(
        id=session_text(row.id),
        function=function,
        key=UNSET if row.key is None else key_text(row.key),
        group=row.group or UNSET,
        parent=session_text(row.parent) if row.parent else UNSET,
        phase=phase,
        summary=_SUMMARIES[row.outcome] + (f": {one_line(row.error)}" if has_cause else ""),
        created_ms=row.started_ms,
        updated_ms=row.ended_ms,
        planned_ms=UNSET if row.planned_ms is None else row.planned_ms,
        ended_ms=row.ended_ms,
        end=str(row.end),
        failures=row.failures,
        error=error_in(row.error) or UNSET,
    )


def add_result(run: Run, data: bytes) -> None:
    if (reference := reference_in(data)) is not None:
        run.result_reference = reference
    elif (result_json := json_of(data)) is not None:
        run.result = result_json
    else:
        run.result_base64 = data
