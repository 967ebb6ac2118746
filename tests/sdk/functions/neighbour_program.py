"""Uses all that a worker patches, beside a library that patches the same.

Arguments: the cluster's URL, the library, and whether it comes `first` or `last`.
"""

# ruff: noqa: E402, PLC0415 - the order of imports and patches is the subject

import sys
import warnings

URL, NEIGHBOUR, TURN = sys.argv[1:]


def set_up_sentry():
    import sentry_sdk
    from sentry_sdk.transport import Transport

    class Dropping(Transport):
        def capture_envelope(self, envelope):
            pass

    sentry_sdk.init("http://key@127.0.0.1/1", transport=Dropping, auto_enabling_integrations=False)


def set_up_opentelemetry():
    from opentelemetry.instrumentation.asyncio import AsyncioInstrumentor
    from opentelemetry.instrumentation.threading import ThreadingInstrumentor

    ThreadingInstrumentor().instrument()
    AsyncioInstrumentor().instrument()


def set_up_gevent():
    import gevent.monkey

    warnings.simplefilter("ignore", gevent.monkey.MonkeyPatchWarning)
    gevent.monkey.patch_all()


set_up = globals()[f"set_up_{NEIGHBOUR}"]
if TURN == "first":
    set_up()

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import ritornello.sync

if TURN == "last" and NEIGHBOUR == "gevent":  # it cannot patch threads that exist
    set_up()


def patch_the_loop():
    if NEIGHBOUR == "sentry":
        from sentry_sdk.integrations.asyncio import patch_asyncio

        patch_asyncio()


class Beginning(ritornello.Hooks):
    @contextmanager
    def worker(self):
        if TURN == "first":
            patch_the_loop()
        has_begun.set()
        yield


has_begun = threading.Event()
app = ritornello.sync.App(URL, hooks=[Beginning()])


async def patch_last():
    async def patch():
        set_up()
        patch_the_loop()

    await app.aio.step(patch)


@app.function(max_attempts=1)
def with_threads():
    outcomes = []

    def try_a_step():
        try:
            app.step(int)
        except RuntimeError:
            outcomes.append("refused")

    thread = threading.Thread(target=try_a_step)
    thread.start()
    thread.join()
    with ThreadPoolExecutor() as pool:
        pool.submit(try_a_step).result()
    return outcomes


async def double(number):
    return 2 * await app.aio.step(asyncio.sleep, 0, number)


async def with_tasks():
    found = await asyncio.gather(double(1), double(2))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(double(3))
    found += [task.result(), await asyncio.to_thread(int, "8")]
    found += sorted([await first for first in asyncio.as_completed([double(5), double(6)])])
    try:
        await asyncio.wait_for(app.aio.receive("never"), 0.01)
    except TimeoutError:
        found.append("late")
    asyncio.create_task(app.aio.step(sys.exit)).cancel()  # a wrapper then never awaits the call
    if ritornello.current_run().attempt == 1:
        raise ValueError("so that it is replayed")
    return found


if NEIGHBOUR != "gevent":  # a worker under gevent can have only `def` functions
    patch_last = app.aio.function(patch_last)
    with_tasks = app.aio.function(max_attempts=2, repeat_ms=1)(with_tasks)

with app.working():
    has_begun.wait()  # so that the worker opens the client
    if TURN == "last" and NEIGHBOUR != "gevent":
        patch_last.sync.start().result()
    assert with_threads.start().result() == ["refused", "refused"]
    if NEIGHBOUR != "gevent":
        assert with_tasks.sync.start().result() == [2, 4, 6, 8, 10, 12, "late"]
