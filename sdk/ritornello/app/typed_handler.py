"""Handlers with a payload, which can create their own sessions."""

from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeVar, cast

from ritornello.app.client import AppClient
from ritornello.app.parts import AppParts
from ritornello.common.unawaited import awaited
from ritornello.fields import OnConflict, Seconds, Theme
from ritornello.models import Created, Trace
from ritornello.sessions.calls import TakesPayload
from ritornello.sessions.session import Session
from ritornello.sessions.session_base import HeldSession
from ritornello.values.data import PayloadType
from ritornello.values.encoding import name_of
from ritornello.verdicts import Verdict

if TYPE_CHECKING:
    import ritornello.sync

T = TypeVar("T")

# The class of each style, by `is_async` and `is_batch`. Subclasses add themselves, to avoid a
# circular import.
KINDS: dict[tuple[bool, bool], type["TypedHandlerBase[Any]"]] = {}


class _BlockingClient(AppClient):
    """Its coroutines block their thread, and need no event loop."""

    _blocks = True


class TypedHandlerBase(TakesPayload[T]):
    """The base of handlers with a payload, with and without an event loop."""

    _is_async: ClassVar[bool]
    _is_batch: ClassVar[bool] = False

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        KINDS.setdefault((cls._is_async, cls._is_batch), cls)

    def __init__(
        self,
        parts: AppParts,
        call: Callable[..., Any],
        themes: Sequence[Theme],
        payload_type: PayloadType,
    ) -> None:
        """`App.handler` makes it."""
        self.__name__ = name_of(call)
        self.__doc__ = call.__doc__
        self.__wrapped__ = call
        self._payload_type = payload_type
        self._parts = parts
        self._themes = themes
        client_class = AppClient if self._is_async else _BlockingClient
        self._client = client_class(parts, writer=f"{self.__name__}.new()")

    def __repr__(self) -> str:
        return f"<TypedHandler {self.__name__}>"

    @property
    def aio(self) -> "TypedHandler[T]":
        """This handler for producers with an event loop: `await ship.aio.new(order)`."""
        return cast("TypedHandler[T]", self._in_style(is_async=True))

    @property
    def sync(self) -> "ritornello.sync.TypedHandler[T]":
        """This handler for producers without an event loop: `ship.sync.new(order)`."""
        return cast("ritornello.sync.TypedHandler[T]", self._in_style(is_async=False))

    def _in_style(self, *, is_async: bool) -> "TypedHandlerBase[T]":
        kind = KINDS[is_async, self._is_batch]
        return kind(self._parts, self.__wrapped__, self._themes, self._payload_type)

    def _theme_and_data(self, payload: T, on_conflict: OnConflict) -> tuple[Theme, bytes]:
        """Check the arguments for a new session, and encode its payload."""
        if len(self._themes) > 1:
            raise TypeError(
                f"{self.__name__} handles several themes, so name one: "
                f"client.new({self._themes[0]!r}, payload, after=0)"
            )
        if on_conflict == "bring_forward":
            raise ValueError(
                "bring_forward would append a second payload, which the handler never gets: use "
                'on_conflict="return_existing", or send a message'
            )
        return self._themes[0], self._payload_type.write(payload)

    def _create(
        self,
        payload: T,
        after: Seconds | None,
        on_conflict: OnConflict,
        **options: Any,  # noqa: ANN401
    ) -> Coroutine[Any, Any, Created]:
        theme, data = self._theme_and_data(payload, on_conflict)
        # With None, the client would hold the session, and no worker would get it.
        after = 0 if after is None else after
        return self._client.new(theme, data, after=after, on_conflict=on_conflict, **options)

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


class TypedHandler(TypedHandlerBase[T]):
    """A handler whose second parameter is a payload. `App.handler` returns it."""

    _is_async = True

    def __call__(self, session: Session, payload: T, /) -> Coroutine[Any, Any, Verdict | None]:
        """Call the handler like any other function, for example in a test."""
        coroutine: Coroutine[Any, Any, Verdict | None] = self._call(session, payload)
        return coroutine

    @awaited
    async def new(
        self,
        payload: T,
        /,
        *,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        on_conflict: Literal["reject", "return_existing"] = "reject",
        trace: Trace | None = None,
        group: str | None = None,
        idempotency_key: str | None = None,
        timeout: Seconds | None = None,
    ) -> Created:
        """Enqueue a job: create a session with this payload, due now or at `after`.

        Raises TypeError if the payload does not fit the handler's annotation. `Client.new` explains
        the other arguments. In a durable function, call this only inside a step.
        """
        return await self._create(
            payload,
            after,
            on_conflict,
            key=key,
            priority=priority,
            trace=trace,
            group=group,
            idempotency_key=idempotency_key,
            timeout=timeout,
        )


class TypedBatchHandler(TypedHandler[T]):
    """A `TypedHandler` with the option `batch`. Its `new` still takes one payload."""

    _is_batch = True

    def __call__(  # type: ignore[override]  # only producers can treat both kinds alike
        self, sessions: list[Session], payloads: list[T], /
    ) -> Coroutine[Any, Any, Verdict | Sequence[Verdict | None] | None]:
        """Call the handler like any other function, for example in a test."""
        coroutine: Coroutine[Any, Any, Any] = self._call_batch(sessions, payloads)
        return coroutine
