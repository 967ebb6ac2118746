"""Gray failures of real nodes, under light open-loop load."""

import asyncio
import math
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from random import Random
from statistics import median
from typing import NamedTuple

import ritornello
from benchmarks.gray.faults import HEALTHY, LEADER, ROLES, RUNNING_S, STOPPED_S, Fault, milliseconds
from benchmarks.gray.systems import TIMEOUT_S, WRITE_ERRORS, OurWriter, Writer, Zoned, writer_at
from benchmarks.markdown import head, row
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.ritornello import Ritornello
from benchmarks.programs import SystemFailed

GOAL_SLOWDOWN = 2.0
RATE = 15  # calls per second, of each client
WARM_UP_S = 1.0

_JOBS = "jobs"
_POLL_S = 0.05


class Outcome(NamedTuple):
    """What one system did during one fault."""

    medians_s: list[float]  # the median write at each node, by role
    slowest_write_s: float  # the client with all addresses measures this and the next
    slowest_delivery_s: float | None  # etcd has no workers
    has_new_leader: bool
    acknowledged: int  # writes, all of which were found afterwards


Outcomes = Mapping[Fault, Mapping[str, Outcome]]  # by the name of the system


class Calls:
    """Calls at random times, which do not wait for each other, so that a stall counts in full."""

    def __init__(self, name: str, call: Callable[[str], Awaitable[None]]) -> None:
        self._name = name
        self._call = call
        self._count = 0
        self.acknowledged: set[str] = set()

    async def run(self, seconds: float) -> list[float]:
        """Begin calls for some time, and wait for them. Returns their latencies."""
        random = Random(self._name)
        count = math.ceil(RATE * seconds)
        delays_s = [(number + random.random()) / count * seconds for number in range(count)]
        return await asyncio.gather(*map(self._time, delays_s))

    async def _time(self, after_s: float) -> float:
        await asyncio.sleep(after_s)
        self._count += 1
        key = f"{self._name}-{self._count}"
        begin_s = time.perf_counter()
        try:
            await self._call(key)
        except WRITE_ERRORS:
            return math.inf
        self.acknowledged.add(key)
        return time.perf_counter() - begin_s


@asynccontextmanager
async def _delivering(client: ritornello.Client) -> AsyncIterator[Calls]:
    """Run a worker. Each call creates a session, and ends when its handler begins."""
    begun: dict[str, asyncio.Event] = {}
    random = Random(0)
    worker = ritornello.Worker(client)

    @worker.handler(_JOBS)
    async def handle(session: ritornello.Session) -> ritornello.Remove:
        begun[session.data.decode()].set()
        await asyncio.sleep(random.uniform(0, 0.01))  # empty handlers would move in lockstep
        return ritornello.Remove()

    async def deliver(key: str) -> None:
        begun[key] = asyncio.Event()
        await client.new(_JOBS, key.encode(), after=0)
        try:
            await asyncio.wait_for(begun[key].wait(), 3 * TIMEOUT_S)  # longer than a lease
        except TimeoutError:
            raise SystemFailed(f"the acknowledged session {key} was never delivered") from None

    working = asyncio.create_task(worker.run())
    try:
        yield Calls("job", deliver)
    finally:
        worker.stop()
        await working


async def _suffer(system: Zoned, nodes: Sequence[int], fault: Fault, seconds: float) -> None:
    """Cause a fault, and end it after some time. `nodes` has their numbers, by role."""
    end_s = time.monotonic() + seconds
    try:
        if fault.disk is not None:
            system.site.set_fsync(nodes[fault.disk], fault.delay_s)
        for role in fault.links:
            system.site.set_round_trip(nodes[LEADER], nodes[role], fault.delay_s)
        while fault.stops_leader and time.monotonic() < end_s:
            system.signal(nodes[LEADER], signal.SIGSTOP)
            await asyncio.sleep(STOPPED_S)
            system.signal(nodes[LEADER], signal.SIGCONT)
            await asyncio.sleep(RUNNING_S)
        await asyncio.sleep(end_s - time.monotonic())
    finally:
        system.site.heal()


async def check_keys(writer: Writer, acknowledged: set[str]) -> None:
    """Raise `SystemFailed` if a node lacks an acknowledged write, or does not recover."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(*WRITE_ERRORS):
            if lost := acknowledged - await writer.keys():
                raise SystemFailed(f"{len(lost)} acknowledged writes are lost, such as {min(lost)}")
            return
        await asyncio.sleep(_POLL_S)
    raise SystemFailed(f"a node serves no reads {TIMEOUT_S:g} s after the fault")


async def measure_fault(system: Zoned, fault: Fault, seconds: float) -> Outcome:
    """Write at each node, and through a client with all addresses, while a fault lasts."""
    nodes = system.by_role()
    async with AsyncExitStack() as stack:
        pinned = [await stack.enter_async_context(writer_at(system, [number])) for number in nodes]
        all_nodes = nodes[fault.client_at :] + nodes[: fault.client_at]
        roaming = await stack.enter_async_context(writer_at(system, all_nodes))
        writes = [
            Calls(f"writer-{number}", writer.write)
            for number, writer in enumerate([*pinned, roaming])
        ]
        loads = list(writes)
        if isinstance(roaming, OurWriter):
            loads.append(await stack.enter_async_context(_delivering(roaming.client)))

        await asyncio.gather(*(load.run(WARM_UP_S) for load in loads))
        if system.by_role() != nodes:
            raise SystemFailed("the leader changed before the fault; is the machine overloaded?")
        _, latencies_s = await asyncio.gather(
            _suffer(system, nodes, fault, seconds),
            asyncio.gather(*(load.run(seconds) for load in loads)),
        )

        acknowledged = {key for load in writes for key in load.acknowledged}
        for writer in pinned:
            await check_keys(writer, acknowledged)

    print(f"{fault.text}: {system.peer.name} is done", file=sys.stderr)
    roaming_s, *deliveries_s = map(max, latencies_s[len(pinned) :])
    return Outcome(
        medians_s=[median(times_s) for times_s in latencies_s[: len(pinned)]],
        slowest_write_s=roaming_s,
        slowest_delivery_s=deliveries_s[0] if deliveries_s else None,
        has_new_leader=system.leader() != nodes[LEADER],
        acknowledged=len(acknowledged),
    )


def _slowdowns(outcomes: Outcomes, fault: Fault, name: str) -> list[float]:
    """Each node's median, as a multiple of its median in the healthy cluster."""
    pairs_s = zip(outcomes[fault][name].medians_s, outcomes[HEALTHY][name].medians_s, strict=True)
    return [faulty_s / healthy_s for faulty_s, healthy_s in pairs_s]


def print_failures(outcomes: Outcomes) -> None:
    print(head("Fault: median write", "System", *ROLES, "New leader"))
    for fault, by_system in outcomes.items():
        for name, outcome in by_system.items():
            cells = [
                milliseconds(median_s) + (f" ({factor:.1f} x)" if factor < math.inf else "")
                for median_s, factor in zip(
                    outcome.medians_s, _slowdowns(outcomes, fault, name), strict=True
                )
            ]
            print(row(fault.text, name, *cells, "yes" if outcome.has_new_leader else "no"))

    columns = ("Slowest write", "Slowest delivery", "etcd's slowest write")
    print(head("Fault: client with all addresses", *columns))
    for fault, by_system in outcomes.items():
        ours = by_system[Ritornello.name]
        etcd = by_system.get(Etcd.name)
        times_s = (ours.slowest_write_s, ours.slowest_delivery_s, etcd and etcd.slowest_write_s)
        print(row(fault.text, *(milliseconds(time_s) if time_s else "" for time_s in times_s)))

    count = sum(outcome.acknowledged for both in outcomes.values() for outcome in both.values())
    print(f"\nAfter the faults, each node had all of its cluster's acknowledged writes: {count:,}.")


class Goal(NamedTuple):
    text: str
    measured: str
    is_met: bool | None  # None: what it is compared with was not measured


def judge_failures(outcomes: Outcomes) -> list[Goal]:
    """Judge each goal by the worst of its faults."""
    goals = []
    slow = [fault for fault in outcomes if fault.has_slow_disk]
    if slow:
        worst = max(max(_slowdowns(outcomes, fault, Ritornello.name)) for fault in slow)
        text = f"One slow disk: each node's median write is at most {GOAL_SLOWDOWN:g} x as long"
        goals.append(Goal(text, f"{worst:.2f} x", worst <= GOAL_SLOWDOWN))

    hanging = [both for fault, both in outcomes.items() if fault.has_hanging_disk]
    if hanging:
        ours = [both[Ritornello.name] for both in hanging]
        ours_s = max(max(run.slowest_write_s, run.slowest_delivery_s or 0) for run in ours)
        text = "One hanging disk: the slowest write and delivery beat etcd's slowest write"
        if Etcd.name in hanging[0]:
            etcd_s = max(both[Etcd.name].slowest_write_s for both in hanging)
            measured = f"{milliseconds(ours_s)}; etcd {milliseconds(etcd_s)}"
            goals.append(Goal(text, measured, ours_s < etcd_s))
        else:
            goals.append(Goal(text, milliseconds(ours_s), None))
    return goals
