"""The worker of `benchmarks.handlers`. `ritornello run` runs its app, `python -m` a bare `Worker`.

Each variant has the same handler. It prints the figures when it gets the last session of a backlog.
"""

import itertools
import json
import os
import time
from dataclasses import dataclass
from typing import Any

import uvloop

import ritornello
import ritornello.sync

THEME = os.environ["BENCH_THEME"]
IS_ASYNC = os.environ["BENCH_STYLE"] == "async"
VARIANT = os.environ["BENCH_VARIANT"]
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


@dataclass
class Line:
    sku: str
    count: int


@dataclass
class Order:
    address: str
    lines: list[Line]


def handle_json(session: ritornello.sync.Session) -> ritornello.Remove:
    json.loads(session.data)
    return handle(session)


async def handle_json_async(session: ritornello.Session) -> ritornello.Remove:
    json.loads(session.data)
    return handle(session)


def handle_typed(session: object, _order: Order) -> ritornello.Remove:
    return handle(session)


async def handle_typed_async(session: object, _order: Order) -> ritornello.Remove:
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
    # A baseline may lack this module.
    from ritornello.cli.processes.gc_tuning import fit_collector

    # The collector and the loop are those of `ritornello run`, so that the app has no advantage.
    fit_collector(CONCURRENCY)
    if IS_ASYNC:
        uvloop.run(_run_async_worker())
    else:
        _run_sync_worker()
elif IS_ASYNC:
    async_app = ritornello.App()
    async_handlers: dict[str, Any] = {"json": handle_json_async, "typed": handle_typed_async}
    async_app.handler(THEME)(async_handlers.get(VARIANT, handle_async))
else:
    sync_app = ritornello.sync.App()
    sync_handlers: dict[str, Any] = {"json": handle_json, "typed": handle_typed}
    sync_app.handler(THEME)(sync_handlers.get(VARIANT, handle))
