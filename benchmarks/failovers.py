"""Kills the leader under load, again and again: `python -m benchmarks.failovers [--kills 100]`.

Three `ritornello-server serve` run on loopback, each with its own directory below --directory,
which should be on a real disk. Callers write through the two followers, one write after another.
Then the leader gets SIGKILL. The result is the longest time after that in which neither follower
acknowledged a write. The killed node is started again, and the next round begins when all nodes are
ready.

The times of all rounds are printed as a histogram, which is a Markdown table.

Exit status: 0 if both goals were met, 3 if one was missed, 1 if the run failed.
"""

import argparse
import asyncio
import math
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.front_end import READY_S, RunError, leader_of
from benchmarks.front_end_client import Tally, WebSocketOperators
from benchmarks.machine import describe
from benchmarks.status import MISSED_STATUS
from ritornello_api.dev import HOST, DevError, LocalCluster, LocalNode

GOAL_MEDIAN_S = 0.7
GOAL_WORST_S = 1.5
WARM_UP_S = 1.0
WATCH_S = 1.5  # how long to watch after a kill, at least
STEADY_S = 0.3  # a follower that has acknowledged a write in this time works again
OUTAGE_MAX_S = 30.0
STEP_S = 0.05  # width of a row in the histogram
BAR_CHARS = 50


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


async def fail_over(cluster: LocalCluster, callers: int) -> tuple[float, str]:
    """Kill the leader under load. Returns the time without an acknowledged write, and details."""
    leader = leader_of(cluster)
    followers = [one for one in cluster.nodes.values() if one is not leader]
    found = {one.name: Acknowledged(counts=True) for one in followers}
    connections = [
        await _connect(one, found[one.name], (callers + place) // len(followers))
        for place, one in enumerate(followers)
    ]
    await asyncio.sleep(WARM_UP_S)
    killed_s = time.perf_counter()
    await cluster.kill(leader.name)
    while True:
        await asyncio.sleep(STEADY_S)
        now_s = time.perf_counter()
        works = all(one.times_s and one.times_s[-1] > now_s - STEADY_S for one in found.values())
        if works and now_s - killed_s > WATCH_S:
            break
        if now_s - killed_s > OUTAGE_MAX_S:
            raise RunError(f"{leader.name} was killed, and no writes for {OUTAGE_MAX_S:.0f} s")
    for one, connection in zip(found.values(), connections, strict=True):
        one.is_over = True
        connection.close()
    pause_s = longest_pause_s(killed_s, [at_s for one in found.values() for at_s in one.times_s])
    details = [
        f"{name} {longest_pause_s(killed_s, one.times_s):.2f} s" for name, one in found.items()
    ]
    failed = sum((Counter(one.failed) for one in found.values()), Counter())
    details += [f"{times:,} x {reason}" for reason, times in sorted(failed.items())]
    await cluster.restart(leader.name)
    await cluster.wait_until_ready(timeout_s=READY_S)
    return pause_s, f"{leader.name} killed; {', '.join(details)}"


async def _connect(node: LocalNode, found: Acknowledged, callers: int) -> asyncio.Transport:
    make = partial(WebSocketOperators, found, HOST, callers, 1)
    loop = asyncio.get_running_loop()
    return (await loop.create_connection(make, HOST, node.http_port))[0]


def histogram(pauses_s: Sequence[float]) -> str:
    """A Markdown table with the number of kills for each duration."""
    counts = Counter(math.floor(one / STEP_S) for one in pauses_s)
    most = max(counts.values())
    rows = ["| Without a commit | Kills | |", "| --- | --: | --- |"]
    for step in range(min(counts), max(counts) + 1):
        count = counts[step]
        bar = "█" * math.ceil(count / most * BAR_CHARS)
        rows.append(f"| {step * STEP_S:.2f} to {(step + 1) * STEP_S:.2f} s | {count} | {bar} |")
    return "\n".join(rows)


def report(pauses_s: Sequence[float]) -> bool:
    """Print the histogram. Returns whether the goals were met."""
    middle_s, worst_s = median(pauses_s), max(pauses_s)
    print(f"\n{histogram(pauses_s)}\n")
    print(f"{len(pauses_s)} kills: median {middle_s:.2f} s, worst {worst_s:.2f} s")
    is_met = middle_s <= GOAL_MEDIAN_S and worst_s <= GOAL_WORST_S
    verdict = "met" if is_met else "NOT MET"
    print(f"    goal: median {GOAL_MEDIAN_S} s, worst {GOAL_WORST_S} s: {verdict}")
    return is_met


async def run(arguments: argparse.Namespace, directory: Path, pauses_s: list[float]) -> None:
    """Kill leaders, and add the time without a commit of each to `pauses_s`."""
    async with LocalCluster(directory, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready(timeout_s=READY_S)
        while len(pauses_s) < arguments.kills:
            pause_s, details = await fail_over(cluster, arguments.callers)
            pauses_s.append(pause_s)
            print(f"{len(pauses_s):>4} {pause_s:>6.2f} s  {details}", file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Kill the leader under load, and measure the time without a commit."
    )
    parser.add_argument("--kills", type=int, default=100, help="(default: 100)")
    parser.add_argument(
        "--callers", type=int, default=64, help="concurrent writes, at least 2 (default: 64)"
    )
    parser.add_argument("--directory", type=Path, help="where to put the nodes' data")
    arguments = parser.parse_args()
    if arguments.kills < 1 or arguments.callers < 2:
        parser.error("at least 1 kill and 2 callers are needed")
    directory = Path(tempfile.mkdtemp(prefix="ritornello-bench-", dir=arguments.directory))
    print(describe(directory))
    pauses_s: list[float] = []
    has_failed = False
    try:
        asyncio.run(run(arguments, directory, pauses_s))
    except KeyboardInterrupt:
        print("\ninterrupted")
    except (RunError, DevError) as error:
        print(f"error: {error}", file=sys.stderr)
        has_failed = True
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    is_met = bool(pauses_s) and report(pauses_s)
    return 1 if has_failed else 0 if is_met else MISSED_STATUS


if __name__ == "__main__":
    sys.exit(main())
