"""Warns the program that cancels runs of what they leave behind."""

from collections.abc import Iterable, Mapping

from ritornello.common.warning_classes import UsageWarning
from ritornello.functions.backend.access import AppBackend
from ritornello.functions.backend.other_runs import children_left
from ritornello.functions.execution.frames import Line
from ritornello.functions.log import never_failing, warn_once
from ritornello.models import SessionView
from ritornello.runs import leftovers
from ritornello.runs.answers import Effects, RunChanges
from ritornello.runs.status import OpenRun
from ritornello.sessions.client import Client

RESULT_DELETED = (
    "a run of {} had returned already, so cancel() has deleted its result and freed its key. A "
    "start with that key repeats the work. If you mean that, write cancel(force=True)"
)


async def left_by(client: Client, views: Iterable[SessionView], *, but: str = "") -> Effects:
    """Sum up what removed runs have left, except for children of the function `but`."""
    sums = RunChanges("")
    parents = {}
    for view in views:
        with never_failing():
            run = OpenRun.of(view)
            sums.add(effects=leftovers.of_clean_up(run))
            parents[view.id] = leftovers.newest_children(run)

    # After one failed look-up, the others would only wait for their timeouts too.
    with never_failing():
        for parent, ids in parents.items():
            sums.add(effects=await children_left(client, parent, ids, but=but))
    return sums.effects


def warn_canceller(backend: AppBackend, texts: Mapping[str, str], line: Line) -> None:
    """Warn once of each subject in `texts`, for the line that has cancelled."""
    if not backend.has_guard:
        return
    is_test = backend.test_environment is not None
    with never_failing():
        for subject, text in texts.items():
            warn_once(
                (subject, line),
                text,
                *line,
                is_test=is_test,
                kind=UsageWarning,
                code="cancel_leftovers",
            )
