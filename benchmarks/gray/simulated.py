"""Counts round trips and fsyncs in the simulation: `python -m benchmarks.gray.simulated`.

Three real replicas run in the virtual time of tests/simulation, with a fixed round trip R between
nodes and a fixed fsync F. The results are exact, and include no CPU time and no client's round
trip. Each cost is measured with two pairs of R and F, and solved for both.

The simulation has no front end and no worker. So the rows for handlers, workers and functions
submit the operations that those would: an Acquire travels with the write that precedes it.

It has no goals; `python -m benchmarks.gray` checks them with real processes.
"""

import argparse
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from random import Random
from statistics import fmean, median
from typing import Any

from benchmarks.gray.faults import (
    FAULTS,
    FOLLOWER_1,
    HEALTHY,
    LEADER,
    NODES,
    ROLES,
    RUNNING_S,
    STOPPED_S,
    ZONES,
    Delays,
    Fault,
    milliseconds,
)
from benchmarks.markdown import head, row
from benchmarks.programs import SystemFailed
from ritornello_state import Failure, Operation, Result, encode
from ritornello_state.operations import Acquire, Append, Finish, New, Remove, Txn

# These are imported by name, because tests do not pass mypy.
_clusters = import_module("tests.simulation.cluster")
_networks = import_module("tests.simulation.network")

PROBES = (Delays(0.002, 0.004), Delays(0.004, 0.002))
REGIONS = Delays(0.06, 0.003)
IDLE_SAMPLES = 5
LOAD_RATE = 1_500  # writes per second: several in each commit, but too few for pipelining
FAULT_RATE = 50  # writes per second at each node
TIMEOUT_S = 30.0

_JOBS = 8
_STORED = New(7, data=b"x" * 16, repeat_after_ms=3_600_000)
_DUE = New(_JOBS, repeat_after_ms=0)
_ACQUIRE = Acquire((_JOBS,))


class Simulation:
    """A cluster with fixed delays. Nodes are named by their index in `ROLES`."""

    def __init__(self, cluster: Any, delays: Delays) -> None:  # noqa: ANN401 - see `_clusters`
        self.cluster = cluster
        self.random = Random(0)
        self._delays = delays
        self._slow_links: dict[frozenset[str], float] = {}  # round trips, by the nodes' names
        self._send = cluster.network.send
        cluster.network.send = self._send_with_delay
        for node in cluster.nodes.values():
            node.speed.draw = lambda _random: delays.fsync_s

        cluster.prepare()
        cluster.run(3)
        leader = cluster.leader()
        self.nodes = [leader, *(node for node in cluster.nodes.values() if node is not leader)]

    @property
    def now_s(self) -> float:
        return float(self.cluster.world.now_s)

    def _send_with_delay(self, sender: str, receiver: str, payload: bytes) -> bool:
        link = frozenset((sender, receiver))
        one_way_s = self._slow_links.get(link, self._delays.round_trip_s) / 2
        self.cluster.network.conditions = _networks.Conditions(one_way_s, one_way_s, slow_part=0)
        return bool(self._send(sender, receiver, payload))

    def begin(self, role: int, operation: Operation | None, then: Callable[[Result], None]) -> None:
        """Submit an operation, or a read for None."""
        node = self.nodes[role]
        if operation is None:
            node.host.run(node.replica.queue.read, then, TIMEOUT_S)
        else:
            node.host.run(node.replica.queue.submit, encode(operation), then, TIMEOUT_S)

    def call(self, role: int, *operations: Operation | None) -> Any:  # noqa: ANN401 - any result
        """Submit operations together, and stop the time at the last result, which it returns."""
        results: list[Result] = []
        for operation in operations:
            self.begin(role, operation, results.append)
        while len(results) < len(operations):
            self.cluster.world.step(math.inf)
        if any(isinstance(result, Failure) for result in results):
            raise SystemFailed(f"{operations} failed: {results}")
        return results[-1]

    def load(self, role: int, operation: Operation | None, rate: int, span_s: float) -> list[float]:
        """Schedule calls at random times. The list gets their latencies while the cluster runs."""
        latencies_s = [math.inf] * round(rate * span_s)

        def on_result(number: int, begin_s: float, result: Result) -> None:
            if not isinstance(result, Failure):
                latencies_s[number] = self.now_s - begin_s

        for number in range(len(latencies_s)):
            after_s = self.random.uniform(0, span_s)
            then = partial(on_result, number, self.now_s + after_s)
            self.cluster.world.at(after_s, self.begin, role, operation, then)
        return latencies_s

    def suffer(self, fault: Fault, span_s: float) -> None:
        """Run with a fault, and then end it."""
        leader = self.nodes[LEADER]
        for role in fault.links:
            self._slow_links[frozenset((leader.name, self.nodes[role].name))] = fault.delay_s
        if fault.has_hanging_disk:
            self.nodes[fault.disk or LEADER].hang(span_s)
        elif fault.disk is not None:
            self.nodes[fault.disk].speed.draw = lambda _random: fault.delay_s
        if fault.stops_leader:
            period_s = STOPPED_S + RUNNING_S
            for number in range(math.ceil(span_s / period_s)):
                self.cluster.world.at(number * period_s, leader.pause, STOPPED_S)

        self.cluster.run(span_s)
        self._slow_links.clear()
        for node in self.nodes:
            node.speed.draw = lambda _random: self._delays.fsync_s


@contextmanager
def simulation(delays: Delays) -> Iterator[Simulation]:
    """At its end, the simulation checks that all nodes agree."""
    with _clusters.simulated(1, _clusters.Plan(writers=0, workers=0)) as cluster:
        yield Simulation(cluster, delays)


# Idle. Each script yields twice: where the measured time begins, and where it ends.

Script = Callable[[Simulation, int], Iterator[None]]


def _single(operation: Operation | None, nodes: Simulation, role: int) -> Iterator[None]:
    yield
    nodes.call(role, operation)
    yield


def _delivery(nodes: Simulation, role: int) -> Iterator[None]:
    yield
    (job,) = nodes.call(role, _DUE, _ACQUIRE)
    yield
    nodes.call(role, Remove(job.session_id, job.epoch))


def _cycle(nodes: Simulation, role: int) -> Iterator[None]:
    (job,) = nodes.call(role, _DUE, _DUE, _ACQUIRE)
    yield
    (job,) = nodes.call(role, Remove(job.session_id, job.epoch), _ACQUIRE)
    yield
    nodes.call(role, Remove(job.session_id, job.epoch))


def _function(nodes: Simulation, role: int) -> Iterator[None]:
    yield
    (run,) = nodes.call(role, _DUE, _ACQUIRE)
    for _ in range(3):
        nodes.call(role, Append(run.session_id, run.epoch, b"step"))
    nodes.call(role, Finish(run.session_id, run.epoch, b"result", keep_ms=60_000))
    yield


SCRIPTS: dict[str, Script] = {
    "Write": partial(_single, _STORED),
    "Read": partial(_single, None),
    "Transaction of three writes": partial(_single, Txn((_STORED,) * 3)),
    "Create, until the handler begins": _delivery,
    "A worker's cycle, empty handler": _cycle,
    "A function with three steps": _function,
}


def idle_s(script: Script, role: int, delays: Delays) -> float:
    """The median of some samples, because one may have to wait for a periodic write."""
    samples_s = []
    with simulation(delays) as nodes:
        for _ in range(IDLE_SAMPLES):
            nodes.cluster.run(nodes.random.uniform(0.3, 0.5))
            begin_s, end_s = (nodes.now_s for _ in script(nodes, role))
            samples_s.append(end_s - begin_s)
    return median(samples_s)


def loaded_s(writes_at: int, reads_at: int | None, span_s: float, delays: Delays) -> float:
    """The mean latency under open-loop writes: that of the reads, if there are any."""
    with simulation(delays) as nodes:
        latencies_s = nodes.load(writes_at, _STORED, LOAD_RATE, span_s)
        if reads_at is not None:
            latencies_s = nodes.load(reads_at, None, LOAD_RATE // 3, span_s)
        nodes.cluster.run(span_s + 1)
    return fmean(latencies_s)


def cost(measure: Callable[[Delays], float]) -> str:
    """Solve `time = a R + b F` with the times at both `PROBES`."""
    (r1, f1), (r2, f2) = PROBES
    first_s, second_s = map(measure, PROBES)
    determinant = r1 * f2 - r2 * f1
    factors = {
        "R": round((first_s * f2 - second_s * f1) / determinant, 1),
        "F": round((second_s * r1 - first_s * r2) / determinant, 1),
    }
    return " + ".join(
        unit if factor == 1 else f"{factor:g}{unit}" for unit, factor in factors.items() if factor
    )


def print_idle() -> None:
    print(head("Idle", "At the leader", "At a follower", "Leader, zones", "Leader, R = 60 ms"))
    for name, script in SCRIPTS.items():
        costs = [cost(partial(idle_s, script, role)) for role in (LEADER, FOLLOWER_1)]
        times = [milliseconds(idle_s(script, LEADER, delays)) for delays in (ZONES, REGIONS)]
        print(row(name, *costs, *times))


def print_loaded(span_s: float) -> None:
    print(head(f"With {LOAD_RATE:,} writes per second", "Mean", "In zones"))
    for name, writes_at, reads_at in (
        ("Write at the leader", LEADER, None),
        ("Write at a follower", FOLLOWER_1, None),
        ("Read at the leader", LEADER, LEADER),
        ("Read at a follower, writes at the leader", LEADER, FOLLOWER_1),
    ):
        measure = partial(loaded_s, writes_at, reads_at, span_s)
        print(row(name, cost(measure), milliseconds(measure(ZONES))))


def print_faults(span_s: float) -> None:
    print(head("Fault in zones: median, slowest write", *ROLES, "New leader"))
    for fault in (HEALTHY, *FAULTS):
        if fault.client_at != LEADER:
            continue  # no simulated client changes its node, so this would repeat a row
        with simulation(ZONES) as nodes:
            by_role = [nodes.load(role, _STORED, FAULT_RATE, span_s) for role in NODES]
            nodes.suffer(fault, span_s)
            has_changed = nodes.cluster.leader() is not nodes.nodes[LEADER]
            nodes.cluster.run(5)
        cells = [
            f"{milliseconds(median(times_s))}, {milliseconds(max(times_s))}" for times_s in by_role
        ]
        print(row(fault.text, *cells, "yes" if has_changed else "no"))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.gray.simulated",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="virtual time of each fault (default: 10)"
    )
    span_s = parser.parse_args().seconds
    if span_s < 1:
        parser.error("at least 1 second is needed")
    logging.disable(logging.ERROR)  # the nodes would report their faults between the rows
    print("R is a round trip between nodes, and F a fsync. Zones have R = 1.5 ms and F = 3 ms.")
    print_idle()
    print_loaded(span_s / 5)
    print_faults(span_s)


if __name__ == "__main__":
    main()
