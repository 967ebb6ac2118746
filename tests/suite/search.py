# ruff: noqa: T201 - a program of its own: it prints its progress
"""Look for faults with new seeds: `make search`.

It runs the searches in turn, until the time is up. A failure prints the command that repeats it.
Turn each finding into a test with a fixed seed, or into a smaller test.
"""

import argparse
import os
import shlex
import subprocess
import sys
import time
from itertools import cycle
from random import SystemRandom

_SEED_MAX = 2**31
_TESTS = "TEST_PROFILE=long TEST_SEED={seed} {python} -m tests.suite --timeout=3600"

# Each takes up to about a quarter of an hour.
SEARCHES = {
    "simulation": "{python} -m tests.simulation --first {seed} --seeds 300",
    "functions": "{python} -m tests.sdk.functions.generator --first {seed} --seeds 2000",
    "hypothesis": f"{_TESTS} -m hypothesis",
    "rollouts": "{python} -m tests.sdk.functions.generator.rollouts --first {seed} --seeds 20",
    "schedules": "{python} -m tests.sdk.functions.generator.deployments --first {seed} --seeds 200",
    "kills": "{python} -m tests.crash --seed {seed} --steps 50",
    "models": f"{_TESTS} --tier=long tests/state tests/cluster/storage tests/api/operators",
    "undo": f"{_TESTS} --tier=long tests/sdk/functions/test_undo.py",
    "workers": f"{_TESTS} --tier=long tests/sdk/cli/test_crossing.py",
    "slots": f"{_TESTS} tests/sdk/transport/test_prefetch_generator.py",
    "prefetch": f"{_TESTS} tests/sdk/workers/test_crossed_faults.py",
    "disks": f"{_TESTS} -n0 --tier=long tests/crash -k 'power or disks'",
    "data": f"{_TESTS} -m data",
    "outbox": "{python} -m tests.sdk.outbox.generator --first {seed} --seeds 10",
    "clusters": "{python} -m tests.sdk.outbox.generator --first {seed} --seeds 10 --clusters 2",
}


def search(searches: dict[str, str], minutes: float) -> list[str]:
    """Returns the commands that have failed. The last search can end after the time is up."""
    end_s = time.monotonic() + 60 * minutes
    python = shlex.quote(os.path.relpath(sys.executable))
    failed = []
    for name, template in cycle(searches.items()):
        command = template.format(python=python, seed=SystemRandom().randrange(1, _SEED_MAX))
        print(f"== {name}: {command}", flush=True)
        if subprocess.call(command, shell=True):  # noqa: S602 - our own command
            failed.append(command)
        if time.monotonic() >= end_s:
            break
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suite.search", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="default 60")
    parser.add_argument("--only", choices=SEARCHES, help="run only this search")
    said = parser.parse_args()
    searches = SEARCHES if said.only is None else {said.only: SEARCHES[said.only]}
    failed = search(searches, said.minutes)
    print(*(f"FAILED: {one}" for one in failed), f"Searches that failed: {len(failed)}", sep="\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
