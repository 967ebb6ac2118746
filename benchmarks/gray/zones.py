"""Healthy clusters in three zones, under the load generator of `benchmarks.peers`."""

import asyncio
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import median

from benchmarks.gray.faults import FOLLOWER_1, LEADER
from benchmarks.gray.systems import Zoned, writer_at
from benchmarks.markdown import head, row
from benchmarks.peers.__main__ import Burst, generate_load
from benchmarks.peers.peer import READ_KEY
from benchmarks.ratios import describe_ratios

CALLERS = (1, 64)
HEAD = ("In zones", "Callers", "System", "Per second", "Latency p50, p99", "Ritornello's speedup")


def _burst(
    program: Path, system: Zoned, operation: str, role: int, callers: int, seconds: float
) -> Burst:
    peer = system.peer
    requests = peer.write if operation == "Write" else peer.read
    port = peer.ports[system.by_role()[role]]
    return generate_load(program, peer, requests, callers, seconds, port=port)


async def print_zones(program: Path, systems: Sequence[Zoned], rounds: int, seconds: float) -> None:
    """Load the systems in turns. Ritornello is the first one."""
    for system in systems:
        async with writer_at(system, [system.leader()]) as writer:
            await writer.write(READ_KEY)

    print(head(*HEAD))
    for callers, operation, role in product(CALLERS, ("Write", "Read"), (LEADER, FOLLOWER_1)):
        bursts: list[list[Burst]] = [[] for _ in systems]
        for _ in range(rounds):
            for system, own in zip(systems, bursts, strict=True):
                # In a thread, because this one reads the nodes' logs and starts relays meanwhile.
                load = (program, system, operation, role, callers, seconds)
                own.append(await asyncio.to_thread(_burst, *load))

        name = f"{operation} at {'the leader' if role == LEADER else 'a follower'}"
        for system, own in zip(systems, bursts, strict=True):
            typical = Burst(*map(median, zip(*own, strict=True)))
            ratios = [ours.rate / burst.rate for ours, burst in zip(bursts[0], own, strict=True)]
            speedup = "" if own is bursts[0] else describe_ratios(ratios)
            latency = f"{typical.p50_ms:.2f}, {typical.p99_ms:.2f} ms"
            print(row(name, callers, system.peer.name, f"{typical.rate:,.0f}", latency, speedup))
