"""Logging: tag each log record with its session or run.

    handler.addFilter(logs.RunFilter())                    # for `logging`
    structlog.configure(processors=[logs.add_run, ...])    # for structlog

In a function, both add the fields `run_function`, `run_id`, `run_key`, `run_attempt` and
`run_step`. In an app's handler, they add `session_theme`, `session_id`, `session_key` and
`session_attempt`. A batch of several sessions has only `session_theme` and `session_count`. The
app needs no hooks for this.
"""

import logging
from collections.abc import MutableMapping
from typing import Any

from ritornello.functions.attempts.attempt import attempting
from ritornello.functions.execution.context import current_step
from ritornello.functions.log import HandledBatch, handled_session
from ritornello.runs.lines import one_line

_NAMES = ("run_function", "run_id", "run_key", "run_attempt", "run_step")
_SESSION_NAMES = ("session_theme", "session_id", "session_key", "session_attempt")
_BATCH_NAMES = ("session_theme", "session_count")


def fields() -> dict[str, str | int]:
    """Return the fields of the caller's run or session. Empty outside functions and handlers.

    The key field is omitted if there is no key, and `run_step` is omitted outside a step.
    """
    attempt = attempting.get()
    if attempt is None:
        handled = handled_session.get()
        names = _BATCH_NAMES if isinstance(handled, HandledBatch) else _SESSION_NAMES
        pairs = zip(names, (handled or ())[:4], strict=False)
    else:
        work = current_step.get()
        step = None if work is None else work.record.name or work.record.step
        pairs = zip(_NAMES, (*attempt, step), strict=True)
    return {name: value for name, value in pairs if value is not None}


def _label() -> str:
    """The caller's run or session in a few words, or empty."""
    handled = handled_session.get()
    if isinstance(handled, HandledBatch):
        return one_line(f"a batch of {handled.size} sessions of {handled.theme}")
    if handled is not None:
        theme, id, key, *_ = handled
        return one_line(f"session {key or id} of {theme}")

    run = fields()
    if not run:
        return ""
    step = f", step {run['run_step']}" if "run_step" in run else ""
    return one_line(f"run {run.get('run_key', run['run_id'])} of {run['run_function']}{step}")


class RunFilter(logging.Filter):
    """Adds the fields to each record of a handler, and drops no record.

    Missing run fields are None. In a format string, `%(run)s` looks like
    `session order-1 of parcel` or `run order-1 of ship, step pack`, or else `-`. Add the filter to
    a `QueueHandler` itself, because its listener's handlers run in another thread.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        for name, value in {**dict.fromkeys(_NAMES), **fields(), "run": _label() or "-"}.items():
            vars(record).setdefault(name, value)  # the program's `extra` wins
        return True


def add_run(_logger: object, _method: str, event: MutableMapping[str, Any]) -> dict[str, Any]:
    """A structlog processor that adds the fields."""
    return {**fields(), **event}
