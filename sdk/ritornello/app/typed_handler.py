"""Handlers with a payload, which can create their own sessions."""

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from inspect import markcoroutinefunction
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal, TypeVar, cast, get_args

from ritornello import fields as build
from ritornello.app.client import trace_for
from ritornello.app.handler_definition import HandlerDefinition
from ritornello.app.parts import AppParts
from ritornello.common.times import seconds_of
from ritornello.fields import Seconds, Theme
from ritornello.functions.calling.creation import First, Start, check_group
from ritornello.functions.calling.job import (
    CallerBase,
    Job,
    as_step,
    if_missing,
    must_await,
)
from ritornello.functions.calling.parents import calling_run
from ritornello.functions.calling.repeats import StartConflict, check_on_conflict
from ritornello.functions.calling.starter import Prepared, Startable
from ritornello.functions.execution.context import current, current_step, refuse
from ritornello.functions.execution.leaks import refuse_plain_job
from ritornello.models import Created, Trace
from ritornello.sessions.calls import TakesPayload
from ritornello.sessions.session import Session
from ritornello.sessions.session_base import HeldSession
from ritornello.values.data import PayloadType
from ritornello.values.encoding import name_of, set_type_of_answer
from ritornello.values.kinds import is_model
from ritornello.values.writers import MakesHandles
from ritornello.verdicts import Park, Verdict

if TYPE_CHECKING:
    import ritornello.sync

T = TypeVar("T")
R = TypeVar("R", default=Any)  # so `TypedHandler[Order]` is a valid type

JobConflict = Literal["compare", "return_existing", "reject"]
_CONFLICTS = get_args(JobConflict)
_NO_CHILD = (
    'between steps, {0}.new takes neither idempotency_key nor on_conflict="reject". If you mean '
    "that, use app.step({0}.new, ...)"
)

# The class of each style, by `is_async` and `is_batch`. Subclasses add themselves, to avoid a
# circular import.
KINDS: dict[tuple[bool, bool], type[TypedHandlerBase[Any]]] = {}


class TypedHandlerBase(CallerBase, MakesHandles, TakesPayload[T]):
    """The base of handlers with a payload, with and without an event loop."""

    _is_async: ClassVar[bool]
    _is_batch: ClassVar[bool] = False
    _definition: HandlerDefinition  # type: ignore[mutable-override]  # it is never replaced
    _job_class: ClassVar[Any]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        KINDS.setdefault((cls._is_async, cls._is_batch), cls)

    def __init__(
        self,
        parts: AppParts,
        call: Callable[..., Any],
        definition: HandlerDefinition,
        themes: Sequence[Theme],
        payload_type: PayloadType,
    ) -> None:
        """`App.handler` makes it."""
        super().__init__(parts.aio if self._is_async else parts.sync, definition)
        self.__name__ = name_of(call)
        self.__doc__ = call.__doc__
        self.__wrapped__ = call
        self._payload_type = payload_type
        self._parts = parts
        self._themes = themes

    def __repr__(self) -> str:
        return f"<TypedHandler {self.__name__}>"

    def _in_style(self, *, is_async: bool) -> Any:  # noqa: ANN401 - `aio` and `sync` have the types
        kind = KINDS[is_async, self._is_batch]
        return kind(
            self._parts, self.__wrapped__, self._definition, self._themes, self._payload_type
        )

    def _job(self, id: str, key: str | None, **answer: Any) -> Any:  # noqa: ANN401 - of either style
        return self._job_class(self._access, self._definition, id, key, **answer)

    def _handle_for(self, answer: object, kwargs: Mapping[str, Any]) -> object:
        if isinstance(answer, list):
            return [self._handle_for(job, {}) for job in answer]
        if not isinstance(answer, Created):
            return answer
        key = kwargs.get("key")
        return self._job(answer.id, key, created=answer.created, revision=answer.revision)

    def options(
        self,
        *,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | None = None,
        on_conflict: StartConflict = "compare",
    ) -> Startable[[T]]:
        """The options of `new`, for an outbox.

        outbox.start_on_commit(db, ship.options(key="order-1"), order)
        """
        check_on_conflict(on_conflict)

        def prepare(payload: T) -> Prepared:
            _, data = self._theme_and_data(payload, on_conflict, group)
            after_s = seconds_of(after, "after", self._definition.now_ms / 1000)
            trace = trace_for(self._parts, None)
            parent = calling_run(self._access)
            return Prepared(
                self._definition, data, key, after_s, priority, group, on_conflict, trace, parent
            )

        return cast("Startable[[T]]", SimpleNamespace(_prepare=prepare))

    def _prepare(self, payload: T, /) -> Prepared:
        """Check and encode a job, for an outbox."""
        return self.options()._prepare(payload)

    def _check_theme(self) -> None:
        if len(self._themes) > 1:
            raise TypeError(
                f"{self.__name__} handles several themes, so name one: "
                f"client.new({self._themes[0]!r}, payload, after=0)"
            )

    def _check_options(self, on_conflict: str) -> None:
        self._check_theme()
        if on_conflict == "bring_forward":
            raise ValueError(
                "bring_forward would append a second payload, which the handler never gets: use "
                'on_conflict="return_existing", or send a message'
            )
        if on_conflict not in _CONFLICTS:
            raise ValueError(f"on_conflict is {on_conflict!r}; use one of {', '.join(_CONFLICTS)}")

    def _theme_and_data(
        self, payload: T, on_conflict: str, group: str | None
    ) -> tuple[Theme, bytes]:
        """Check the arguments for a new session, and encode its payload."""
        self._check_options(on_conflict)
        check_group(self._definition, group)
        refuse_plain_job(self, self.__name__)
        return self._themes[0], self._payload_type.write(payload)

    def _start_with(
        self,
        after: Seconds | None,
        priority: int | None,
        on_conflict: JobConflict,
        trace: Trace | None,
        timeout: Seconds | None,
        *,
        is_one: bool,
        idempotency_key: str | None = None,
    ) -> Start:
        """Check the options of `new` or `new_many`."""
        self._check_options(on_conflict)
        is_child = current.get() is not None
        if is_child or current_step.get() is not None:  # saves the call
            refuse_plain_job(self, self.__name__)
        if is_child and (idempotency_key is not None or on_conflict == "reject"):
            refuse(Park(_NO_CHILD.format(self.__name__)))

        after_s = seconds_of(after, "after", self._definition.now_ms / 1000) if after else 0.0
        return Start(
            self._access,
            self._definition,
            after_s,
            priority,
            on_conflict,
            is_one=is_one,
            trace=trace_for(self._parts, trace),
            idempotency_key=idempotency_key,
            timeout=timeout,
        )

    def _call(self, session: object, payload: T) -> Any:  # noqa: ANN401 - a verdict or a coroutine
        self._mark_payload(session)
        return self.__wrapped__(session, payload)

    def _call_batch(self, sessions: Sequence[object], payloads: Sequence[T]) -> Any:  # noqa: ANN401
        for session in sessions:
            self._mark_payload(session)
        return self.__wrapped__(sessions, payloads)

    def _mark_payload(self, session: object) -> None:
        # Tests may pass a mock, or a session without data.
        if isinstance(session, HeldSession) and session._payload_type is None and session.chunks:
            session._payload_type = self._payload_type


class TypedHandler(TypedHandlerBase[T], Generic[T, R]):
    """A handler whose second parameter is a payload. `App.handler` returns it.

    Its type arguments are those of the payload and, optionally, of the result.
    """

    _is_async = True
    _job_class = Job

    def __call__(self, session: Session, payload: T, /) -> Coroutine[Any, Any, R | Verdict]:
        """Call the handler like any other function, for example in a test."""
        coroutine: Coroutine[Any, Any, R | Verdict] = self._call(session, payload)
        return coroutine

    @property
    def aio(self) -> TypedHandler[T, R]:
        """This handler for producers with an event loop: `await ship.aio.new(order)`."""
        return cast("TypedHandler[T, R]", self._in_style(is_async=True))

    @property
    def sync(self) -> ritornello.sync.TypedHandler[T, R]:
        """This handler for producers without an event loop: `ship.sync.new(order)`."""
        return cast("ritornello.sync.TypedHandler[T, R]", self._in_style(is_async=False))

    @markcoroutinefunction
    @must_await
    async def new(
        self,
        payload: T,
        /,
        *,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        on_conflict: JobConflict = "compare",
        trace: Trace | None = None,
        group: str | None = None,
        idempotency_key: str | None = None,
        timeout: Seconds | None = None,
    ) -> Job[R]:
        """Enqueue a job: create a session with this payload, due now or at `after`.

        If a job with this `key` is open, or is still kept, returns that job. Its `created` is then
        False. If it is parked, or is not known to have the same payload, raises `KeyConflict`
        instead, unless you pass `on_conflict="return_existing"`. With `"reject"`, any taken key
        raises that error.

        Raises TypeError if the payload does not fit the handler's annotation. `Client.new` explains
        the other arguments. Between the steps of a durable function, this starts a child.
        """
        start = self._start_with(
            after,
            priority,
            on_conflict,
            trace,
            timeout,
            is_one=True,
            idempotency_key=idempotency_key,
        )
        data = self._payload_type.write(payload)
        first = First(key, data, group)
        if current.get() is None:
            answer = await start.enqueue(first)
            job: Job[R] = self._job_class(
                self._access,
                self._definition,
                answer.id,
                key,
                created=answer.created,
                revision=answer.revision,
            )
        else:
            (job,) = await start.runs([first], (key, payload), {}, self._job)
        return job

    @markcoroutinefunction
    @must_await
    async def new_many(
        self,
        payloads: Mapping[str, T] | Iterable[T],
        /,
        *,
        after: Seconds = 0,
        priority: int | None = None,
        on_conflict: StartConflict = "compare",
        group: str | Callable[[T], str | None] | None = None,
        timeout: Seconds | None = None,
    ) -> list[Job[R]]:
        """Enqueue any number of jobs, and return them in the order of `payloads`.

        Pass a list of payloads, or a dict from keys to payloads. `group` can be a function that
        gets a payload, and returns its group. The other arguments are the same as in `new`, but
        `timeout` is for each request.

        All payloads, keys and groups are checked first. After an error whose `outcome` is unknown,
        some jobs may exist. With keys, it is safe to repeat the call.
        """
        if isinstance(payloads, str | bytes) or is_model(type(payloads)):  # these can be iterated
            raise TypeError(
                "new_many takes a list of payloads, or a dict of them: use `new` for one"
            )
        check_on_conflict(on_conflict)
        start = self._start_with(after, priority, on_conflict, None, timeout, is_one=False)

        keyed: tuple[tuple[str | None, T], ...]
        if isinstance(payloads, Mapping):
            keyed = tuple((build.key_of(key), payload) for key, payload in payloads.items())
        else:
            keyed = tuple((None, payload) for payload in payloads)
        write = self._payload_type.write
        firsts = [
            First(key, write(payload), group(payload) if callable(group) else group)
            for key, payload in keyed
        ]
        return await start.runs(firsts, (keyed,), {}, self._job)

    @must_await
    async def get(self, key: str) -> Job[R]:
        """Find a job that is open or kept. Raises `RunNotFound` if no job has this key."""
        self._check_theme()
        definition = self._definition

        async def find() -> str:
            why = f"there is no job {key} of {definition.name}{self._parts.outbox_hint()}"
            with if_missing(f"{why}. If there was one, it {definition.missing_with_key}"):
                return (await self._access.client.get((definition.theme, key))).id

        id = await as_step(self._access, f"{definition.name}.get", find, (key,))
        job: Job[R] = self._job(id, key)
        return job


set_type_of_answer(TypedHandler.new, Created)  # a step records its job as this type
set_type_of_answer(TypedHandler.new_many, list[Created])


class TypedBatchHandler(TypedHandler[T, Any]):
    """A `TypedHandler` with the option `batch`. Its `new` still takes one payload."""

    _is_batch = True

    def __call__(  # type: ignore[override]  # only producers can treat both kinds alike
        self, sessions: list[Session], payloads: list[T], /
    ) -> Coroutine[Any, Any, Verdict | Sequence[Verdict | None] | None]:
        """Call the handler like any other function, for example in a test."""
        coroutine: Coroutine[Any, Any, Any] = self._call_batch(sessions, payloads)
        return coroutine
