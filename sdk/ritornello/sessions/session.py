"""The session of the asyncio client."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, ClassVar, Generic, Self, TypeVar

from ritornello.common.lazy import LazyBase
from ritornello.common.unawaited import handler_must_await
from ritornello.errors import LeaseLost
from ritornello.fields import Seconds, StoreCause, Value, progress_of
from ritornello.models import SessionView, Stored
from ritornello.sessions.bridge import Bridge, LoopBridge
from ritornello.sessions.session_base import HeldSession
from ritornello.transport.requests import Held
from ritornello.verdicts import Park, Remove, Store

S = TypeVar("S", bound="Session | None")


class Session(HeldSession):
    """A session that you hold until you give a verdict: `remove`, `store` or `park`.

    Use it as a context manager, so that the session always ends. Without a verdict, the session is
    stored, with a warning, and parked the third time in a row. After an exception, the session is
    stored with the cause `failed` and the error's type as the reason, but never its message, which
    may contain data. If the task is cancelled, the session is stored with the cause `shutdown`, and
    the attempt is not counted. If the lease is lost, the `with` block is cancelled immediately, and
    `LeaseLost` is raised.

    Every operation takes a `timeout` in seconds, which includes retries, and raises
    `RitornelloError`.
    """

    _stops: ClassVar[tuple[type[BaseException], ...]] = (
        asyncio.CancelledError,
        GeneratorExit,
        KeyboardInterrupt,
        SystemExit,
    )

    def __init__(self, bridge: Bridge, held: Held, view: SessionView) -> None:
        """A `Client` or a `Worker` makes it."""
        super().__init__(bridge, held, view)
        assert isinstance(bridge, LoopBridge)  # noqa: S101 - mypy needs the type
        self._loop_bridge = bridge

        self._task: asyncio.Task[Any] | None = None
        self._cancelling = 0  # `task.cancelling()` when the `with` block began
        self._was_cancelled = False  # whether a lost session has cancelled the task
        self._watcher: Callable[[LeaseLost], None] | None = None

    @handler_must_await
    async def append(self, data: Value, *, timeout: Seconds | None = None) -> int:
        """Add a chunk, and renew the lease. Returns the new revision."""
        return await self._change("append", progress_of(data), timeout)

    @handler_must_await
    async def replace(self, data: Value, *, timeout: Seconds | None = None) -> int:
        """Replace all chunks with a single chunk, and renew the lease. Returns the new revision.

        In a handler with a payload, the chunk is the next payload. TypeError is raised if it does
        not fit.
        """
        return await self._change("replace", self._replacement_of(data), timeout)

    @handler_must_await
    async def touch(self, *, timeout: Seconds | None = None) -> None:
        """Report progress, and renew the lease."""
        await self._ask(self._request({"op": "touch"}, timeout))

    @handler_must_await
    async def reset_failures(self, *, timeout: Seconds | None = None) -> None:
        """Reset the failure count, because this attempt has made progress.

        This resets the backoff, and the count towards the theme's `max_attempts`.
        """
        await self._ask(self._request({"op": "reset_failures"}, timeout))

    @handler_must_await
    async def remove(self, *, timeout: Seconds | None = None) -> None:
        """Verdict: acknowledge the work as done, and delete the session."""
        await self._end_with(Remove(), timeout)

    @handler_must_await
    async def store(
        self,
        after: Seconds | None = None,
        *,
        cause: StoreCause = "requested",
        reason: str = "",
        state: object = None,
        timeout: Seconds | None = None,
    ) -> Stored:
        """Verdict: reschedule the session, with the delay or due time in `after`.

        Without `after`, the theme's policy decides when. `cause` is `requested`, `failed` or
        `shutdown`. The history keeps the cause and the reason.

        After `receive`, the session waits for its next message, or until `after` if that is given.
        To get the same messages again, use the cause `failed`. With `state`, `after` may be
        required: see `Store`.
        """
        verdict = Store(after, reason, cause, state=state)
        message = await self._end_with(verdict, timeout)
        return Stored(
            id=self.id, revision=message.revision, due_ms=message.due_ms, parked=message.parked
        )

    @handler_must_await
    async def park(self, reason: str = "", *, timeout: Seconds | None = None) -> None:
        """Verdict: dead-letter the session. It keeps its data until it is unparked or removed."""
        await self._end_with(Park(reason), timeout)

    # The `async with` block

    async def __aenter__(self) -> Self:
        task = asyncio.current_task()
        if task is None or self._task is not None:
            raise RuntimeError("use `async with session` in a task, and only in one task at a time")

        self._task = task
        self._cancelling = task.cancelling()
        self._was_cancelled = False
        self._watcher = self._loop_bridge.watch(self._core_held, self._lost)
        return self

    def _lost(self, _loss: LeaseLost) -> None:
        """Cancel the `with` block, once. A block that has given its verdict may finish."""
        if self._task is not None and not self._has_verdict and not self._was_cancelled:
            self._was_cancelled = True
            self._task.cancel()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        task, self._task = self._task, None
        if self._watcher is not None:
            self._core_held.unwatch(self._watcher)
            self._watcher = None  # the watcher refers to this object

        # If the loss of the session has cancelled the block, the caller gets `LeaseLost`.
        if self._was_cancelled and task is not None and await self._undo_cancel(task, error):
            return  # the task was also cancelled for another reason
        if self._was_cancelled and isinstance(error, asyncio.CancelledError):
            raise self._core_held.over() from None  # even if the loss interrupted a verdict
        if self._core_held.is_detached:  # its verdict follows the block
            return

        # Only `task.cancel()` on this task is a request to stop. Any other CancelledError, such as
        # that of a future, is a failure.
        was_told_to_stop = not isinstance(error, asyncio.CancelledError) or (
            task is not None and task.cancelling() > self._cancelling
        )
        if await self._end_without_verdict(error, was_told_to_stop=was_told_to_stop):
            self._warn()

    async def _undo_cancel(self, task: asyncio.Task[Any], error: BaseException | None) -> bool:
        """Undo the cancellation that the lost session caused.

        Returns True if the task was also cancelled for another reason.
        """
        if not isinstance(error, asyncio.CancelledError):
            try:
                await asyncio.sleep(0)  # raises the cancellation here if it is still pending
            except asyncio.CancelledError:
                if task.uncancel() > self._cancelling:
                    raise
                return False
        return task.uncancel() > self._cancelling


class Opening(LazyBase, Generic[S]):
    """A session that will be opened: use it with `async with`, or get it with `await`."""

    def __init__(self, name: str, begin: Callable[[], Coroutine[Any, Any, S]]) -> None:
        """A `Client` makes it."""
        self._name = name
        self._begin = begin
        self._session: S | None = None

    def __await__(self) -> Generator[Any, None, S]:
        self._is_used = True
        return self._begin().__await__()

    async def __aenter__(self) -> S:
        session = await self
        if session is not None:
            await session.__aenter__()
        self._session = session
        return session

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.__aexit__(kind, error, trace)
