"""The worker of `benchmarks.handlers`. `ritornello run` runs its app, `python -m` a bare `Worker`.

Both have the same handler. It prints the figures when it gets the last session of a backlog.
"""

import itertools
import os
import time

import uvloop

import ritornello
import ritornello.sync
from ritornello.cli.processes.gc_tuning import fit_collector

THEME = os.environ["BENCH_THEME"]
IS_ASYNC = os.environ["BENCH_STYLE"] == "async"
CONCURRENCY = int(os.environ["BENCH_CONCURRENCY"])
SESSIONS = int(os.environ["BENCH_SESSIONS"])
WARM_UP = SESSIONS // 10 + 1

_calls = itertools.count()
_start_s: list[float] = []  # by the clock, and in CPU time


def handle(_session: object) -> ritornello.Remove:
    number = next(_calls) % SESSIONS + 1
    if number == WARM_UP:
        _start_s[:] = time.perf_counter(), time.process_time()
    elif number == SESSIONS:
        clock_s, cpu_s = _start_s
        measured = SESSIONS - WARM_UP
        per_s = measured / (time.perf_counter() - clock_s)
        cpu_us = (time.process_time() - cpu_s) * 1e6 / measured
        print(per_s, cpu_us, flush=True)
    return ritornello.Remove()


async def handle_async(session: object) -> ritornello.Remove:
    return handle(session)


async def _run_async_worker() -> None:
    async with ritornello.Client() as client:
        worker = ritornello.Worker(client, concurrency=CONCURRENCY)
        worker.handler(THEME)(handle_async)
        await worker.run(handle_signals=True)


def _run_sync_worker() -> None:
    with ritornello.sync.Client() as client:
        worker = ritornello.sync.Worker(client, concurrency=CONCURRENCY)
        worker.handler(THEME)(handle)
        worker.run(handle_signals=True)


if __name__ == "__main__":
    # The collector and the loop are those of `ritornello run`, so that the app has no advantage.
    fit_collector(CONCURRENCY)
    if IS_ASYNC:
        uvloop.run(_run_async_worker())
    else:
        _run_sync_worker()
elif IS_ASYNC:
    async_app = ritornello.App()
    async_app.handler(THEME)(handle_async)
else:
    sync_app = ritornello.sync.App()
    sync_app.handler(THEME)(handle)
