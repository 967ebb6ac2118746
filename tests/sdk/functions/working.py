"""Run an app's worker, and wait until a run is in a given phase."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import ritornello
from ritornello import App, Client, Question, Run, SessionView, WorkerOptions
from ritornello.errors import SessionNotFound
from ritornello.sync import Worker

WAITS = "it waits for a worker whose code fits"

RunToEnd = Callable[..., Any]  # the type of the fixtures `run_to_end` and `run_to_end_sync`


@asynccontextmanager
async def working(app: App) -> AsyncIterator[None]:
    worker = app.worker(options=WorkerOptions(failures_max=None))
    running = asyncio.ensure_future(worker.run())
    try:
        yield
    finally:
        worker.stop()
        await running


@contextmanager
def in_background(worker: Worker) -> Iterator[None]:
    """Run a worker without an event loop in a thread."""
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


@asynccontextmanager
async def in_a_task(worker: ritornello.Worker) -> AsyncIterator[None]:
    """Run a worker beside the block. At its end, the worker must stop within a minute."""
    task = asyncio.ensure_future(worker.run())
    try:
        yield
    finally:
        worker.stop()
        await asyncio.wait_for(task, 60)


async def until(
    app: App, run: Run, condition: Callable[[SessionView | None], bool], timeout_s: float = 60
) -> SessionView | None:
    """Wait until the condition holds. The condition gets None if the run no longer exists."""
    client = await app._opened()
    async with asyncio.timeout(timeout_s):
        while True:
            try:
                found: SessionView | None = await client.get(run.id)
            except SessionNotFound:
                found = None
            if condition(found):
                return found
            await asyncio.sleep(0.005)


async def ended(app: App, run: Run) -> None:
    await until(app, run, lambda found: found is None or found.phase == "done")


async def stored(app: App, run: Run) -> SessionView:
    found = await until(app, run, lambda found: found is not None and found.phase == "stored")
    assert found is not None
    return found


async def parked(app: App, run: Run, timeout_s: float = 60) -> SessionView:
    found = await until(
        app, run, lambda found: found is not None and found.phase == "parked", timeout_s
    )
    assert found is not None
    return found


@asynccontextmanager
async def stored_run(app: App, function: Any, *args: Any, **kwargs: Any) -> AsyncIterator[Run]:
    """Start a worker and a run, and enter the block when the run is stored for the first time."""
    async with working(app):
        run = await function.start(*args, **kwargs)
        await stored(app, run)
        yield run


async def why_parked(app: App, function: Any, *args: Any) -> str:
    """Let a worker do one run until it is parked, and return the reason."""
    async with working(app):
        view = await parked(app, await function.start(*args))
    return view.history[-1].reason


async def asked(client: Client, count: int = 1) -> list[Question]:
    async with asyncio.timeout(60):
        while len(found := await client.questions()) < count:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.01)
    return found
