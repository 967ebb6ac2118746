"""Executes a script as a function would, and notes the beginning and the end of each part."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol
from zlib import crc32

import anyio

from ritornello import Cancelled
from ritornello.common.interruptions import found_in
from ritornello.errors import DeadlineExceeded, RunParked
from tests.sdk.functions.generator.oracle.scripts import Part, Script

_is_beside = ContextVar("is_beside", default=False)  # whether nobody awaits this task


class Declined(Exception):
    """A final error of a step."""


class Passing(Exception):
    """An error that fails the attempt. It never occurs in plain asyncio."""


class Past(NamedTuple):
    """What a function has done so far."""

    turn: int = 0
    notes: int = 0
    checksum: int = 0  # of the notes


class Operations(Protocol):
    """What differs between a run and plain asyncio. Times are in seconds."""

    def note(self, text: str) -> None: ...
    def fail(self) -> None:
        """Called when the function gets `Passing`."""

    async def step(self, part: Part, checksum: int) -> object: ...
    async def sleep(self, time: float) -> None: ...
    async def receive(self, names: tuple[str, ...], timeout: float | None) -> int | None: ...
    async def start(self, part: Part) -> list[Any]: ...
    async def result(self, run: Any, timeout: float | None) -> object: ...
    async def results(self, runs: list[Any], timeout: float | None) -> list[object]: ...
    def as_completed(self, runs: list[Any]) -> AsyncIterator[Any]: ...
    def in_order(self, calls: list[Any]) -> list[Any]:
        """The argument for an `asyncio.as_completed` whose tasks begin in this order."""

    def timeout_at(self, when: float) -> asyncio.Timeout: ...


class _InOrder(dict[object, None]):
    """Replaces the set of a task group, which cancels tasks in the order of their addresses."""

    def add(self, task: object) -> None:
        self[task] = None

    def discard(self, task: object) -> None:
        self.pop(task, None)


class Player:
    """One call of the function. Each step gets a checksum of all that came before it."""

    def __init__(self, script: Script, operations: Operations, past: Past) -> None:
        self._script = script
        self._operations = operations
        self._turn, self._notes, self._checksum = past
        self._queue: asyncio.Queue[str] = asyncio.Queue()
        self._has_failed = self._is_told = self._is_over = False

    async def play(self) -> tuple[Past, bool]:
        """Returns the new past, and whether the run must restart with it."""
        script = self._script
        try:
            await self._safely(script.turns[self._turn])
            restarts = self._turn + 1 < len(script.turns) and not self._is_told
            if not restarts:
                await self._seal("seal")
        except* Cancelled:
            restarts = False
            await self._safely(script.undo)
            await self._seal("undo seal")
        self._is_over = True
        return Past(self._turn + 1, self._notes, self._checksum), restarts

    async def _seal(self, id: str) -> None:
        if self._script.is_sealed:
            await self._do(Part("step", id, self._script.scale_ms // 7))

    def _note(self, text: str) -> None:
        if not self._is_over:
            self._notes += 1
            self._checksum = crc32(text.encode(), self._checksum)
            self._operations.note(text)

    async def _noted(self, name: str, call: Callable[..., Awaitable[Any]], *args: object) -> Any:
        self._check()
        self._note(f"{name} begins")
        try:
            value = await call(*args)
        except (TimeoutError, DeadlineExceeded, RunParked) as error:
            value = type(error).__name__
        except BaseException as error:
            if isinstance(error, Passing):
                self._fail()
            if isinstance(error, asyncio.CancelledError):  # in a cancelled run, it is both
                self._note(f"{name} raises CancelledError")
                raise
            self._is_told |= isinstance(error, Cancelled)
            self._note(f"{name} raises {type(found_in(error, Cancelled) or error).__name__}")
            raise
        self._check()
        self._note(f"{name} returns {len(value) if isinstance(value, list) else value}")
        return value

    def _fail(self) -> None:
        self._has_failed = True
        self._operations.fail()

    def _check(self) -> None:
        """A function that swallowed `Passing`, as the loser of a race may, could do anything."""
        if self._has_failed:
            raise Passing

    async def _do(self, part: Part) -> None:
        await self._noted(f"{part.kind} {part.id}", getattr(self, f"_{part.kind}"), part)

    async def _safely(self, part: Part) -> None:
        with suppress(Declined):
            await self._do(part)

    # Durable operations

    async def _step(self, part: Part) -> object:
        return await self._operations.step(part, self._checksum)

    _named = _decline = _flaky = _step

    async def _fallback(self, part: Part) -> object:
        """Try to go on after an error that is not final. The other step must never begin."""
        try:
            return await self._step(part)
        except Passing:
            self._fail()
            await self._step(Part("step", f"instead of {part.id}", 1))
            raise

    async def _sleep(self, part: Part) -> None:
        await self._operations.sleep(part.time_ms / 1000)

    async def _receive(self, part: Part) -> object:
        return await self._operations.receive(part.names, None)

    async def _poll(self, part: Part) -> object:
        return await self._operations.receive(part.names, part.time_ms / 1000)

    async def _insist(self, part: Part) -> object:
        """Fail after the timeout, until an attempt finds the message."""
        found = await self._poll(part)
        if found is None and not _is_beside.get():  # there, plain asyncio would hang too
            raise Passing
        return found

    # Children

    async def _start(self, part: Part) -> tuple[list[Any], float | None]:
        runs = await self._noted(f"start {part.id}", self._operations.start, part)
        return runs, part.time_ms / 1000 if sum(part.children) % 3 else None

    async def _result(self, part: Part) -> None:
        (run,), timeout = await self._start(part)
        await self._noted(f"end {part.id}", self._operations.result, run, timeout)

    async def _results(self, part: Part) -> object:
        runs, timeout = await self._start(part)
        found = await self._noted(f"end {part.id}", self._operations.results, runs, timeout)
        return tuple(isinstance(one, RunParked) for one in found)

    async def _as_completed(self, part: Part) -> None:
        runs, _ = await self._start(part)
        ends = self._operations.as_completed(runs)

        async def following() -> int:
            return runs.index(await anext(ends))

        for _ in runs:
            number = await self._noted(f"end {part.id}", following)
            await self._noted(f"end {part.id}", self._operations.result, runs[number], None)

    # The rest is the same in a run and in plain asyncio.

    async def _nap(self, part: Part) -> None:
        await asyncio.sleep(part.time_ms / 1000)

    async def _thread(self, part: Part) -> object:
        return await asyncio.to_thread(str, part.id)

    async def _spin(self, part: Part) -> None:
        for _ in range(part.time_ms % 29):
            await asyncio.sleep(0)

    async def _put(self, part: Part) -> None:
        self._queue.put_nowait(part.id)

    async def _get(self, part: Part) -> object:
        async with asyncio.timeout(part.time_ms / 1000):
            return await self._queue.get()

    async def _each(self, part: Part) -> None:
        for one in part.parts:
            await self._safely(one)

    async def _tidy(self, part: Part) -> None:
        """If the task is cancelled, it first does a step."""
        try:
            await self._each(part)
        except asyncio.CancelledError:
            if not self._is_over:
                await self._do(Part("step", f"undo after {part.id}", part.time_ms // 2))
            raise

    async def _gather(self, part: Part) -> None:
        await asyncio.gather(*map(self._safely, part.parts))

    async def _group(self, part: Part) -> None:
        async def together() -> None:
            try:
                async with asyncio.TaskGroup() as group:
                    vars(group)["_tasks"] = _InOrder()
                    for one in part.parts:
                        group.create_task(self._do(one))
            except* Declined:
                pass

        # In Python 3.11, a failed group leaves its task half cancelled.
        await asyncio.create_task(together())

    async def _race(self, part: Part) -> object:
        return await self._some(part, None, asyncio.FIRST_COMPLETED)

    async def _wait(self, part: Part) -> object:
        return await self._some(part, part.time_ms / 1000, asyncio.FIRST_EXCEPTION)

    async def _some(self, part: Part, time: float | None, until: str) -> object:
        tasks = [asyncio.create_task(self._safely(one)) for one in part.parts]
        try:
            await asyncio.wait(tasks, timeout=time, return_when=until)
            return tuple(one.done() and one.result() is None for one in tasks)
        finally:
            for one in tasks:
                one.cancel()

    async def _timeout(self, part: Part) -> None:
        async with asyncio.timeout(part.time_ms / 1000):
            await self._each(part)

    async def _wait_for(self, part: Part) -> None:
        await asyncio.wait_for(self._each(part), part.time_ms / 1000)

    async def _lock(self, part: Part) -> None:
        """Run the parts at once, but only one or two of them may have the semaphore."""

        async def guarded(one: Part) -> None:
            await self._noted(f"acquire {one.id}", semaphore.acquire)
            try:
                await self._safely(one)
            finally:
                semaphore.release()

        semaphore = asyncio.Semaphore(1 + part.time_ms % 2)
        await asyncio.gather(*map(guarded, part.parts))

    async def _pool(self, part: Part) -> None:
        """Two tasks take the parts from a queue. If they fail, only the worker can notice."""
        queue: asyncio.Queue[Part] = asyncio.Queue()
        for one in part.parts:
            queue.put_nowait(one)

        async def work() -> None:
            while not queue.empty():
                await self._safely(queue.get_nowait())
                queue.task_done()

        await self._beside([work(), work()], f"join {part.id}", queue.join)

    async def _event(self, part: Part) -> None:
        event = asyncio.Event()

        async def work() -> None:
            await self._each(part)
            event.set()

        await self._beside([work()], f"await {part.id}", event.wait)

    async def _beside(self, calls: list[Any], name: str, wait: Callable[[], Any]) -> None:
        token = _is_beside.set(True)
        tasks = [*map(asyncio.create_task, calls)]
        _is_beside.reset(token)
        try:
            await self._noted(name, wait)
        finally:
            for one in tasks:
                one.cancel()

    async def _completed(self, part: Part) -> object:
        tasks: list[Any] = []

        async def work(one: Part) -> str:
            tasks.append(asyncio.current_task())
            await self._safely(one)
            return one.id

        ends = asyncio.as_completed(self._operations.in_order([*map(work, part.parts)]))
        try:
            return tuple([await self._noted(f"next {part.id}", ends.__next__) for _ in part.parts])
        finally:
            for one in tasks:
                one.cancel()

    async def _until(self, part: Part) -> None:
        """One deadline for all parts but the first, which comes before its first timer."""
        deadline = asyncio.get_running_loop().time() + part.time_ms / 1000
        await self._safely(part.parts[0])
        for one in part.parts[1:]:
            async with self._operations.timeout_at(deadline):
                await self._safely(one)

    async def _scope(self, part: Part) -> None:
        # A little less, or a rounding error would make anyio set its timer again and again.
        with anyio.fail_after(part.time_ms / 1000 + 0.0997):
            await self._each(part)
