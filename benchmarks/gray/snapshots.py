"""A snapshot to a follower behind a link with a round trip of 70 ms."""

import asyncio
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random
from statistics import median
from typing import NamedTuple

import ritornello
from benchmarks.gray.failures import Goal
from benchmarks.gray.systems import Zoned
from benchmarks.markdown import head, row
from benchmarks.peers.peer import ask
from benchmarks.peers.ritornello import STORED_THEME, Ritornello
from benchmarks.programs import SystemFailed
from benchmarks.ratios import describe_ratios

GOAL_SPEEDUP = 4.0
BASELINE = "Baseline"
ROUND_TRIP_S = 0.07
# The leader soon truncates its log, so a follower that was down needs a snapshot.
FLAGS = (
    *("--checkpoint-interval-ms", "1000"),
    *("--checkpoint-log-bytes", str(1 << 20)),
    *("--checkpoint-log-bytes-max", str(2 << 20)),
)

_SESSION_BYTES = 50_000
_SESSIONS_PER_MB = 20
_CHECKPOINT_S = 2.5  # the last checkpoint is written in this time
_GREETING_BYTES = 32_000  # more than the nodes exchange before the first chunk
_TIMEOUT_S = 180.0
_INSTALLED = re.compile(r"has installed a snapshot from \S+: (\d+) bytes")


class Transfer(NamedTuple):
    size_mb: float
    rate_mb_s: float  # the rate on the link
    installed_s: float  # from the follower's first contact: with copying, verifying and loading
    has_clock_warning: bool


async def _fill(url: str, megabytes: int) -> None:
    random = Random(0)  # random data cannot be compressed
    async with ritornello.Client(url) as client:
        for _ in range(megabytes):
            payloads = [random.randbytes(_SESSION_BYTES) for _ in range(_SESSIONS_PER_MB)]
            await asyncio.gather(*(client.new(STORED_THEME, data, after=3600) for data in payloads))
    await asyncio.sleep(_CHECKPOINT_S)


async def _collect_warnings(ports: Sequence[int], codes: set[str]) -> None:
    while True:
        for port in ports:
            with suppress(OSError):  # the follower is still starting
                status = await asyncio.to_thread(ask, port, "/v1/cluster")
                codes.update(warning["code"] for warning in status["warnings"])
        await asyncio.sleep(0.25)


async def measure_snapshot(system: Zoned, megabytes: int) -> Transfer:
    """Kill a follower, fill the cluster, and restart the follower far away."""
    if not isinstance(system.peer, Ritornello):
        raise TypeError(system.peer)
    cluster = system.peer.cluster
    leader, other, follower = system.by_role()
    name = list(cluster.nodes)[follower]
    await cluster.kill(name)
    await _fill(system.url(leader), megabytes)

    for number in (leader, other):
        system.site.set_round_trip(number, follower, ROUND_TRIP_S)
    before_bytes = system.site.passed_bytes(leader, follower)
    await cluster.restart(name)

    codes: set[str] = set()
    watching = asyncio.create_task(_collect_warnings(system.peer.ports, codes))
    progress: list[tuple[float, int]] = []  # the time, and the bytes that the link has delivered
    deadline_s = time.perf_counter() + _TIMEOUT_S
    try:
        while not (installed := _INSTALLED.search("\n".join(cluster.log_lines))):
            if time.perf_counter() > deadline_s:
                raise SystemFailed(f"{name} installed no snapshot within {_TIMEOUT_S:g} s")
            await asyncio.sleep(0.005)
            passed_bytes = system.site.passed_bytes(leader, follower) - before_bytes
            progress.append((time.perf_counter(), passed_bytes))
        await asyncio.sleep(1)  # a warning may come from the last samples of the clock
    finally:
        watching.cancel()

    def reached_s(count_bytes: int) -> float:
        for at_s, passed_bytes in progress:
            if passed_bytes >= count_bytes:
                return at_s
        raise SystemFailed("another node sent the snapshot; is the machine overloaded?")

    # The first chunk's way there, and the last acknowledgement's way back, add one round trip.
    size_bytes = int(installed[1])
    transfer_s = reached_s(size_bytes) - reached_s(_GREETING_BYTES) + ROUND_TRIP_S
    return Transfer(
        size_mb=size_bytes / 1e6,
        rate_mb_s=size_bytes / 1e6 / transfer_s,
        installed_s=progress[-1][0] - reached_s(1),
        has_clock_warning="clock_wrong" in codes,
    )


def print_snapshots(transfers: Mapping[str, Sequence[Transfer]]) -> None:
    print(head("Snapshot at R = 70 ms", "MB", "MB/s", "Contact to installation", "`clock_wrong`"))
    for build, rounds in transfers.items():
        sizes_mb, rates_mb_s, times_s, warnings = zip(*rounds, strict=True)
        figures = (f"{median(sizes_mb):.0f}", f"{median(rates_mb_s):.1f}")
        warned = f"in {sum(warnings)} of {len(rounds)}"
        print(row(build, *figures, f"{median(times_s):.2f} s", warned))


def judge_snapshots(transfers: Mapping[str, Sequence[Transfer]]) -> list[Goal]:
    ours = transfers[Ritornello.name]
    warnings = sum(transfer.has_clock_warning for transfer in ours)
    quiet = Goal("A snapshot raises no `clock_wrong`", f"{warnings} raised", not warnings)

    text = f"A snapshot has {GOAL_SPEEDUP:g} x the rate of release 0.10.0"
    if BASELINE not in transfers:
        return [Goal(text, "needs --baseline", None), quiet]
    pairs = zip(ours, transfers[BASELINE], strict=True)
    ratios = [new.rate_mb_s / old.rate_mb_s for new, old in pairs]
    return [Goal(text, describe_ratios(ratios), median(ratios) >= GOAL_SPEEDUP), quiet]
