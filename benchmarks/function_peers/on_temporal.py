"""Workflows of Temporal, and their worker: `python -m benchmarks.function_peers.on_temporal SLOTS`.

- Steps are activities, or local activities if `LOCAL_ACTIVITIES` is set. Local ones are much
  faster, but promise less than the steps of the other systems: their results are stored only when
  the workflow task ends, so a crash repeats steps that had finished.
- Activities are coroutines on uvloop, so they need no threads.
- The sandbox is off, because it would import this module for each workflow.
- A workflow stays in its worker's cache while it waits. So a sleeper has a worker without a cache.
- Workflows do not start eagerly, because that needs the starter and the worker in one process.
"""

import asyncio
import gc
import os
import sys
from datetime import timedelta
from functools import cache
from uuid import uuid4

import uvloop
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from benchmarks.function_peers.marks import ENTERED, WAITS, leave

gc.set_threshold(20_000)  # as `ritornello run` does for many runs at a time

_QUEUE, _UNCACHED_QUEUE = "functions", "uncached"
_CHILDREN_AT_A_TIME = 1_000  # a workflow may have at most 2,000 pending children
_TIMEOUT = timedelta(minutes=1)

_execute = (
    workflow.execute_local_activity
    if os.environ.get("LOCAL_ACTIVITIES")
    else workflow.execute_activity
)


@workflow.defn(name="plain")
class Plain:
    @workflow.run
    async def run(self, number: int) -> None:
        leave(number)


@workflow.defn(name="stepped")
class Stepped:
    @workflow.run
    async def run(self, number: int) -> None:
        for _ in range(3):
            number = await _execute(step, number, start_to_close_timeout=_TIMEOUT)
        leave(number)


@workflow.defn(name="long")
class Long:
    @workflow.run
    async def run(self, count: int) -> None:
        leave(await _sum_of_steps(count))


@workflow.defn(name="waiter")
class Waiter:
    def __init__(self) -> None:
        self._messages: list[int] = []

    @workflow.run
    async def run(self, count: int) -> None:
        leave(ENTERED)
        total = await _sum_of_steps(count)
        leave(WAITS)
        await workflow.wait_condition(lambda: bool(self._messages))
        leave(total + self._messages[0])

    @workflow.signal
    def wake(self, value: int) -> None:
        self._messages.append(value)


@workflow.defn(name="parent")
class Parent:
    @workflow.run
    async def run(self, count: int) -> None:
        total = 0
        for first in range(0, count, _CHILDREN_AT_A_TIME):
            numbers = range(first, min(first + _CHILDREN_AT_A_TIME, count))
            children = (workflow.execute_child_workflow(Child.run, one) for one in numbers)
            total += sum(await asyncio.gather(*children))
        leave(total)


@workflow.defn(name="child")
class Child:
    @workflow.run
    async def run(self, number: int) -> int:
        return number


@activity.defn
async def step(number: int) -> int:
    return number


async def _sum_of_steps(count: int) -> int:
    return sum([await _execute(step, one, start_to_close_timeout=_TIMEOUT) for one in range(count)])


@cache
def _client() -> asyncio.Task[Client]:
    return asyncio.create_task(Client.connect(os.environ["TEMPORAL_ADDRESS"]))


async def start(number: int, *, steps: bool) -> None:
    name = "stepped" if steps else "plain"
    await (await _client()).start_workflow(name, number, id=str(number), task_queue=_QUEUE)


async def begin(name: str, count: int) -> str:
    name, queue = ("waiter", _UNCACHED_QUEUE) if name == "sleeper" else (name, _QUEUE)
    key, client = uuid4().hex, await _client()
    # A long replay must not exceed the time for a workflow task, which is 10 s by default.
    await client.start_workflow(name, count, id=key, task_queue=queue, task_timeout=_TIMEOUT)
    return key


async def send(key: str, value: int) -> None:
    await (await _client()).get_workflow_handle(key).signal("wake", value)


async def _work(slots: int) -> None:
    client = await _client()
    workers = [
        Worker(
            client,
            task_queue=queue,
            workflows=[Plain, Stepped, Long, Waiter, Parent, Child],
            activities=[step],
            workflow_runner=UnsandboxedWorkflowRunner(),
            max_cached_workflows=cached,
            max_concurrent_workflow_tasks=slots,
            max_concurrent_activities=slots,
            max_concurrent_local_activities=slots,
        )
        for queue, cached in ((_QUEUE, 10_000), (_UNCACHED_QUEUE, 0))
    ]
    await asyncio.gather(*(one.run() for one in workers))


if __name__ == "__main__":
    uvloop.run(_work(int(sys.argv[1])))
