"""Chooses the schedules that run in a test, and warns if one makes it slow."""

import warnings
from collections import Counter
from collections.abc import Iterable
from inspect import unwrap
from typing import Any

from ritornello.app.base import AppBase
from ritornello.common.warning_classes import SlowTestWarning
from ritornello.functions.calling.function import FunctionBase
from ritornello.runs.records import SCHEDULE
from ritornello.sessions.session_base import HeldSession

_ROUNDS_MAX = 500  # about ten seconds
_MANY = (
    "the schedule of {name} has had {count} rounds in one `advance`, which makes the test slow. "
    "Write run(app, schedules=False), or list the schedules that the test needs"
)
_WRONG = (
    "schedules must be True, False, or a list of durable functions, handlers and tasks; it has {!r}"
)


def names_of(app: AppBase, *, schedules: bool | Iterable[object]) -> set[str] | None:
    """The names of the functions that keep their schedules. None means all."""
    if isinstance(schedules, bool):
        return None if schedules else set()
    if isinstance(schedules, str) or not isinstance(schedules, Iterable):
        raise TypeError(_WRONG.format(schedules))

    scheduled = {
        definition.name for definition in app._definitions if definition.own_schedule is not None
    }
    names = set()
    for function in schedules:
        name = _name_of(function, app)
        if name not in scheduled:
            shown = getattr(function, "module_path", name)
            others = ", ".join(sorted(scheduled)) or "none"
            raise ValueError(f"{shown} has no schedule in this app; its schedules are: {others}")
        names.add(name)
    return names


def _name_of(chosen: Any, app: AppBase) -> str:  # noqa: ANN401 - the value is not validated yet
    if isinstance(chosen, FunctionBase):
        return chosen.__name__
    handlers = [
        handler
        for handler in app._parts.handlers.values()
        if unwrap(handler.call) is unwrap(chosen)
    ]
    if handlers:
        return handlers[0].schedule_name
    if not hasattr(chosen, "get_backend"):  # Django may not be installed
        raise TypeError(_WRONG.format(chosen))
    backend = chosen.get_backend()
    return str(backend._schedule_name(chosen)) if hasattr(backend, "_schedule_name") else ""


class Rounds:
    """Counts the rounds of schedules in one `advance`."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._has_warned = False

    def begin(self) -> None:
        self._counts = Counter()
        self._has_warned = False

    def count(self, session: HeldSession) -> None:
        """Note a run that a worker has taken. Any thread can call this."""
        if session.key == SCHEDULE and len(session.chunks) == 1:
            self._counts[session.theme_name] += 1

    def warn_of_many(self) -> None:
        """Warn of too many rounds, and name the busiest schedule.

        The warning bypasses the filters, so that the test passes even with `-W error`.
        """
        counts = self._counts.copy()
        if counts.total() >= _ROUNDS_MAX and not self._has_warned:
            self._has_warned = True
            name, count = counts.most_common(1)[0]
            warning = SlowTestWarning(_MANY.format(name=name, count=count))
            warnings.showwarning(warning, SlowTestWarning, __file__, 0)
