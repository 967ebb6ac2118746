"""The options of a task. Its entry in the settings comes first, then `@task`, then `OPTIONS`."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from random import uniform
from typing import Any, NamedTuple

from django.utils.module_loading import import_string

from ritornello.django.tasks.library import Task
from ritornello.functions.for_tasks import (
    PAUSE_MAX_MS,
    PAUSE_MS,
    Schedule,
    attempts_of,
    checked,
    delays_of,
    refuse_renamed,
    timeout_of,
)

OF_SCHEDULE = ("cron", "every", "missed", "zone")
_OF_ATTEMPTS = ("final", "max_attempts", "repeat_cap_ms", "repeat_ms", "timeout")
_OF_QUEUE = (
    "errors",
    "history",
    "keep",
    "keep_parked_ms",
    "keep_steps",
    "max_starts_per_minute",
    "sealed",
)
OF_TASK = (*_OF_ATTEMPTS, *OF_SCHEDULE)
_OF_BACKEND = (*_OF_ATTEMPTS, *_OF_QUEUE, "tasks")
_JITTER = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskWithOptions(Task):
    """A task that has got options from `@task`."""

    options: Mapping[str, Any] = field(default_factory=dict, hash=False)


class Retries(NamedTuple):
    """What the options say about the attempts of a task."""

    attempts: float | None  # None: an error or a timeout fails the task
    final: tuple[type[Exception], ...]
    timeout_s: float | None
    pauses_ms: tuple[int, int]  # the first and the longest

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> Retries:
        """Raises TypeError and ValueError."""
        limit = options.get("max_attempts")
        attempts = None if limit is None else attempts_of(limit)
        timeout_s = timeout_of(options.get("timeout"))

        policy = delays_of(options.get("repeat_ms"), options.get("repeat_cap_ms"))
        first_ms = policy.get("repeat_ms", PAUSE_MS)
        pauses_ms = first_ms, policy.get("repeat_cap_ms", max(first_ms, PAUSE_MAX_MS))
        return cls(attempts, _final_of(options), timeout_s, pauses_ms)

    def pause_s(self, failures: int) -> float:
        """The pause after this many failures in a row. It varies, to spread the retries."""
        first_ms, longest_ms = self.pauses_ms
        pause_ms = min(first_ms << min(failures - 1, 64), longest_ms)
        return pause_ms / 1000 * uniform(1 - _JITTER, 1 + _JITTER)  # noqa: S311 - no secret


def own_options(task: Task, backend: Mapping[str, Any]) -> dict[str, Any]:
    """The options from `@task` and from the task's entry in the backend's `OPTIONS`."""
    written = dict(getattr(task, "options", {}))
    entry = backend.get("tasks", {}).get(task.module_path, {})

    # A schedule in the settings replaces the whole schedule of `@task`.
    if "cron" in entry or "every" in entry:
        written = {name: value for name, value in written.items() if name not in OF_SCHEDULE}
    return written | dict(entry)


def schedule_in(options: Mapping[str, Any]) -> dict[str, Any]:
    """The options of a schedule, if there is one. Raises TypeError and ValueError."""
    schedule = {name: options[name] for name in OF_SCHEDULE if options.get(name) is not None}
    if schedule:
        times = schedule.get("every"), schedule.get("cron"), schedule.get("zone")
        Schedule(*times, schedule.get("missed", "once"), give_way=False)
    return schedule


def function_options(backend: Mapping[str, Any]) -> dict[str, Any]:
    """Check `OPTIONS`, and return those of the queues' functions. Raises TypeError, ValueError."""
    check_names(backend, _OF_BACKEND, "it")
    entries = backend.get("tasks", {})
    check_names(entries, entries, "tasks")
    for path, entry in entries.items():
        check_names(entry, OF_TASK, f"the task {path}")
    names = (*_OF_QUEUE, "max_attempts", "repeat_ms", "repeat_cap_ms")  # each run sets the others
    return {name: backend[name] for name in names if backend.get(name) is not None}


def check_names(options: object, known: Collection[str], owner: str) -> None:
    """Raise TypeError unless `options` is a dict with known keys."""
    if not isinstance(options, Mapping):
        raise TypeError(f"{owner} must be a dict")
    refuse_renamed(owner, options, known)
    for key in options:
        if key not in known:
            cure = "set it in the backend's OPTIONS" if key in _OF_QUEUE else ""
            cure = cure or f"its keys are {', '.join(sorted(known))}"
            raise TypeError(f"{owner} has no key {key!r}; {cure}")


def _final_of(options: Mapping[str, Any]) -> tuple[type[Exception], ...]:
    """Settings cannot import models. So an error can be named by its path."""
    final = options.get("final") or ()
    kinds = final if isinstance(final, list | tuple) else [final]
    try:
        return checked(
            tuple(import_string(kind) if isinstance(kind, str) else kind for kind in kinds)
        )
    except ImportError as error:
        raise ValueError(f"final is {final!r}: {error}") from None
