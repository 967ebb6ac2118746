"""Handlers with a payload, without an event loop."""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload

from ritornello.app.typed_handler import R, TypedHandlerBase
from ritornello.app.typed_handler import TypedHandler as LoopHandler
from ritornello.functions.calling.job import Job as LoopJob
from ritornello.functions.calling.styles import operation
from ritornello.functions.calling.sync_functions import Job
from ritornello.models import Created
from ritornello.sessions.sync_session import Session
from ritornello.values.encoding import set_type_of_answer
from ritornello.verdicts import Verdict

A = ParamSpec("A")
T = TypeVar("T")


@overload
def blocking(
    method: Callable[Concatenate[LoopHandler[T, R], A], Coroutine[Any, Any, LoopJob[R]]],
) -> Callable[Concatenate[TypedHandler[T, R], A], Job[R]]: ...


@overload
def blocking(
    method: Callable[Concatenate[LoopHandler[T, R], A], Coroutine[Any, Any, list[LoopJob[R]]]],
) -> Callable[Concatenate[TypedHandler[T, R], A], list[Job[R]]]: ...


def blocking(method: Callable[..., Coroutine[Any, Any, Any]]) -> Any:
    """Like `operation`. For type checkers, returned jobs have the blocking type `Job`."""
    return operation(method)


class TypedHandler(TypedHandlerBase[T], Generic[T, R]):
    """A handler whose second parameter is a payload. `App.handler` returns it.

    Its type arguments are those of the payload and, optionally, of the result.
    """

    _is_async = False
    _job_class = Job

    def __call__(self, session: Session, payload: T, /) -> R | Verdict:
        """Call the handler like any other function, for example in a test."""
        returned: R | Verdict = self._call(session, payload)
        return returned

    @property
    def aio(self) -> LoopHandler[T, R]:
        """This handler for producers with an event loop: `await ship.aio.new(order)`."""
        return cast("LoopHandler[T, R]", self._in_style(is_async=True))

    @property
    def sync(self) -> TypedHandler[T, R]:
        """This handler for producers without an event loop: `ship.sync.new(order)`."""
        return cast("TypedHandler[T, R]", self._in_style(is_async=False))

    new = blocking(LoopHandler[T, R].new)
    new_many = blocking(LoopHandler[T, R].new_many)
    get = blocking(LoopHandler[T, R].get)


set_type_of_answer(vars(TypedHandler)["new"], Created)  # a step records its job as this type
set_type_of_answer(vars(TypedHandler)["new_many"], list[Created])


class TypedBatchHandler(TypedHandler[T, Any]):
    """A `TypedHandler` with the option `batch`. Its `new` still takes one payload."""

    _is_batch = True

    def __call__(  # type: ignore[override]  # only producers can treat both kinds alike
        self, sessions: list[Session], payloads: list[T], /
    ) -> Verdict | Sequence[Verdict | None] | None:
        """Call the handler like any other function, for example in a test."""
        verdicts: Verdict | Sequence[Verdict | None] | None = self._call_batch(sessions, payloads)
        return verdicts
