"""The backend: turns the calls of `django.tasks` into runs."""

import inspect
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import fields
from functools import partial
from hashlib import blake2b
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
from asgiref.sync import sync_to_async
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from ritornello.django.conf import project_app
from ritornello.django.outbox import Outbox, alias_for_task
from ritornello.django.tasks.failure_log import shorten_failures
from ritornello.django.tasks.library import (
    BaseTaskBackend,
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
    signals,
)
from ritornello.django.tasks.lookup import find_task, is_imported_at_start, modules_with_schedules
from ritornello.django.tasks.options import (
    OF_TASK,
    Retries,
    TaskWithOptions,
    check_names,
    function_options,
    own_options,
    schedule_in,
)
from ritornello.django.tasks.reading import read_task
from ritornello.django.tasks.records import Enqueued, Progress, as_json, result_of
from ritornello.django.tasks.running import (
    check_arguments,
    enqueued_here,
    load_task,
    run_async_task,
    run_task,
)
from ritornello.errors import SessionNotFound
from ritornello.functions.for_tasks import (
    ActiveRun,
    Definition,
    allow_redefinition,
    blocking_access,
    enqueue_with,
    is_in_function,
    make_queue,
    outside_of_run,
    step_key,
)
from ritornello.sessions.bridge import run
from ritornello.sync import Function

_NAME_CHARS = 100  # the longest name of a group or a function
_USUAL_PRIORITY = 128  # the cluster's default; lower numbers come first
_PLAIN = re.compile(r"[A-Za-z0-9_-]{1,32}")
# An id has the task's name, for people, then the theme of its run, and then a unique part.
_ID = re.compile(r"\w{0,30}-(?P<theme>[0-9a-f]{8})[0-9a-f]{24}")
_NOT_INSTALLED = 'the tasks of Ritornello need "ritornello.django" in INSTALLED_APPS'

# Django makes a backend for each thread, and they share their functions.
_options_of: WeakKeyDictionary[Definition, Mapping[str, Any]] = WeakKeyDictionary()
_defining = threading.Lock()


class Backend(BaseTaskBackend):
    """Runs each task as a run of a durable function.

    Priorities count within a function. So all tasks of a queue share two functions: one for `def`,
    and one for `async def`. A task's path is the group of its runs.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def task_class(self, **options: Any) -> Task:  # noqa: ANN401 - any option
        """Make a task. `@task` calls this with its arguments. Raises `ImproperlyConfigured`."""
        usual = {
            field.name: options.pop(field.name) for field in fields(Task) if field.name in options
        }
        if not options:
            return Task(**usual)

        task = TaskWithOptions(**usual, options=options)
        with _about(task.module_path):
            check_names(options, OF_TASK, "@task")
            # The errors that the settings name may not be ready for an import yet.
            Retries.of(self.options | {"final": ()} | options)
            if schedule_in(options) and not is_imported_at_start(task.func.__module__):
                raise ValueError(
                    "workers would not find its schedule: add "
                    f'"{task.func.__module__}" to RITORNELLO["IMPORTS"]'
                )
        self._schedule(task)
        return task

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Store a task. In a transaction, the task runs only if the transaction commits."""
        return run(self._enqueue(task, args, kwargs, is_async=False))

    async def aenqueue(
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskResult:
        """Like `enqueue`."""
        return await self._enqueue(task, args, kwargs, is_async=True)

    def get_result(self, result_id: str) -> TaskResult:
        """Read the state of a task. Raises `TaskResultDoesNotExist`."""
        id = str(result_id)
        match = _ID.fullmatch(id)
        definition = match and self._define().get(int(match["theme"], 16))
        if definition:
            with outside_of_run(), suppress(SessionNotFound):
                return read_task(definition, id)
        raise TaskResultDoesNotExist(result_id)

    def check(self, **_: object) -> list[checks.CheckMessage]:
        """Django's system check."""
        if not apps.is_installed("ritornello.django"):
            return [checks.Error(_NOT_INSTALLED, id="ritornello.E100")]
        warnings = []
        for path in self.options.get("tasks", {}):
            try:
                find_task(path)
            except InvalidTask as error:
                warnings.append(checks.Warning(f"{self._place}: {error}", id="ritornello.W100"))
        return warnings

    def _define_schedules(self) -> None:
        """Add a function for each task with a schedule."""
        for module in modules_with_schedules():
            import_module(module)
        with _about(self._place):
            Retries.of(self.options)
        for path, entry in self.options.get("tasks", {}).items():
            with _about(f"{self._place}: the task {path}"):
                Retries.of(self.options | entry)
                task = find_task(path) if schedule_in(entry) else None
            if task is not None:
                self._schedule(task)

    def _schedule_name(self, task: Task) -> str:
        """The name of the function that enqueues a task on its schedule."""
        name = f"schedule.{task.module_path}"
        is_fit = name.isascii() and len(name) <= _NAME_CHARS
        return name if is_fit else f"schedule.{_plain(task.module_path)}"

    def _schedule(self, task: Task) -> None:
        """Define the function that enqueues a task at its times, if it has any."""

        def enqueue() -> str:
            """Enqueue a task on its schedule."""
            return str(task.enqueue().id)

        name = self._schedule_name(task)
        with _about(task.module_path):
            if times := schedule_in(own_options(task, self.options)):
                with _about(f"{task.module_path} has a schedule, so its arguments need defaults"):
                    check_arguments(task, [], {})
                _add(name, enqueue, times | {"sealed": self.options.get("sealed")})
                queue = task.queue_name if self.queues else "default"
                project_app()._parts.queues.setdefault(queue, set()).add(name)

    @property
    def _place(self) -> str:
        return f"TASKS[{self.alias!r}]['OPTIONS']"

    def _define(self) -> dict[int, Definition]:
        """Add the functions of all queues to the app, and return them by theme."""
        by_theme = {}
        for queue in sorted(self.queues or ["default"]):
            for is_async in (False, True):
                definition = self._definition(queue, is_async=is_async)
                by_theme[definition.theme] = definition
                project_app()._parts.queues.setdefault(queue, set()).add(definition.name)
        return by_theme

    def _definition(self, queue: str, *, is_async: bool) -> Definition:
        alias = "" if self.alias == "default" else f"{_plain(self.alias)}."
        # Without a list of queues, workers cannot know their names. So all share their functions.
        name = f"{'async_' * is_async}tasks.{alias}{_plain(queue) if self.queues else 'default'}"
        with _defining:
            definition = _function_named(name)
            if definition is None or _options_of.get(definition) != self.options:
                with _about(self._place):
                    call = run_async_task if is_async else run_task
                    definition = _add(name, call, function_options(self.options))
                make_queue(definition, partial(load_task, is_async=is_async))
                shorten_failures()
                _options_of[definition] = self.options
            return definition

    async def _enqueue(
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], *, is_async: bool
    ) -> TaskResult:
        self.validate_task(task)
        _check_findable(task)
        definition = self._definition(
            task.queue_name, is_async=inspect.iscoroutinefunction(task.func)
        )

        enqueued = Enqueued(
            task.module_path,
            as_json(args),
            as_json(kwargs),
            self.alias,
            task.queue_name,
            int(task.priority),
            task.run_after and task.run_after.isoformat(),
            definition.now_ms,
        )
        check_arguments(task, enqueued.args, enqueued.kwargs)

        # In a task, a step would let a stopping worker leave the task, and repeat its effects.
        is_step = is_in_function() and enqueued_here.get() is None

        async def store() -> str:
            name = re.sub(r"\W", "", task.name)[:30]
            seed = step_key().encode() if is_step else _seed_of(enqueued)
            id = f"{name}-{definition.theme:08x}{blake2b(seed, digest_size=12).hexdigest()}"
            call = partial(self._store, task, id, enqueued, definition)
            with outside_of_run():
                await sync_to_async(call)() if is_async else call()
            return id

        id = await enqueue_with(
            definition,
            store,
            step_name=f"{task.name}.enqueue" if is_step else None,
            step_args=(*enqueued.args, *sorted(enqueued.kwargs.items())) if is_step else (),
            is_async=is_async,
        )
        return result_of(task, id, enqueued, TaskResultStatus.READY, Progress())

    def _store(self, task: Task, id: str, enqueued: Enqueued, definition: Definition) -> None:
        starter = Function[[Enqueued], Any](blocking_access(definition), definition).options(
            key=id,
            after=task.run_after.astimezone() if task.run_after else 0,
            priority=_USUAL_PRIORITY - enqueued.priority,
            group=enqueued.task[-_NAME_CHARS:].lstrip("."),
            on_conflict="return_existing",  # the key is made from the arguments
        )
        if alias := alias_for_task(enqueued.task):
            Outbox(alias)._add(starter, enqueued)
        else:
            starter.start(enqueued)

        result = result_of(task, id, enqueued, TaskResultStatus.READY, Progress())
        for signal in signals("task_enqueued"):
            signal.send(type(self), task_result=result)


@contextmanager
def _about(place: str) -> Iterator[None]:
    """Say where a wrong option is."""
    try:
        yield
    except (InvalidTask, TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"{place}: {error}") from None


def _add(name: str, call: Callable[..., Any], options: Mapping[str, Any]) -> Definition:
    """Define a function, or give it other options."""
    if not apps.is_installed("ritornello.django"):
        raise ImproperlyConfigured(_NOT_INSTALLED)
    if before := _function_named(name):
        allow_redefinition(before)
    app = project_app().aio if inspect.iscoroutinefunction(call) else project_app().sync
    app.function(name=name, **options)(call)
    definition = _function_named(name)
    assert definition is not None  # noqa: S101 - narrows the type
    return definition


def _function_named(name: str) -> Definition | None:
    return next(
        (definition for definition in project_app()._definitions if definition.name == name), None
    )


def _check_findable(task: Task) -> None:
    with suppress(InvalidTask):
        if task.func.__module__ != "__main__" and find_task(task.module_path).func is task.func:
            return
    raise InvalidTask(
        f"workers cannot find the task {task.module_path}: define it with @task at the top level "
        "of a module that they can import"
    )


def _seed_of(enqueued: Enqueued) -> bytes:
    """What makes an id unique. If a task runs again and repeats a call, it gets the same id."""
    counts = enqueued_here.get()
    if not is_in_function() or counts is None:
        return os.urandom(16)
    call = msgspec.json.encode((enqueued.task, enqueued.args, enqueued.kwargs), order="sorted")
    counts[call] += 1
    return ActiveRun().seed_for(call, counts[call])


def _plain(name: str) -> str:
    """A name that fits into the name of a function."""
    if _PLAIN.fullmatch(name):
        return name
    readable = "_".join(_PLAIN.findall(name))[:24]
    return f"{readable}-{blake2b(name.encode(), digest_size=4).hexdigest()}"
