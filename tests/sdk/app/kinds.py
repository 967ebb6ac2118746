"""Defines the same job as a handler and as a function, each with and without an event loop."""

import asyncio
import time
from dataclasses import dataclass
from threading import Event

import ritornello.sync
from tests.support.waiting import until

THEME = "job"


@dataclass(frozen=True)
class Kind:
    is_handler: bool
    is_async: bool

    def __str__(self):
        return (
            f"{'async' if self.is_async else 'sync'} {'handler' if self.is_handler else 'function'}"
        )

    @property
    def noun(self):
        return "session" if self.is_handler else "run"

    def define(self, app, work, *, name=THEME, max_attempts=20, **options):
        """`work(key)` does the job. It can return what to wait for: seconds, or an `Event`."""

        def work_sync(key):
            wait = work(key) or 0
            if isinstance(wait, Event):
                wait.wait()
            else:
                time.sleep(wait)

        async def work_async(key):
            wait = work(key) or 0
            if isinstance(wait, Event):
                await until(wait.is_set, timeout_s=600)
            else:
                await asyncio.sleep(wait)

        def handler_sync(session):
            work_sync(session.key)
            return ritornello.Finish(keep="1d")

        async def handler_async(session):
            await work_async(session.key)
            return ritornello.Finish(keep="1d")

        def function_sync():
            app.sync.step(work_sync, ritornello.current_run().key)

        async def function_async():
            await app.aio.step(work_async, ritornello.current_run().key)

        view = app.aio if self.is_async else app.sync
        if self.is_handler:
            decorate = view.handler(name, max_attempts=max_attempts, **options)
            decorate(handler_async if self.is_async else handler_sync)
        else:
            decorate = view.function(name=name, max_attempts=max_attempts, **options)
            decorate(function_async if self.is_async else function_sync)


KINDS = [Kind(is_handler, is_async) for is_handler in (True, False) for is_async in (False, True)]


def start(client, key, name=THEME, **fields):
    """Create a job of any kind, and return its id. A handler ignores the data."""
    return client.new(name, f'{{"function": "{name}"}}', key=key, after=0, **fields).id


def lose_worker(client, count, name=THEME):
    """Fail the first jobs, as `ritornello run` does after a crash. They are due again at once."""
    held = []
    while len(held) < count:
        held += client.acquire_many(name, min(count - len(held), 100), wait=50)
    for session in held:
        session.store(0, cause="failed", reason="the worker's process died")
