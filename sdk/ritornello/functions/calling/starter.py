"""The ways to start one run: `start`, and `options` with `start`, whose arguments have types."""

from collections.abc import Callable, Mapping
from typing import Any, Generic, NamedTuple, ParamSpec, Protocol, TypeVar, cast, overload

from ritornello.fields import Seconds
from ritornello.functions.backend.access import Access
from ritornello.functions.calling.creation import First, Start, check_group, check_key, delay_of
from ritornello.functions.calling.job import CallerBase, must_await
from ritornello.functions.calling.parents import with_parent
from ritornello.functions.calling.repeats import StartConflict, check_on_conflict
from ritornello.functions.calling.run import Run, RunBase
from ritornello.functions.definition import Definition
from ritornello.functions.execution.context import current
from ritornello.functions.execution.leaks import refuse_plain_receiver
from ritornello.functions.hooks import carried_by
from ritornello.functions.job_definition import JobDefinition
from ritornello.models import Trace
from ritornello.runs.records import Call

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_OPTIONS = ("key", "after", "priority", "group", "on_conflict")


class Prepared(NamedTuple):
    """A start that is checked, and not sent yet."""

    definition: JobDefinition
    call: Call | bytes  # for a handler, its payload
    key: str | None
    after_s: float
    priority: int | None
    group: str | None
    on_conflict: StartConflict
    trace: Trace | None = None
    parent: str = ""  # only for a job, because a call names its own


class Startable(Protocol[P]):
    """A durable function or a typed handler, or the result of its `options`."""

    def _prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Prepared:
        """Check and encode a start, without I/O."""


class StarterBase(CallerBase, Generic[P]):
    """The base of starters, with and without an event loop."""

    _definition: Definition  # type: ignore[mutable-override]  # it is never replaced

    def __init__(
        self,
        access: Access,
        definition: Definition,
        make_run: Callable[..., RunBase],
        key: str | None,
        after: Seconds,
        priority: int | None,
        group: str | None,
        on_conflict: StartConflict,
    ) -> None:
        """`Function.options` makes it."""
        super().__init__(access, definition)
        self._run = make_run
        self._options = key, after, priority, group, on_conflict
        self.__name__ = definition.name

    def _prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Prepared:
        """Check and encode a start, for an outbox."""
        prepared = self._check_and_encode(args, kwargs)
        check_key(self._definition, prepared.key)
        check_group(self._definition, prepared.group)
        refuse_plain_receiver(self._definition)
        call = with_parent(cast("Call", prepared.call), self._access)
        return prepared._replace(call=call.with_context(carried_by(self._definition.hooks)))

    def _check_and_encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Prepared:
        definition = self._definition
        key, after, priority, group, on_conflict = self._options
        check_on_conflict(on_conflict)

        try:
            call = definition.call_with(args, kwargs)
        except TypeError as error:
            for name in _OPTIONS:
                if f"argument '{name}'" in str(error) or f"argument: '{name}'" in str(error):
                    raise TypeError(
                        f"{error}. {_advice_for_clash(definition.name, name)}"
                    ) from None
            raise

        after_s = delay_of(definition, after)
        return Prepared(definition, call, key, after_s, priority, group, on_conflict)


class Starter(StarterBase[P], Generic[P, R]):
    """A durable function with options for its runs."""

    @must_await
    async def start(self, /, *args: P.args, **kwargs: P.kwargs) -> Run[R]:
        """Start a run, like `Function.start`. All arguments go to the function."""
        prepared = self._check_and_encode(args, kwargs)
        definition, call, key, after_s, priority, group, on_conflict, *_ = prepared
        start = Start(self._access, definition, after_s, priority, on_conflict, is_one=True)
        first = First(key, call, group)
        if current.get() is None:
            answer = await start.enqueue(first)
            run = self._run(answer.id, key, created=answer.created, revision=answer.revision)
        else:
            (run,) = await start.runs([first], (key, *args), kwargs, self._run)
        return cast("Run[R]", run)


class StartBase(Generic[P, T]):
    """The method `start` of functions, with and without an event loop."""

    _definition: Definition
    options: Callable[..., Any]

    def _prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Prepared:
        """Check and encode a start, for an outbox."""
        prepared: Prepared = self.options()._prepare(*args, **kwargs)
        return prepared

    # Python's types cannot add keywords to `P`. So each other overload requires one option, and a
    # call without options matches only the first.
    @overload
    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    @overload
    def start(
        self,
        /,
        *args: object,
        key: str | None,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | None = None,
        on_conflict: StartConflict = "compare",
        **kwargs: object,
    ) -> T: ...

    @overload
    def start(
        self,
        /,
        *args: object,
        key: str | None = None,
        after: Seconds,
        priority: int | None = None,
        group: str | None = None,
        on_conflict: StartConflict = "compare",
        **kwargs: object,
    ) -> T: ...

    @overload
    def start(
        self,
        /,
        *args: object,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None,
        group: str | None = None,
        on_conflict: StartConflict = "compare",
        **kwargs: object,
    ) -> T: ...

    @overload
    def start(
        self,
        /,
        *args: object,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | None,
        on_conflict: StartConflict = "compare",
        **kwargs: object,
    ) -> T: ...

    def start(  # type: ignore[misc] # it refuses keywords of `P` that are options too
        self,
        /,
        *args: object,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | None = None,
        on_conflict: StartConflict = "compare",
        **kwargs: object,
    ) -> T:
        """Start a run on any worker. Returns as soon as the cluster has stored the run.

        If a run with this `key` is open, or its result is still kept, returns that run. Its
        `created` is then False. If it is parked, or is not known to have the same arguments, raises
        `KeyConflict` instead, unless you pass `on_conflict="return_existing"`. `after`, `priority`
        and `group` are the same as in `Client.new`. Raises TypeError if the arguments do not match
        the function's signature.

        Raises `KeyConflict` if the run with this key is cancelled, and has not ended yet. In a
        function, the call waits for its end instead.

        Type checkers check the function's arguments only in calls without these options. Use
        `options` to have both.
        """
        definition = self._definition
        for name in definition.keywords:
            if name in _OPTIONS:
                raise TypeError(
                    f"{definition.name} has the keyword argument {name}, and `start` has it too. "
                    f"{_advice_for_clash(definition.name, name)}"
                )
        if not definition.signature.parameters.keys().isdisjoint(_OPTIONS):
            options = {"key": key, "after": after or None, "priority": priority, "group": group}
            options["on_conflict"] = None if on_conflict == "compare" else on_conflict
            _refuse_clash(definition, options, len(args))

        starter = self.options(
            key=key, after=after, priority=priority, group=group, on_conflict=on_conflict
        )
        run: T = starter.start(*args, **kwargs)
        return run


def _refuse_clash(definition: Definition, options: Mapping[str, object], given: int) -> None:
    """Refuse an option that may be meant for a parameter. `given` counts positional arguments."""
    for name, parameter in [*definition.signature.parameters.items()][given:]:
        if options.get(name) is not None and parameter.default is not parameter.empty:
            raise TypeError(
                f"{name} is both an option of `start` and a parameter of {definition.name}. "
                f"{_advice_for_clash(definition.name, name)}"
            )


def _advice_for_clash(function: str, name: str) -> str:
    return (
        f"Write {function}.options({name}=...) for the run's {name}, or "
        f"{function}.options().start({name}=...) for an argument of the function"
    )
