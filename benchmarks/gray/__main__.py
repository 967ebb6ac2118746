"""Measures slow links and slow disks, beside etcd: `python -m benchmarks.gray`.

Three real nodes with default settings run on loopback, as if in three zones: a round trip between
nodes takes 1.5 ms, and a fsync 3 ms. Clients are not delayed. There are three parts:

- zones: healthy clusters, with 1 and 64 callers, loaded in turns.
- failures: each fault hits a new cluster. One client writes at each node. Another has all
  addresses, and runs a worker too. etcd's client uses the JSON gateway, and also tries the next
  node after each 0.5 s. A fault ends after --seconds, which limits the latencies. Then each node
  must have all acknowledged writes. Each goal is judged by the worst of its faults.
- snapshot: a follower behind a link of 70 ms needs a snapshot, in this build and in --baseline.

It needs Linux 5.19 and a C compiler. If etcd is missing, it is left out. The exact costs in round
trips and fsyncs come from `python -m benchmarks.gray.simulated`.

Exit status: 0 if no goal was missed, 3 if one was, 1 if the run failed or a write was lost.
"""

import argparse
import asyncio
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benchmarks.gray import snapshots
from benchmarks.gray.failures import Goal, Outcome, judge_failures, measure_fault, print_failures
from benchmarks.gray.faults import FAULTS, HEALTHY, Fault
from benchmarks.gray.site import Tools
from benchmarks.gray.systems import WRITE_ERRORS, zoned
from benchmarks.gray.zones import print_zones
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.peers.__main__ import compile_load
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.peer import Readable
from benchmarks.peers.ritornello import Ritornello
from benchmarks.programs import SystemFailed
from benchmarks.status import FAILED_STATUS, MISSED_STATUS
from ritornello_api.dev import DevError

PARTS = ("zones", "failures", "snapshot")
VERDICTS = {True: "met", False: "NOT MET", None: "unknown"}


class Run:
    """The parts of the benchmark. Each prints its tables."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self._options = options
        self._directory = directory
        self._tools = Tools(directory)
        self._kinds: list[type[Readable]] = [Ritornello]
        if Etcd.is_missing():
            print("Leaving out etcd: it is missing", file=sys.stderr)
        elif not options.without_etcd:
            self._kinds.append(Etcd)

    async def run(self) -> list[Goal]:
        print(", ".join(f"{kind.name} {kind.version()}" for kind in self._kinds))
        round_trip_s, fsync_s = self._tools.calibrate()
        print(f"Measured: round trip {round_trip_s * 1e3:.2f} ms, fsync {fsync_s * 1e3:.2f} ms")

        goals = []
        if "zones" in self._options.parts:
            await self._load_zones()
        if "failures" in self._options.parts:
            goals += await self._cause_failures()
        if "snapshot" in self._options.parts:
            goals += await self._send_snapshots()
        return goals

    async def _load_zones(self) -> None:
        program = compile_load(self._directory)
        async with AsyncExitStack() as stack:
            systems = [
                await stack.enter_async_context(zoned(kind, self._tools, self._directory))
                for kind in self._kinds
            ]
            await print_zones(program, systems, self._options.rounds, self._options.seconds / 8)

    async def _cause_failures(self) -> list[Goal]:
        chosen = [fault for fault in FAULTS if fault.name in self._options.faults]
        outcomes: dict[Fault, dict[str, Outcome]] = {fault: {} for fault in (HEALTHY, *chosen)}
        for fault, by_system in outcomes.items():
            for kind in self._kinds:
                async with zoned(kind, self._tools, self._directory) as system:
                    by_system[kind.name] = await measure_fault(system, fault, self._options.seconds)
        print_failures(outcomes)
        return judge_failures(outcomes)

    async def _send_snapshots(self) -> list[Goal]:
        builds = {Ritornello.name: sys.executable}
        if self._options.baseline:
            builds[snapshots.BASELINE] = self._options.baseline
        transfers: dict[str, list[snapshots.Transfer]] = {build: [] for build in builds}
        for _ in range(self._options.rounds):
            for build, python in builds.items():
                make = partial(Ritornello, python=python, flags=snapshots.FLAGS)
                async with zoned(make, self._tools, self._directory) as system:
                    transfer = await snapshots.measure_snapshot(system, self._options.megabytes)
                transfers[build].append(transfer)
        snapshots.print_snapshots(transfers)
        return snapshots.judge_snapshots(transfers)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.gray",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = [fault.name for fault in FAULTS]
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS, help="(default: all)")
    add("--faults", nargs="+", choices=names, default=names, help="(default: all)")
    add("--seconds", type=float, default=8.0, help="of a fault; a burst gets an 8th (default: 8)")
    add("--rounds", type=int, default=3, help="of each burst and snapshot (default: 3)")
    add("--megabytes", type=int, default=64, help="of state in the snapshot (default: 64)")
    add("--baseline", metavar="PYTHON", help="an interpreter that has release 0.10.0")
    add("--without-etcd", action="store_true", help="measure only Ritornello")
    add("--directory", type=Path, help="directory for all data, on a fast disk")

    options = parser.parse_args()
    if options.seconds <= 0 or options.rounds < 1 or options.megabytes < 8:
        parser.error("some time, at least 1 round, and at least 8 megabytes are needed")
    if options.baseline and not shutil.which(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not a program")
    return options


def main() -> int:
    options = parse_options()
    directory = Path(tempfile.mkdtemp(prefix="ritornello-bench-", dir=options.directory)).resolve()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop all programs, as with Ctrl-C
    print(describe(directory))
    try:
        goals = asyncio.run(Run(options, directory).run())
    except (SystemFailed, DevError, OSError, subprocess.SubprocessError, *WRITE_ERRORS) as error:
        print(f"error: {error}", file=sys.stderr)
        return FAILED_STATUS
    except KeyboardInterrupt:
        return 130
    finally:
        shutil.rmtree(directory, ignore_errors=True)

    if goals:
        print(head("Goal", "Measured", "Result"))
        print("\n".join(row(goal.text, goal.measured, VERDICTS[goal.is_met]) for goal in goals))
    return MISSED_STATUS if any(goal.is_met is False for goal in goals) else 0


if __name__ == "__main__":
    sys.exit(main())
