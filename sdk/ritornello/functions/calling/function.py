"""Starts, finds and cancels runs of durable functions, and sends them messages."""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, Unpack, cast

from ritornello.fields import Seconds
from ritornello.functions.backend.access import Access
from ritornello.functions.backend.routes import Routes
from ritornello.functions.calling.actions import change_runs
from ritornello.functions.calling.creation import First, Start, check_group, delay_of
from ritornello.functions.calling.job import (
    as_step,
    if_missing,
    must_await,
    run_not_found,
)
from ritornello.functions.calling.lists import RunFilter, RunSummary, list_runs
from ritornello.functions.calling.repeats import StartConflict, check_on_conflict
from ritornello.functions.calling.run import Run, SenderBase, poster
from ritornello.functions.calling.starter import StartBase, Starter
from ritornello.functions.calling.stray_starts import check_write
from ritornello.functions.definition import Definition
from ritornello.functions.execution.context import current
from ritornello.functions.execution.leaks import refuse_plain_caller

if TYPE_CHECKING:
    import ritornello.sync

P = ParamSpec("P")
R = TypeVar("R")


# The class of each style, by `is_async`. `ritornello.sync` adds its own, as it imports this module.
KINDS: dict[bool, type[FunctionBase]] = {}


class FunctionBase(SenderBase):
    """The base of durable functions, with and without an event loop."""

    def __init__(self, access: Access, definition: Definition) -> None:
        """`App.function` makes it."""
        super().__init__(access, definition)
        self.__name__ = definition.name
        self.__doc__ = definition.call.__doc__
        self.__wrapped__ = definition.call

    def _check_direct_call(self) -> None:
        refuse_plain_caller(self._definition)
        if self._access.is_async != self._definition.is_async:
            name = self.__name__
            view = "aio" if self._access.is_async else "sync"
            raise TypeError(
                f"{name}.{view} cannot be called directly: call {name} itself, or start a run with "
                f"{name}.{view}.start(...)"
            )


class Function(FunctionBase, StartBase[P, Coroutine[Any, Any, Run[R]]], Generic[P, R]):
    """A durable function. A direct call runs the function in this process, without a server."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Call the function like any other: no run starts, and no server is needed.

        If a run's own code calls it, its steps and sleeps belong to that run. Elsewhere, they are
        not recorded. The determinism checks warn about such a call in a step. Outside tests, they
        also warn in `app.working()` or `app.lifespan`, where `start` is easy to forget.
        """
        self._check_direct_call()
        coroutine: Coroutine[Any, Any, R] = self.__wrapped__(*args, **kwargs)
        task = current.get()
        return coroutine if task is None else self._require_await(task, coroutine, self.__name__)

    @property
    def aio(self) -> Function[P, R]:
        """This function for callers with an event loop: `await ship.aio.start(order)`."""
        return self

    @property
    def sync(self) -> ritornello.sync.Function[P, R]:
        """This function for callers without an event loop: `ship.sync.start(order)`."""
        function = KINDS[False](self._access.backend.sync, self._definition)
        return cast("ritornello.sync.Function[P, R]", function)

    def _run(self, id: str, key: str | None, **answer: Any) -> Run[R]:  # noqa: ANN401
        return Run(self._access, self._definition, id, key, **answer)

    def options(
        self,
        *,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | None = None,
        on_conflict: StartConflict = "compare",
    ) -> Starter[P, R]:
        """Pass the options of `start` separately, so that type checkers check all arguments.

            run = await ship.options(key="order-1", after="1h").start(order)

        The function's own parameters can then have these names too.
        """
        return Starter(
            self._access, self._definition, self._run, key, after, priority, group, on_conflict
        )

    @must_await
    async def start_many(
        self,
        calls: Mapping[str, tuple[Any, ...]] | Iterable[tuple[Any, ...]],
        *,
        after: Seconds = 0,
        priority: int | None = None,
        group: str | Callable[..., str | None] | None = None,
        on_conflict: StartConflict = "compare",
    ) -> list[Run[R]]:
        """Start runs in bulk: thousands in a second or two.

        `calls` maps each run's key to a tuple of arguments: `{"order-1": (order,)}`. For runs
        without keys, pass a list of tuples. `group` can be a function that gets the arguments of a
        run, and returns its group: `group=lambda order: order.customer`. The other arguments are
        the same as in `start`. After an error whose `outcome` is unknown, some runs may have
        started. With keys, it is safe to repeat the call.
        """
        check_on_conflict(on_conflict)
        keyed_calls = (
            [*calls.items()] if isinstance(calls, Mapping) else [(None, args) for args in calls]
        )
        firsts: list[First] = []
        for key, args in keyed_calls:
            if not isinstance(args, tuple):
                kind = type(args).__name__
                raise TypeError(
                    f'the arguments of a run must be a tuple, such as ("order-1",), not {kind}'
                )
            own_group = group(*args) if callable(group) else group
            firsts.append(First(key, self._definition.call_with(args, {}), own_group))

        compared = tuple((key, *args) for key, args in keyed_calls)
        after_s = delay_of(self._definition, after)
        start = Start(self._access, self._definition, after_s, priority, on_conflict, is_one=False)
        return await start.runs(firsts, (compared,), {}, self._run)

    @must_await
    async def get(
        self, key: str | None = None, *, id: str | None = None, ended: bool = False
    ) -> Run[R]:
        """Find a run by its key, or by its `id`. Raises `RunNotFound` if it is missing.

        It finds open runs, and those whose result is kept. With `ended`, it also searches the
        history, which includes cancelled runs.
        """
        if (key is None) == (id is None):
            raise TypeError("name a run either by its key or by its id")
        definition = self._definition
        refuse_plain_caller(definition)

        why = f"there is no run {key or id} of {definition.name}"
        if key is not None:
            why += self._access.backend.outbox_hint()
        why += f". If there was one, it {definition.missing}"

        async def by_key() -> str:
            client = self._access.client
            with if_missing(why):
                if ended:
                    return await Routes(client).find(definition.name, key or "")
                return (await client.get((definition.theme, key or ""))).id

        async def by_id() -> str | None:
            with if_missing(why):
                view, answer = await Routes(self._access.client).read(id or "")
                if view is not None and view.theme == definition.theme:
                    return view.key
                if ended and answer is not None and answer.function == definition.name:
                    return answer.key or None
            raise run_not_found(why)

        if id is not None:
            return self._run(
                id, await as_step(self._access, f"{self.__name__}.get_id", by_id, (id,))
            )
        return self._run(await as_step(self._access, f"{self.__name__}.get", by_key, (key,)), key)

    async def runs(self, **filters: Unpack[RunFilter]) -> AsyncIterator[RunSummary]:
        """Yield the runs of this function, as `App.runs` does."""
        async for summary in list_runs(Routes(self._access.client), self.__name__, filters):
            yield summary

    @must_await
    async def run_now(self) -> None:
        """Start the planned run of this function's schedule now.

        Raises `WrongPhase` if that run has begun, and `RunNotFound` if no run is planned.
        """
        check_write(self._access.backend)
        path = f"/v1/functions/{self.__name__}/run_now"
        await as_step(self._access, f"{self.__name__}.run_now", poster(self._access, path))

    @must_await
    async def cancel_all(
        self, progress: Callable[[int], object] | None = None, *, force: bool = False
    ) -> int:
        """Cancel all runs of this function. Returns the count.

        `progress` is called repeatedly with the number of cancelled runs. Results of finished runs,
        and the function's schedule, are kept. `force` is the same as in `Run.cancel`.
        """

        async def cancel() -> int:
            check_write(self._access.backend)
            fields = {"action": "cancel", "force": force, "dry_run": False, "id": None}
            report = None if progress is None else lambda changes: progress(changes.count)
            routes = Routes(self._access.client)
            query = {"function": self.__name__}
            return (await change_runs(routes, query, fields, progress=report)).count

        return await as_step(self._access, f"{self.__name__}.cancel_all", cancel)

    @must_await
    async def send(
        self,
        key: str,
        name: str,
        data: Any = True,  # noqa: ANN401, FBT002 - any JSON
        start: tuple[Any, ...] | None = None,
        *,
        group: str | None = None,
        idempotency_key: str | None = None,
    ) -> None:
        """Send a message to the run with this key. `App.receive` returns it to the run's function.

        `data` can be any JSON value. Dataclasses and Pydantic models arrive as dicts, unless
        `receive` has their `type`. Avoid None, which `receive` also returns after its timeout.

        If there is no such run, or it has returned, a new run is started with the arguments in
        `start`. Without `start`, `RunNotFound` or `WrongPhase` is raised.

        If the run ends without receiving the message, one with `start` begins the next run, and
        the earlier result remains available under its id. A message that no run takes is parked.

        The new run inherits the group and priority of the key's last run. Pass `group` for a key
        that is new, or whose result has expired.

        Calls with the same `idempotency_key` within 24 hours send only one message. Use this key
        for webhooks, which may arrive twice. A different message with that key raises
        `IdempotencyMismatch`. A run that such a call starts gets no context from `Hooks.carry`.
        """
        definition = self._definition
        if start is not None:
            check_group(definition, group)
        call = None if start is None else definition.call_with(start, {})
        await self._send((definition.theme, key), name, data, call, idempotency_key, group)


KINDS[True] = Function
