# ruff: noqa: T201 - a program of its own: it prints its result
"""Run tests on all cores, and report what they cost. Other arguments go to pytest."""

import argparse
import resource
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.suite.costs import BUDGET_S, EXCESS_MAX, Scale, costliest
from tests.suite.results import Results, cpu_s

_FLAKY_MAX = 10  # more failures are no chance


def _pytest(*arguments: str) -> tuple[int, Results]:
    with TemporaryDirectory() as folder:
        path = Path(folder, "results.json")
        command = [sys.executable, "-m", "pytest", f"--results={path}", *arguments]
        status = subprocess.call(command)  # noqa: S603 - our own command
        return status, Results.read(path) if path.exists() else Results()


def _passing_alone(failed: list[str], arguments: list[str]) -> list[str]:
    """Run the failed live tests once more, one at a time. Returns the tests that pass."""
    if len(failed) > _FLAKY_MAX:
        return []
    print("\nTrying the failed live tests once more, alone", flush=True)
    _, results = _pytest(*arguments, "--numprocesses=0", "--last-failed", "-m", "live")
    return [one for one in failed if one in results.passed]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suite", description=__doc__, allow_abbrev=False
    )
    parser.add_argument(
        "--budget", action="store_true", help="fail if a quarter over the budget of `make test`"
    )
    parser.add_argument(
        "--second-try", action="store_true", help="try a failed live test once more, alone"
    )
    parser.add_argument(
        "--complete", action="store_true", help="fail if the machine lacks what a test needs"
    )
    return parser


def main(words: list[str]) -> int:
    said, arguments = _parser().parse_known_args(words)
    if not said.second_try:
        return _run(said, arguments)
    # The second try reads the failures from pytest's cache, so no other run may write to it.
    with TemporaryDirectory() as cache:
        return _run(said, ["-o", f"cache_dir={cache}", *arguments])


def _run(said: argparse.Namespace, arguments: list[str]) -> int:
    begun_s, before_s = time.monotonic(), cpu_s(resource.RUSAGE_CHILDREN)
    if [one for one in arguments if one.startswith("--tier")] == ["--tier=quick"]:
        arguments = ["-pno:schemathesis", *arguments]  # no quick test needs this slow import
    with Scale() as scale:
        status, results = _pytest("--numprocesses=auto", *arguments)
    used_s = cpu_s(resource.RUSAGE_CHILDREN) - before_s
    scaled_s = used_s * scale.factor
    elapsed_s = time.monotonic() - begun_s

    flaky = []
    if said.second_try and status == pytest.ExitCode.TESTS_FAILED and results.failed:
        flaky = _passing_alone(results.failed, arguments)
        if flaky == results.failed:
            status = pytest.ExitCode.OK

    print("\nThe files that cost most, in scaled CPU time:")
    print(*costliest(results.cpu_s, scale.factor), sep="\n")
    print(f"CPU time: {scaled_s:.0f} s scaled, {used_s:.0f} s here. Elapsed: {elapsed_s:.0f} s.")
    for test in flaky:
        print(f"FLAKY: {test} passed only alone. Find out why: load has shown real faults.")
    for reason, count in sorted(results.lacking.items()):
        print(f"NOT TESTED: {count} of the tests, because {reason}")

    problems = []
    if said.complete and results.lacking:
        problems.append("some tests could not run")
    if said.budget:
        print(f"That is {scaled_s / BUDGET_S:.0%} of the budget of {BUDGET_S} s.")
        if scaled_s > BUDGET_S * (1 + EXCESS_MAX):
            problems.append("the tests are over their budget: see tests/suite/costs.py")
    for one in problems:
        print(f"FAILED: {one}")
    return status or len(problems)
