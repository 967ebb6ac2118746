"""The worker's part in saying what a cancellation or a deadline leaves behind."""

from inspect import unwrap
from pathlib import PurePath

from ritornello.common.warning_classes import UsageWarning
from ritornello.functions.backend.other_runs import children_left
from ritornello.functions.core.event_scheduler import FREE_NOTES_MAX, ROOM
from ritornello.functions.core.reports import Report
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.frames import Line
from ritornello.functions.execution.guard.watching import warn
from ritornello.functions.log import never_failing
from ritornello.runs.leftovers import SKIPPED, texts_of
from ritornello.runs.lines import one_line
from ritornello.runs.records import CANCEL
from ritornello.verdicts import Park

# A loop around a clean-up must not fill the journal. One more note may withdraw the last one.
_NOTES_MAX = FREE_NOTES_MAX - 1
_OVERLAP = (
    "the step {} of {} went on after its run was cancelled, so the next run may have begun beside "
    "it, despite {}. With undo=True, a cancelled run keeps its place until its step has ended"
)


async def report_on(activation: Activation, report: Report) -> None:
    """Call this when the function has unwound."""
    has_ended = report.verdict is None and report.error is None
    if activation.scheduler.has_raised_cancelled and (has_ended or isinstance(report.error, Park)):
        await _warn_of_children(activation)
    # A function that ends at its deadline has ended, but its run stays, parked.
    if not has_ended or report.is_cancelled:
        await note_clean_up(activation)


async def note_clean_up(activation: Activation) -> None:
    """Before a run rests: record which step a cancellation would skip, if that has changed."""
    journal = activation.journal
    step = _skipped_step(activation) if journal.clean_up_notes < _NOTES_MAX else ""
    if not (step or journal.clean_up) or activation.run_backend.loss is not None:
        return
    # A function that has left during its replay has not reached the block in which the run is.
    scheduler = activation.scheduler
    if journal.unasked or scheduler.length >= ROOM:
        return

    with never_failing():
        if await activation.run_backend.note_clean_up(step):
            scheduler.count_clean_up_note()
        journal.clean_up = step


def warn_after_removal(activation: Activation) -> None:
    """Warn of a skipped clean-up, and of a step that has outlived its run despite a limit."""
    definition = activation.definition
    with never_failing():
        if activation.refused_clean_up is not None:
            _, line = activation.refused_clean_up
            for subject, text in texts_of({SKIPPED: {_skipped_step(activation): 1}}).items():
                warn(activation, subject, text, line, UsageWarning, code="cancel_leftovers")

        of_group = ("in_order", "max_active_per_group") if activation.run_backend.view.group else ()
        limits = [name for name in (*of_group, "max_active") if name in definition.defaults]
        if activation.outliving_step and limits:
            text = _OVERLAP.format(one_line(activation.outliving_step), definition.name, limits[0])
            warn(
                activation,
                text,
                text,
                first_line(activation),
                UsageWarning,
                code="step_outlives_run",
            )


async def _warn_of_children(activation: Activation) -> None:
    """Warn of children that go on, when a function has ended after `Cancelled`."""
    definition = activation.definition
    if definition.cancels_children or not definition.access.backend.has_guard:
        return
    # An ancestor with `cancel_descendants` may be about to cancel them.
    if activation.journal.call.parent and CANCEL in activation.heard:
        return

    with never_failing():
        parent = activation.run_backend.view.id
        children = activation.children
        ids = [run.id for run in reversed(children.started) if not children.cluster_of(run._access)]
        effects = await children_left(definition.access.client, parent, ids)
        for text in texts_of(effects, parent).values():
            subject = f"children of {definition.name}"
            warn(
                activation,
                subject,
                text,
                first_line(activation),
                UsageWarning,
                code="cancel_leftovers",
            )


def _skipped_step(activation: Activation) -> str:
    if activation.refused_clean_up is None:
        return ""
    step, line = activation.refused_clean_up
    return one_line(f"{step} at {PurePath(line.file).name}:{line.number}")


def first_line(activation: Activation) -> Line:
    code = getattr(unwrap(activation.definition.call), "__code__", None)
    return Line(code.co_filename, code.co_firstlineno) if code else Line("<function>", 0)
