"""Run generated programs, with and without an event loop."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import wraps
from inspect import isasyncgenfunction
from threading import Semaphore, Thread
from typing import Any

import ritornello
from ritornello.core.requests import Held, Request
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.tasks import TaskActivation, number_tasks
from ritornello.functions.execution.threads import ThreadActivation
from ritornello.models import SessionView
from ritornello.session import Session
from ritornello.sync.front import run
from ritornello.sync.session import Session as ThreadSession
from tests.sdk.functions.generator.clock import Loop
from tests.sdk.functions.generator.cluster import Later
from tests.sdk.functions.generator.lives import WORKER, Core, Life, World, life


def _make_task(loop: asyncio.AbstractEventLoop, work: Any, **how: Any) -> asyncio.Task[Any]:
    """Create a task that ends with its worker."""
    task = asyncio.Task(work, loop=loop, **how)
    own = life.get()
    if own is not None:
        own.tasks.append(task)
    return task


class TaskWorld(World):
    """Programs with an event loop."""

    def open(self) -> Later:
        self.loop = Loop(self.clock)
        self.loop.set_task_factory(_make_task)
        self.app = ritornello.App()
        client = vars(self.app)["_client"] = ritornello.Client()
        vars(client)["_make_core"] = lambda: Core(self)
        self._over = asyncio.Event()
        return self.loop.call_at

    def callable(self, call: Callable[..., Any]) -> Callable[..., Any]:
        return call

    def run_main(self, main: Coroutine[Any, Any, None]) -> None:
        loop = self.loop
        try:
            loop.run_until_complete(main)
        finally:
            left = asyncio.all_tasks(loop)
            for one in left:
                one.cancel()
            if left:
                loop.run_until_complete(asyncio.wait(left))
            loop.close()

    async def until_over(self) -> None:
        await self._over.wait()
        await asyncio.sleep(1)  # until the last responses have arrived

    def end(self, *wrong: str) -> None:
        super().end(*wrong)
        self._over.set()

    def start_worker(self, work: Coroutine[Any, Any, None]) -> None:
        number_tasks()
        self.loop.create_task(work).add_done_callback(self._check)

    def _check(self, task: asyncio.Task[None]) -> None:
        """Stop if the code of the test itself has failed."""
        if not task.cancelled() and task.exception() is not None:
            self.end(repr(task.exception()))

    def activation(self, held: Held, view: SessionView) -> tuple[Session, Activation]:
        session = Session(self.client.front, held, view)
        return session, TaskActivation(session, WORKER)

    async def take_time(self) -> None:
        random = self.random
        for _ in range(random.choice((0, 0, 1, 3, 15))):
            await asyncio.sleep(0)
        if random.random() < 0.1:
            await asyncio.sleep(random.random() / 5)


class Dead(BaseException):
    """Raised in the thread of a dead worker, so that it ends."""


class ThreadCore(Core):
    """A core whose callers block."""

    def ask(self, request: Request, home: object = None, _here: object = None) -> None:
        world, own, done = self.world, life.get(), request.done
        assert isinstance(world, ThreadWorld)
        answers: list[Any] = []

        def on_answer(answer: Any) -> None:
            answers.append(answer)
            if own is not None:
                world.later(world.clock.now_s, world.resume, own)

        request.done = on_answer
        super().ask(request, home)
        while not answers:
            if own is None:
                world.clock.run_next()
            elif own.is_dead:
                raise Dead
            else:
                world.pause(own)
        done(answers[0])


class ThreadWorld(World):
    """Programs without an event loop. Each worker has a thread, but only one runs at a time."""

    def open(self) -> Later:
        self.app = ritornello.sync.App()
        client = vars(self.app)["_client"] = ritornello.sync.Client()
        vars(client)["_make_core"] = lambda: ThreadCore(self)
        self._turn = Semaphore(0)  # for the main thread, which advances the clock
        self._paused: dict[Life, Semaphore] = {}
        return self.clock.call_at

    def callable(self, call: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(call)
        def blocking(*args: Any, **kwargs: Any) -> Any:
            return run(call(*args, **kwargs))

        @wraps(call)
        def each(*args: Any, **kwargs: Any) -> Iterator[Any]:
            found = call(*args, **kwargs)
            with suppress(StopAsyncIteration):
                while True:
                    yield run(found.__anext__())

        return each if isasyncgenfunction(call) else blocking

    def run_main(self, main: Coroutine[Any, Any, None]) -> None:
        run(main)
        for own in [*self._paused]:
            own.is_dead = True
            self.resume(own)

    async def until_over(self) -> None:
        while not self.is_over:
            self.clock.run_next()

    def start_worker(self, work: Coroutine[Any, Any, None]) -> None:
        Thread(target=copy_context().run, args=(self._run_worker, work), daemon=True).start()
        self._turn.acquire()

    def _run_worker(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            with suppress(Dead):
                run(work)
        except BaseException as error:  # noqa: BLE001 - the test itself has failed
            self.end(repr(error))
        finally:
            self._turn.release()

    def pause(self, own: Life) -> None:
        """Block the thread of this worker until `resume` is called."""
        turn = self._paused[own] = Semaphore(0)
        self._turn.release()
        turn.acquire()

    def resume(self, own: Life) -> None:
        """Run the thread of a worker until it pauses again or ends."""
        turn = self._paused.pop(own, None)
        if turn is not None:
            turn.release()
            self._turn.acquire()

    def activation(self, held: Held, view: SessionView) -> tuple[ThreadSession, Activation]:
        session = ThreadSession(self.client.front, held, view)
        return session, ThreadActivation(session, WORKER)

    def take_time(self) -> None:
        self.clock.sleep(self.random.choice((0, 0, 0.01, 2)))
