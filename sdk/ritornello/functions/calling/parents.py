"""Records the parent of a run or job that a step or an enqueued task begins.

An erasure follows that record. A cancellation does not, because the parent's journal has no such
child, and its code may expect the run to continue. A run that a message starts has no parent,
because it may serve other senders too.
"""

from contextvars import ContextVar

from msgspec.structs import replace

from ritornello.functions.backend.access import Access
from ritornello.functions.execution.context import Task, current_step
from ritornello.runs.records import Call

enqueuer: ContextVar[Task | None] = ContextVar("ritornello_enqueuer", default=None)
"""The caller, while it enqueues a task without a step."""


def calling_run(access: Access) -> str:
    """The id of the calling run. Empty outside a run, and for a run of another cluster."""
    caller = current_step.get() or enqueuer.get()
    if caller is None or caller.activation.children.cluster_of(access):
        return ""
    return caller.activation.run_backend.view.id


def with_parent(call: Call, access: Access) -> Call:
    """Name the calling run as the parent, if there is one in the cluster of `access`."""
    run_id = calling_run(access)
    return replace(call, parent=run_id, outlives=run_id) if run_id else call
