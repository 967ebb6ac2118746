"""Compares Python workers and readers with those of other systems: `python -m benchmarks.workers`.

Each system has three nodes and one client process. They all run at the same time, and are loaded in
turns, in short bursts. A speedup is the median ratio of bursts from the same round, with its
standard error. Above 1, Ritornello is faster. docs/performance.md says what each system guarantees.
The error is that of one start of the nodes, so repeat a run before you trust a small difference.

Against the hand-written loops for Redis and NATS, Ritornello runs a bare `Worker`. With prefetch,
the loops appear twice: they fetch their concurrency, or as many jobs as Ritornello prefetches.

Against complete libraries, Ritornello runs an `@app.handler` with a typed payload. Oban, PgQueuer
and Procrastinate share a PostgreSQL primary with two standbys and quorum commit. Dramatiq, taskiq
and SAQ share the Redis. Each module `on_NAME` describes the setup of one.

Workers start on a full queue, and are timed between two calls of their handlers. One that reads
ahead is timed for at least eight fetches (two if handlers sleep), whatever `--seconds` says.

A system is skipped if its server or client is not installed. The exit status is 1 if a job was lost
or repeated, if a standby left the quorum, or if a program failed.
"""

import argparse
import asyncio
import shutil
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.peers.__main__ import PEERS
from benchmarks.peers.peer import Peer
from benchmarks.peers.ritornello import Ritornello
from benchmarks.programs import SystemFailed
from benchmarks.ratios import describe_ratios
from benchmarks.status import FAILED_STATUS
from benchmarks.workers.loads import LIBRARIES, LOADS, REMOVING, Load
from benchmarks.workers.measuring import ROOT, System, compare
from benchmarks.workers.quorum import Quorum

HEAD = ("Load", "System", "Throughput or latency", "Ritornello's speedup")

_PACKAGES = {"redis": ("redis", "hiredis"), "nats": ("nats",), "etcd": ("aetcd",)}
_FIND_BUILD = """
from importlib.util import find_spec
import ritornello
print("client", ritornello.__file__, "and server", find_spec("ritornello_state.tables").origin)
"""


def _find_build(python: str) -> str:
    """The files that an interpreter imports, in the directory and environment of the clients."""
    command = [python, "-c", _FIND_BUILD]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise SystemFailed(f"{python} needs Ritornello's client and server:\n{done.stderr}")
    return done.stdout.strip()


def choose_builds(baseline: str | None, directory: Path) -> list[System]:
    ours = System(Ritornello.name, Ritornello(directory / "ritornello"))
    if baseline is None:
        return [ours]
    our_files = _find_build(sys.executable)
    baseline_files = _find_build(baseline)
    print(f"Ritornello: {our_files}\nBaseline: {baseline_files}")
    if our_files == baseline_files:
        print("Both are the same build. Unless you want to measure the noise, check PYTHONPATH.")
    return [ours, System("Baseline", Ritornello(directory / "baseline", baseline), baseline)]


def _is_installed(name: str, kind: type[Peer | Quorum], packages: tuple[str, ...]) -> bool:
    """Whether a system's server and client are installed. If not, print how to get them."""
    if kind.is_missing():
        fix = f"put {kind.program} on PATH"
    elif not all(map(find_spec, packages)):
        fix = "pip install -r benchmarks/workers/requirements.txt"
    else:
        return True
    print(f"Skipping {name}: {fix}", file=sys.stderr)
    return False


def choose_peers(names: list[str], loads: list[Load], directory: Path) -> list[System]:
    wanted = {name for load in loads for name in load.peers if name in names}
    wanted_with_prefetch = {name for load in loads if load.prefetch for name in load.peers}
    servers: dict[type, Peer | Quorum] = {kind: kind(directory / kind.module) for kind in PEERS}
    servers[Quorum] = Quorum(directory / "postgres")

    systems = []
    for kind in PEERS:
        if kind.module in wanted and _is_installed(kind.name, kind, _PACKAGES[kind.module]):
            print(kind.name, kind.version())
            system = partial(System, peer=servers[kind], client=kind.module)
            systems.append(system(kind.name))
            if kind.module in wanted_with_prefetch:
                systems.append(system(f"{kind.name}, equal fetch size", has_equal_fetch=True))
    for name, module, library_servers, packages in LIBRARIES:
        if module in wanted and _is_installed(name, library_servers, packages):
            print(name, version(packages[0]))
            systems.append(System(name, servers[library_servers], client=module))
    return systems


def print_rows(load: Load, times_s: dict[System, list[float]], ours: System) -> None:
    for system, bursts_s in times_s.items():
        median_s = median(bursts_s)
        figure = f"{median_s * 1000:.2f} ms" if load.is_latency else f"{1 / median_s:,.0f}/s"
        ratios = [their_s / our_s for their_s, our_s in zip(bursts_s, times_s[ours], strict=True)]
        speedup = "" if system is ours else describe_ratios(ratios)
        print(row(load.title, system.name, figure, speedup), flush=True)


async def run(options: argparse.Namespace, directory: Path) -> None:
    loads = [load for load in LOADS if load.name in options.loads]
    systems = choose_builds(options.baseline, directory)
    systems += choose_peers(options.only, loads, directory)
    if any(REMOVING in load.peers for load in loads):
        nodes = systems[0].peer
        systems.append(
            System("Ritornello, no result", nodes, client=REMOVING, has_equal_fetch=True)
        )
    async with AsyncExitStack() as stack:
        for system in systems:
            await system.start(stack, options.loop)
        print(head(*HEAD))
        for load in loads:
            times_s = await compare(systems, load, options.bursts, options.seconds)
            print_rows(load, times_s, ours=systems[0])


def _find_interpreter(text: str) -> str:
    path = shutil.which(Path(text).expanduser())
    if path is None:
        raise argparse.ArgumentTypeError(f"{text} is not a program; use VENV/bin/python")
    return str(Path(path).absolute())  # resolving the link would leave its virtual environment


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    loads = [load.name for load in LOADS]
    systems = [kind.module for kind in PEERS] + [library.module for library in LIBRARIES]
    add(
        "--loads",
        nargs="+",
        action="extend",
        choices=loads,
        metavar="LOAD",
        help=f"{', '.join(loads)} (default: all)",
    )
    add(
        "--only",
        nargs="+",
        action="extend",
        type=str.lower,
        choices=systems,
        help="systems to measure; Ritornello and the baseline always run (default: all)",
    )
    add(
        "--baseline",
        type=_find_interpreter,
        metavar="PYTHON",
        help="an interpreter that has another build of Ritornello's server and client",
    )
    add(
        "--loop",
        choices=("uvloop", "asyncio"),
        default="uvloop",
        help="the event loop of all clients (default: uvloop)",
    )
    add("--bursts", type=int, default=12, help="bursts of each load and system (default: 12)")
    add("--seconds", type=float, default=0.2, help="duration of a burst (default: 0.2)")
    add("--directory", type=Path, help="directory for all data, on a real disk")

    options = parser.parse_args()
    options.loads = options.loads or loads
    options.only = options.only or systems
    for name in ("bursts", "seconds"):
        if getattr(options, name) <= 0:
            parser.error(f"--{name} must be above 0")
    return options


def main() -> int:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop all programs, as with Ctrl-C
    try:
        with TemporaryDirectory(prefix="ritornello-bench-", dir=options.directory) as name:
            directory = Path(name).resolve()
            directory.chmod(0o711)  # PostgreSQL may run as another user
            print(describe(directory))
            asyncio.run(run(options, directory))
    except (SystemFailed, OSError, subprocess.SubprocessError) as error:
        print(error, file=sys.stderr)
        return FAILED_STATUS
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
