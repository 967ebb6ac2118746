"""Measures failover under load: `python -m benchmarks.failovers [--kills 30]`.

Three `ritornello-server serve` run on loopback, each with its own directory below --directory,
which should be on a real disk. Callers write through the two followers, one write after another.
A Python client with all three addresses and default options writes through the leader. The rounds
alternate between two failures of the leader:

- Killed process: SIGKILL. Its connections close, and its ports refuse new ones.
- Lost machine: SIGSTOP. It goes silent, but no connection is closed or refused, so only timeouts
  detect the failure. Unlike on a lost machine, the kernel still completes TCP handshakes and
  acknowledges packets.

The failover time is the longest time after the failure without an acknowledged write: by either
follower, and separately for the Python client. The failed node is then killed and restarted, and
the next round begins when all nodes are ready. Each round is also printed, to standard error.

Exit status: 0 if the goals for a killed process were met, 3 if one was missed, 1 if the run failed.
"""

import argparse
import asyncio
import math
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.front_end import READY_S, RunError, leader_of
from benchmarks.front_end_client import DATA, THEME, Tally, WebSocketOperators
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.status import MISSED_STATUS
from ritornello import Client, RitornelloError
from ritornello_api.dev import HOST, DevError, LocalCluster, LocalNode

GOAL_MEDIAN_S = 0.7
GOAL_WORST_S = 1.5
WARM_UP_S = 1.0
WATCH_S = 1.5  # how long to watch after a failure, at least
STEADY_S = 0.3  # a writer with an acknowledged write in this time has recovered
OUTAGE_MAX_S = 30.0
ATTEMPTS = 5  # per round: on a busy machine, the leader can change during the warm-up
STEP_S = 0.1  # width of a row in the histogram


class Failure(StrEnum):
    KILLED_PROCESS = "Killed process"
    LOST_MACHINE = "Lost machine"


class Failover(NamedTuple):
    """The longest times without an acknowledged write, in one round."""

    followers_s: float
    client_s: float


Results = dict[Failure, list[Failover]]


@dataclass(slots=True)
class Acknowledged(Tally):
    """Records when a follower has acknowledged writes."""

    times_s: list[float] = field(default_factory=list)

    def add(self, since_s: float, failure: str = "") -> None:
        if failure:
            Tally.add(self, since_s, failure)
        else:
            self.times_s.append(time.perf_counter())


def longest_pause_s(since_s: float, times_s: Iterable[float]) -> float:
    """The longest time without an event, from `since_s` to the last event."""
    after = sorted(one for one in times_s if one > since_s)
    return max((later - earlier for earlier, later in pairwise([since_s, *after])), default=0.0)


@asynccontextmanager
async def _callers_at(node: LocalNode, callers: int) -> AsyncIterator[Acknowledged]:
    writes = Acknowledged(counts=True)
    make = partial(WebSocketOperators, writes, HOST, callers, 1)
    connection, _ = await asyncio.get_running_loop().create_connection(make, HOST, node.http_port)
    try:
        yield writes
    finally:
        writes.is_over = True
        connection.close()


@asynccontextmanager
async def _writing(client: Client) -> AsyncIterator[list[float]]:
    """Yields the times of the client's acknowledged writes. A failed call raises at the end."""
    times_s: list[float] = []

    async def write() -> None:
        while True:
            session = await client.new(THEME, DATA)
            times_s.append(time.perf_counter())
            await session.remove()
            times_s.append(time.perf_counter())

    task = asyncio.create_task(write())
    try:
        yield times_s
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def _until_all_write(writers: Collection[list[float]], at_least_s: float) -> None:
    """Wait until each writer's last acknowledgement is recent."""
    deadline_s = time.perf_counter() + OUTAGE_MAX_S
    await asyncio.sleep(at_least_s)
    while not all(times_s and times_s[-1] > time.perf_counter() - STEADY_S for times_s in writers):
        if time.perf_counter() > deadline_s:
            raise RunError(f"no writes for {OUTAGE_MAX_S:.0f} s")
        await asyncio.sleep(STEADY_S)


async def fail_over(cluster: LocalCluster, failure: Failure, callers: int) -> Failover | None:
    """Fail the leader under load, and restart it. None if the leader changed before the failure."""
    leader = leader_of(cluster)
    followers = [node for node in cluster.nodes.values() if node is not leader]
    async with AsyncExitStack() as stack:
        tallies = [
            await stack.enter_async_context(_callers_at(node, (callers + index) // len(followers)))
            for index, node in enumerate(followers)
        ]
        client = await stack.enter_async_context(Client(cluster.urls))
        client_times_s = await stack.enter_async_context(_writing(client))
        writers = [client_times_s, *(tally.times_s for tally in tallies)]
        await _until_all_write(writers, WARM_UP_S)
        if leader_of(cluster) is not leader or client.node != leader.name:
            return None

        failed_s = time.perf_counter()
        if failure is Failure.LOST_MACHINE:
            cluster.pause(leader.name)
        else:
            await cluster.kill(leader.name)
        await _until_all_write(writers, WATCH_S)
        await cluster.kill(leader.name)

    failover = Failover(
        longest_pause_s(failed_s, (at_s for tally in tallies for at_s in tally.times_s)),
        longest_pause_s(failed_s, client_times_s),
    )
    errors = sum((Counter(tally.failed) for tally in tallies), Counter())
    details = [f"follower {longest_pause_s(failed_s, tally.times_s):.2f} s" for tally in tallies]
    details.append(f"Python client {failover.client_s:.2f} s")
    details += [f"{count:,} x {reason}" for reason, count in sorted(errors.items())]
    print(f"{failure}, {leader.name}: {', '.join(details)}", file=sys.stderr)

    await cluster.restart(leader.name)
    await cluster.wait_until_ready(timeout_s=READY_S)
    return failover


def print_tables(results: Results) -> None:
    """Print a summary, and a histogram without its empty rows."""
    series: dict[str, Sequence[float]] = {}
    for failure, rounds in results.items():
        followers_s, client_s = zip(*rounds, strict=True)
        series[f"{failure}, callers at the followers"] = followers_s
        series[f"{failure}, Python client at the leader"] = client_s

    print(head("Failover time", "Rounds", "Minimum", "Median", "Maximum"))
    for name, times_s in series.items():
        print(row(name, len(times_s), *(f"{pick(times_s):.2f} s" for pick in (min, median, max))))

    columns = [
        Counter(math.floor(time_s / STEP_S) for time_s in times_s) for times_s in series.values()
    ]
    print(head("Rounds by failover time", *series))
    for step in sorted({step for counts in columns for step in counts}):
        span = f"{step * STEP_S:.1f} to {(step + 1) * STEP_S:.1f} s"
        print(row(span, *(counts[step] for counts in columns)))


def report(results: Results) -> bool:
    """Print the results. Returns whether the goals were met."""
    print_tables(results)
    times_s = [failover.followers_s for failover in results[Failure.KILLED_PROCESS]]
    is_met = median(times_s) <= GOAL_MEDIAN_S and max(times_s) <= GOAL_WORST_S
    goal = f"median {GOAL_MEDIAN_S} s, maximum {GOAL_WORST_S} s"
    print(
        f"\nGoal for a killed process, at the followers: {goal}: {'met' if is_met else 'NOT MET'}"
    )
    return is_met


async def run(arguments: argparse.Namespace, directory: Path, results: Results) -> None:
    """Add each round to `results`, so that an interrupted run has a report too."""
    async with LocalCluster(directory, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready(timeout_s=READY_S)
        for failure in list(Failure) * arguments.kills:
            for _ in range(ATTEMPTS):
                if failover := await fail_over(cluster, failure, arguments.callers):
                    results.setdefault(failure, []).append(failover)
                    break
            else:
                raise RunError("the leader keeps changing, or the Python client does not use it")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=30, help="rounds per failure (default: 30)")
    parser.add_argument(
        "--callers", type=int, default=64, help="concurrent writes, at least 2 (default: 64)"
    )
    parser.add_argument("--directory", type=Path, help="where to put the nodes' data")
    arguments = parser.parse_args()
    if arguments.kills < 1 or arguments.callers < 2:
        parser.error("at least 1 kill and 2 callers are needed")
    directory = Path(tempfile.mkdtemp(prefix="ritornello-bench-", dir=arguments.directory))
    print(describe(directory))
    results: Results = {}
    has_failed = False
    try:
        asyncio.run(run(arguments, directory, results))
    except KeyboardInterrupt:
        print("\ninterrupted")
    except (RunError, DevError, RitornelloError) as error:
        print(f"error: {error}", file=sys.stderr)
        has_failed = True
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    is_met = bool(results) and report(results)
    return 1 if has_failed else 0 if is_met else MISSED_STATUS


if __name__ == "__main__":
    sys.exit(main())
