"""Starts, finds and cancels runs of durable functions, and sends them messages.

Apps with and without an event loop use the same coroutines. When a durable function calls them, the
calls become steps of its run.
"""

from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Generic, NamedTuple, ParamSpec, TypeVar

from ritornello import fields as say
from ritornello.client import Client
from ritornello.errors import LeaseLost, RitornelloError, SessionNotFound, WrongPhase
from ritornello.fields import Fields, Seconds
from ritornello.functions.asking import current
from ritornello.functions.definition import Definition
from ritornello.functions.encoding import encode
from ritornello.functions.journal import Call
from ritornello.functions.runs import (
    Run,
    as_step,
    as_step_once,
    ask_to_cancel,
    awaited,
    if_missing,
    remove,
)
from ritornello.functions.schedules import KEY
from ritornello.models import Created, SessionView
from ritornello.times import seconds_of

P = ParamSpec("P")
R = TypeVar("R")

# How long the cluster remembers a message, to drop repeated ones. It remembers up to a million.
_REPEATED_S = 3_600
_PAGE_RUNS = 128  # the cluster's default limit for operations of a transaction
_PAGE_BYTES = 1 << 20
_PAGE_CANCELLED = 500


class _First(NamedTuple):
    """What a new run begins with."""

    key: str | None
    call: Call
    group: str | None


class FunctionBase:
    """The base of durable functions, with and without an event loop."""

    def __init__(self, app: Any, definition: Definition) -> None:  # noqa: ANN401 - of either front
        """Not for users: `App.function` makes it."""
        self._app = app
        self._definition = definition
        self.__name__ = definition.name
        self.__doc__ = definition.call.__doc__
        self.__wrapped__ = definition.call

    def _check_key(self, key: str | None) -> None:
        if key == KEY and self._definition.schedule is not None:
            raise ValueError(f"the key {KEY!r} is reserved for the schedule of {self.__name__}")


class Function(FunctionBase, Generic[P, R]):
    """A durable function. A direct call runs the function in this process, without a server."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Call the function like any other: nothing is recorded, and no server is needed."""
        found: Coroutine[Any, Any, R] = self.__wrapped__(*args, **kwargs)
        branch = current.get()
        return found if branch is None else branch.activation.awaitable(found, self.__name__)

    def _run(self, id: str, key: str | None) -> Run[R]:
        return Run(self._app, self._definition, id, key)

    @awaited
    async def start(
        self,
        /,
        *args: Any,  # noqa: ANN401 - of any function
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | None = None,
        **kwargs: Any,  # noqa: ANN401
    ) -> Run[R]:
        """Start a run on any worker. Returns as soon as the cluster has stored the run.

        If there is already a run with this `key`, or its result is still kept, returns that run.
        `after`, `priority` and `group` are the same as in `Client.new`. Raises TypeError if the
        arguments do not fit the function.
        """
        self._check_key(key)
        call = self._definition.call_with(args, kwargs)
        after_s = seconds_of(after, "after", self._definition.now_ms / 1000)

        async def start(own_key: str | None) -> str:
            name = key or own_key
            created = await Client.new(
                await self._app.opened(),
                self._definition.theme,
                await self._definition.large.chunk_of(call),
                key=name,
                after=after_s,
                priority=priority,
                group=group,
                on_conflict="reject" if name is None else "return_existing",
            )
            return created.id

        step = as_step_once(self._app, f"{self.__name__}.start", start, (key, *args), kwargs)
        return self._run(await step, key)

    @awaited
    async def start_many(
        self,
        calls: Mapping[str, tuple[Any, ...]] | Iterable[tuple[Any, ...]],
        *,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | Callable[..., str | None] | None = None,
    ) -> list[Run[R]]:
        """Start many runs at once: thousands in a second or two.

        `calls` has a tuple of arguments for each run, by key: `{"order-1": (order,)}`. For runs
        without keys, pass a list of tuples. `group` can be a function that gets the arguments of a
        run, and returns its group: `group=lambda order: order.customer`. The other arguments are
        the same as in `start`. After an error, some runs may have started. With keys, it is safe to
        repeat the call.
        """
        named = [*calls.items()] if isinstance(calls, Mapping) else [(None, one) for one in calls]
        chunks: list[_First] = []
        for key, args in named:
            self._check_key(key)
            if not isinstance(args, tuple):
                kind = type(args).__name__
                raise TypeError(
                    f'the arguments of a run must be a tuple, such as ("order-1",), not {kind}'
                )
            own_group = group(*args) if callable(group) else group
            chunks.append(_First(key, self._definition.call_with(args, {}), own_group))
        after_s = seconds_of(after, "after", self._definition.now_ms / 1000)

        async def start(own_key: str | None) -> list[str]:
            client = await self._app.opened()
            found: list[str] = []
            named = chunks
            if own_key is not None:
                named = [
                    one._replace(key=one.key or f"{own_key}-{number}")
                    for number, one in enumerate(chunks)
                ]
            large = self._definition.large
            for page in _pages([(one, await large.chunk_of(one.call)) for one in named]):
                txn = Client.txn(client)
                for one, chunk in page:
                    txn.new(
                        self._definition.theme,
                        chunk,
                        key=one.key,
                        after=after_s,
                        priority=priority,
                        group=one.group,
                        on_conflict="reject" if one.key is None else "return_existing",
                    )
                found += [one.id for one in await txn.commit() if isinstance(one, Created)]
            return found

        compared = tuple((key, *args) for key, args in named)
        ids = await as_step_once(self._app, f"{self.__name__}.start_many", start, (compared,))
        return [self._run(id, one.key) for id, one in zip(ids, chunks, strict=True)]

    @awaited
    async def get(self, key: str) -> Run[R]:
        """Find a run by its key. Raises `SessionNotFound` if the run does not exist."""

        async def find() -> str:
            client = await self._app.opened()
            definition = self._definition
            why = f"there is no run {key} of {definition.name}. If there was one, it"
            with if_missing(f"{why} {definition.missing}"):
                return (await Client.get(client, (definition.theme, key))).id

        return self._run(await as_step(self._app, f"{self.__name__}.get", find, (key,)), key)

    @awaited
    async def cancel_all(
        self, progress: Callable[[int], object] | None = None, *, force: bool = False
    ) -> int:
        """Cancel all runs of this function. Returns their number.

        `progress` is called repeatedly with the number of cancelled runs. Results of finished runs,
        and the function's schedule, are kept. `force` is the same as in `Run.cancel`.
        """
        cancel_these = _ask_these if self._definition.can_undo and not force else _cancel_these

        async def cancel() -> int:
            client = await self._app.opened()
            count = 0
            page: list[SessionView] = []
            async for one in Client.list(client, self._definition.theme):
                is_schedule = one.key == KEY and self._definition.schedule is not None
                if one.phase != "done" and not is_schedule:
                    page.append(one)
                if len(page) == _PAGE_CANCELLED:
                    count += await cancel_these(client, page)
                    page = []
                    if progress is not None:
                        progress(count)
            count += await cancel_these(client, page)
            if progress is not None:
                progress(count)
            return count

        return await as_step(self._app, f"{self.__name__}.cancel_all", cancel)

    @awaited
    async def send(
        self,
        key: str,
        name: str,
        data: Any = True,  # noqa: ANN401, FBT002 - any JSON
        start: tuple[Any, ...] | None = None,
        *,
        idempotency_key: str | None = None,
    ) -> None:
        """Send a message to the run with this key. `App.receive` returns it to the run's function.

        `data` can be any JSON value. Avoid None, which `receive` also returns after its timeout. If
        there is no such run, or it has returned, a new run is started with the arguments in
        `start`. Without `start`, `SessionNotFound` or `WrongPhase` is raised.

        Calls with the same `idempotency_key` within 24 hours send only one message. Use this key
        for webhooks, which may arrive twice.
        """
        definition = self._definition
        json = bytes(encode(data, Any, f"the message {name}"))
        call = None if start is None else definition.call_with(start, {})

        async def send(own_key: str | None) -> None:
            client = await self._app.opened()
            target = definition.theme, key
            message = await definition.large.fitted(json)
            first = None if call is None else await definition.large.chunk_of(call)
            with if_missing(f"there is no run {key} of {definition.name}"):
                try:
                    if own_key is not None and idempotency_key is None:
                        fields = say.send(target, name, message, first)
                        await client.once({**fields, "remember_for": _REPEATED_S}, own_key)
                        return
                    await Client.send(
                        client,
                        target,
                        name,
                        message,
                        start=first,
                        idempotency_key=idempotency_key,
                    )
                except WrongPhase as error:
                    error.detail = f"the run {key} of {definition.name} has returned already"
                    raise

        await as_step_once(self._app, f"{self.__name__}.send", send, (key, name, data))


async def _cancel_these(client: Client, found: list[SessionView]) -> int:
    """Cancel runs in parallel. Returns the number of runs that still existed."""
    changes: list[Fields] = [{"op": "remove", "id": one.id} for one in found]
    for one, change in zip(found, changes, strict=True):
        if one.phase == "active":
            change["epoch"] = one.epoch
    count = 0
    for one, answer in zip(found, await client.ask_all(changes), strict=True):
        with suppress(SessionNotFound):
            if isinstance(answer, WrongPhase | LeaseLost):  # a worker has taken the run meanwhile
                await remove(client, one.id)
            elif isinstance(answer, RitornelloError):
                raise answer
            count += 1
    return count


async def _ask_these(client: Client, found: list[SessionView]) -> int:
    """Ask runs to undo their steps. Returns the number of runs that had not ended."""
    count = 0
    for one in found:
        with suppress(SessionNotFound, WrongPhase):
            await ask_to_cancel(client, one.id)
            count += 1
    return count


def _pages(runs: list[tuple[_First, bytes]]) -> Iterator[list[tuple[_First, bytes]]]:
    """Split the runs into pages that fit into a transaction."""
    page: list[tuple[_First, bytes]] = []
    size_bytes = 0
    for one, chunk in runs:
        size_bytes += len(chunk)
        if page and (len(page) == _PAGE_RUNS or size_bytes > _PAGE_BYTES):
            yield page
            page, size_bytes = [], len(chunk)
        page.append((one, chunk))
    if page:
        yield page
