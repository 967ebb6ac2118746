"""Measures what the history costs a node: `python -m benchmarks.history_cost`.

Two clusters run the same function at the same time, one with a history and one without. The runs
have a key and a group. The history is small, so the time includes the deletion of old rows.
The table shows medians. The goal is at most a fifth more CPU time for each run.
"""

import argparse
import asyncio
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import uvloop

import ritornello
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.programs import cpu_s
from benchmarks.status import MISSED_STATUS
from ritornello_api.dev import LocalCluster

GOAL = 1.2
AT_A_TIME = 10
KEEP_S = 1
ROOM_BYTES = 1 << 20
STEPS = {"No steps": 0, "Three steps": 3}

Cost = Callable[[int, int], Awaitable[float]]  # (steps, runs) -> µs for each run and node

_numbers = count()


async def label(address: str, number: int) -> str:
    return f"{number}: {address}"


async def burst(client: ritornello.Client, function: Any, steps: int, runs: int) -> None:  # noqa: ANN401 - any function
    """Start runs one by one, and wait until all have ended."""

    async def start_some() -> None:
        for _ in range(runs // AT_A_TIME):
            group = f"customer-{random.randrange(10_000)}"
            await function.start("1 Main Street", steps, key=f"order-{next(_numbers)}", group=group)

    await asyncio.gather(*(start_some() for _ in range(AT_A_TIME)))
    while (theme := await client.theme("ship")).ready or theme.active:  # noqa: ASYNC110 - no event
        await asyncio.sleep(0.1)


@asynccontextmanager
async def serving(directory: Path, nodes: int, history: Any) -> AsyncIterator[Cost]:  # noqa: ANN401 - a setting
    """Run a cluster and a worker. Yields a function that measures a burst."""
    flags = ["--history-size-bytes", str(ROOM_BYTES)]
    cluster = LocalCluster(directory, nodes=nodes, http_port=0, arguments=flags, restarts=False)
    async with cluster:
        await cluster.wait_until_ready()
        processes = [one.process.pid for one in cluster.nodes.values() if one.process]
        app = ritornello.App(",".join(cluster.urls), options=ritornello.Options(prefer="leader"))
        client = await app._opened()  # noqa: SLF001
        await client.set_policy("ship", history=history)

        @app.function(keep=KEEP_S)
        async def ship(address: str, steps: int) -> list[str]:
            return [await app.step(label, address, number) for number in range(steps)]

        async def cost_us(steps: int, runs: int) -> float:
            before_s = cpu_s(processes)
            await burst(client, ship, steps, runs)
            await asyncio.sleep(KEEP_S + 1)  # until the results have expired
            return (cpu_s(processes) - before_s) / nodes / runs * 1e6

        worker = app.worker()
        working = asyncio.create_task(worker.run())
        yield cost_us
        worker.stop()
        await working
        await client.close()


async def measure(directory: Path, nodes: int, runs: int, rounds: int) -> bool:
    """Print the rows for a size of cluster. Returns whether it has met the goal."""
    ratios = []
    async with (
        serving(directory / "off", nodes, "off") as without,
        serving(directory / "on", nodes, "keep") as with_history,
    ):
        await asyncio.gather(without(1, runs // 10), with_history(1, runs // 10))  # to warm up
        for name, steps in STEPS.items():
            pairs = [
                await asyncio.gather(without(steps, runs), with_history(steps, runs))
                for _ in range(rounds)
            ]
            each = sorted(on / off for off, on in pairs)
            ratios.append(median(each))
            times = (f"{median(column):,.0f}" for column in zip(*pairs, strict=True))
            spread = f"{each[0]:.2f} to {each[-1]:.2f}"
            print(row(nodes, name, *times, f"{ratios[-1]:.2f}", spread), flush=True)
    return max(ratios) <= GOAL


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], help="(default 1 3)")
    parser.add_argument("--runs", type=int, default=10_000, help="in a burst (default 10,000)")
    parser.add_argument("--rounds", type=int, default=5, help="(default 5)")
    arguments = parser.parse_args()
    print(describe())
    print(head("Nodes", "Function", "CPU µs per run and node", "With history", "Ratio", "Range"))
    met = []
    for nodes in arguments.nodes:
        with TemporaryDirectory() as folder:
            met.append(uvloop.run(measure(Path(folder), nodes, arguments.runs, arguments.rounds)))
            sizes = [one.stat().st_size for one in Path(folder, "on").rglob("history.db")]
            if min(sizes) < ROOM_BYTES // 4:
                sys.exit("a node has not kept a history")
    if not all(met):
        print(f"missed the goal: a ratio is over {GOAL}", file=sys.stderr)
        sys.exit(MISSED_STATUS)


if __name__ == "__main__":
    main()
