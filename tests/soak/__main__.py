# ruff: noqa: T201 - a program of its own: it prints its result
"""Run three nodes and three workers with the default settings, under load and kills.

It fails if a call fails, if something acknowledged is lost, or if memory, files or disk grow.
"""

import argparse
import asyncio
import json
import logging
import shutil
import sys
import tempfile
import time
from pathlib import Path
from random import Random, SystemRandom

import ritornello
from tests.soak.functions import EFFECTS, Functions
from tests.soak.growth import Sample, growths, measure
from tests.soak.load import Load, lost_steps
from tests.soak.processes import SPARED_NODE, Processes, running

_CALM_S = 15  # between kills
# In a shorter or lighter soak, caches and the nodes' list of events are still filling.
_JUDGED_MINUTES, _JUDGED_RUNS = 15, 60_000
_PROBLEMS_SHOWN = 20


async def watch(
    processes: Processes, load: Load, duration_s: float, random: Random
) -> list[Sample]:
    """Measure and kill in turns, until the time is over or something fails."""
    samples = []
    begun_s = time.monotonic()
    while not load.problems and time.monotonic() + _CALM_S < begun_s + duration_s:
        await asyncio.sleep(_CALM_S)
        if any(processes.exited()):
            break
        samples.append(sample := await measure(processes))
        with (processes.cluster.directory / "samples.jsonl").open("a") as file:
            print(json.dumps(sample), file=file)
        print(
            f"{(time.monotonic() - begun_s) / 60:4.1f} min: {sample['ended']:.0f} runs have ended; "
            f"state {sample['cluster state MiB']:.1f} MiB, "
            f"{SPARED_NODE} {sample[f'{SPARED_NODE} memory MiB']:.1f} MiB",
            flush=True,
        )
        await processes.disturb(random)
    return samples


async def soak(folder: Path, minutes: float, rate: float, seed: int) -> list[str]:
    """Returns the problems."""
    async with running(folder) as processes:
        load = Load(Functions(ritornello.App(processes.cluster.urls)))
        async with asyncio.TaskGroup() as tasks:
            loading = tasks.create_task(load.run(minutes * 60, rate))
            samples = await watch(processes, load, minutes * 60, Random(seed))
            if load.problems or any(processes.exited()):
                loading.cancel()
        problems = [f"{one} exited unexpectedly" for one in processes.exited()]
    problems += [*load.problems, *lost_steps(load.tokens, (folder / EFFECTS).read_text())]
    faults = ", ".join(f"{name}: {count}" for name, count in sorted(processes.faults.items()))
    print(f"{load.checked} runs were checked; {faults}")
    if problems:
        return problems

    found = list(growths(samples))
    print(f"{'':<22}{'middle':>9}{'end':>9}{'limit':>9}")
    for one in found:
        print(f"{one.name:<22}{one.before:9.1f}{one.after:9.1f}{one.limit:9.1f}")
    if minutes < _JUDGED_MINUTES or load.checked < _JUDGED_RUNS:
        print(f"NOT TESTED: growth, which needs {_JUDGED_MINUTES} minutes and {_JUDGED_RUNS} runs")
        return []
    return [f"{one.name} has grown beyond its limit" for one in found if one.is_too_large]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="default 30")
    parser.add_argument("--rate", type=float, default=100, help="runs a second (default 100)")
    parser.add_argument(
        "--seed", type=int, default=SystemRandom().randrange(2**32), help="for the order of kills"
    )
    arguments = parser.parse_args()
    if min(arguments.minutes, arguments.rate) < 1:
        parser.error("--minutes and --rate must be at least 1")
    folder = Path(tempfile.mkdtemp(prefix="ritornello-soak-"))
    (folder / EFFECTS).touch()
    logging.basicConfig(filename=folder / "log.txt", format="load %(asctime)s %(message)s")
    print(f"Seed {arguments.seed}. After a failure, data, log and samples stay in {folder}")
    problems = asyncio.run(soak(folder, arguments.minutes, arguments.rate, arguments.seed))
    if problems:
        print(*problems[:_PROBLEMS_SHOWN], f"FAILED. Problems: {len(problems)}", sep="\n")
        return 1
    shutil.rmtree(folder)
    print("Passed: no call has failed, and nothing was lost")
    return 0


sys.exit(main())
