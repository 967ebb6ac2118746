"""The inner parts of an app. Its two styles, `app.aio` and `app.sync`, share them."""

from typing import NoReturn, Protocol, TypeVar
from weakref import WeakSet

from ritornello.app.handler_definition import HandlerDefinition
from ritornello.functions.backend.access import AppBackend
from ritornello.functions.definition import Definition
from ritornello.functions.hooks import Hooks
from ritornello.functions.needs import Need

AnyDefinition = Definition | HandlerDefinition
D = TypeVar("D", Definition, HandlerDefinition)


class _Worker(Protocol):
    @property
    def _is_running(self) -> bool: ...

    def _redefine(self, definition: AnyDefinition, before: AnyDefinition) -> None: ...


class AppParts(AppBackend):
    """The handlers, functions, hooks and workers of an app, with its cluster and its store."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.by_theme: dict[int, Definition] = {}
        self.handlers: dict[int, HandlerDefinition] = {}  # by theme
        self.hooks: list[Hooks] = []
        self.needs: list[Need] = []
        self.workers: WeakSet[_Worker] = WeakSet()  # the workers that have started
        self.queues: dict[str, set[str]] = {}  # the names of the functions of each queue of tasks
        self.chosen: set[str] = set()  # the names of the work that workers take; if empty, all

    @property
    def definitions(self) -> list[Definition]:
        return list(self.by_theme.values())

    @property
    def work(self) -> list[AnyDefinition]:
        """The functions and the handlers."""
        return [*self.by_theme.values(), *self.handlers.values()]

    @property
    def served(self) -> list[AnyDefinition]:
        """The work that workers take."""
        return [
            definition
            for definition in self.work
            if not self.chosen or definition.name in self.chosen
        ]

    @property
    def served_functions(self) -> list[Definition]:
        """The functions that workers take and declare."""
        return [definition for definition in self.served if isinstance(definition, Definition)]

    @property
    def handler_schedules(self) -> list[Definition]:
        """The served functions that only enqueue the scheduled jobs of handlers."""
        names = {handler.schedule_name for handler in self.handlers.values()}
        return [definition for definition in self.served_functions if definition.name in names]

    @property
    def noun(self) -> str:
        """What the log calls a piece of a worker's work."""
        has_functions = len(self.served_functions) > len(self.handler_schedules)
        return "session" if self.handlers and not has_functions else "run"

    @property
    def without_secret(self) -> list[str]:
        """The sealed functions that workers take, if the app has no secret at all."""
        if self.secrets.all:
            return []
        return [definition.name for definition in self.served_functions if definition.is_sealed]

    def add(self, definition: Definition) -> None:
        """Add a function. If it replaces an earlier definition, tell the workers."""
        if definition.theme in self.handlers:
            _refuse_both(definition, self.handlers[definition.theme])
        self._put(self.by_theme, definition)

    def add_handler(self, definition: HandlerDefinition) -> None:
        """Add a handler. If it replaces an earlier definition, tell the workers."""
        if definition.theme in self.by_theme:
            _refuse_both(self.by_theme[definition.theme], definition)
        self._put(self.handlers, definition)

    def _put(self, by_theme: dict[int, D], definition: D) -> None:
        before = by_theme.get(definition.theme)
        if before is not None:
            definition.replace(
                before, has_worker=any(worker._is_running for worker in self.workers)
            )
        by_theme[definition.theme] = definition
        if before is not None:
            for worker in self.workers:
                worker._redefine(definition, before)


def _refuse_both(function: Definition, handler: HandlerDefinition) -> NoReturn:
    raise ValueError(
        f"{function.name} is a function, at {function.origin}, and the theme of a handler, at "
        f"{handler.origin}. They would take each other's work: rename one of them"
    )
