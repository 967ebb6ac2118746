# ruff: noqa: T201 - a program of its own: it prints its progress
"""Run the parts of `make test-release` that have not passed at this commit.

`.ci/untested` names the parts whose earlier pass still counts. Other parts that have passed at
another commit come last. A failure does not stop the other parts. The exit status is 0 only if each
chosen part has a pass that counts.
"""

import argparse
import json
import os
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from enum import StrEnum
from fnmatch import fnmatchcase
from pathlib import Path

FOLDER = ".test-release"  # a record and a log for each part
_INTERRUPTED = 130  # the exit status after Ctrl-C
_PRELUDE = f"trap 'exit {_INTERRUPTED}' INT; source .ci/machine.sh; prepare_release\n"
# With these variables, a part tests less than it should.
_SHORTCUTS = ("KUBE_REUSE", "MYPYC_OPT_LEVEL", "ONLY", "PYTEST_ADDOPTS", "TEST_SEED")
_LAST_LINES = 30


@dataclass(frozen=True, slots=True)
class Lane:
    """Parts that run one after the other."""

    scripts: dict[str, str]  # by the names of their parts
    nice: int = 0


Stage = list[Lane]  # these lanes run at the same time


def scripts_of(stages: list[Stage]) -> dict[str, str]:
    lanes = [lane for stage in stages for lane in stage]
    return {name: script for lane in lanes for name, script in lane.scripts.items()}


class Status(StrEnum):
    """In the order in which the parts are run."""

    FAILED = "failed"
    NOT_RUN = "not run"
    SHORTENED = "passed with a shortcut"
    OLDER = "passed at another commit"
    UNCHANGED = "unchanged since a pass"
    PASSED = "passed"


_TESTED = (Status.UNCHANGED, Status.PASSED)


@dataclass(frozen=True, slots=True)
class Record:
    """The last complete run of a part."""

    commit: str
    has_passed: bool
    minutes: int
    shortcuts: list[str]


class Checkout:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / FOLDER
        self.commit = self._git("rev-parse", "HEAD")
        command = [root / ".ci/untested", "--unchanged"]
        self._unchanged_patterns = subprocess.check_output(command, text=True).split()  # noqa: S603

    def _git(self, *arguments: str) -> str:
        command = ["git", "-C", self.root, *arguments]
        return subprocess.check_output(command, text=True).strip()  # noqa: S603

    def has_changed(self) -> bool:
        has_moved = self._git("rev-parse", "HEAD") != self.commit
        return has_moved or bool(self._git("status", "--porcelain"))

    def record(self, name: str) -> Record | None:
        path = self.folder / f"{name}.json"
        return Record(**json.loads(path.read_text())) if path.exists() else None

    def save(self, name: str, record: Record) -> None:
        unfinished = self.folder / f"{name}.new"
        unfinished.write_text(json.dumps(asdict(record)))
        unfinished.replace(self.folder / f"{name}.json")

    def status(self, name: str) -> Status:
        recorded = self._recorded_status(name)
        # An earlier pass must not hide a failure.
        if recorded in {Status.FAILED, Status.PASSED}:
            return recorded
        is_unchanged = any(fnmatchcase(name, pattern) for pattern in self._unchanged_patterns)
        return Status.UNCHANGED if is_unchanged else recorded

    def has_tested(self, names: list[str]) -> bool:
        return all(self.status(name) in _TESTED for name in names)

    def _recorded_status(self, name: str) -> Status:
        record = self.record(name)
        if record is None:
            return Status.NOT_RUN
        if not record.has_passed:
            return Status.FAILED
        if record.commit != self.commit:
            return Status.OLDER
        return Status.SHORTENED if record.shortcuts else Status.PASSED


def run(checkout: Checkout, name: str, script: str, nice: int = 0) -> Record:
    checkout.folder.mkdir(exist_ok=True)
    log = checkout.folder / f"{name}.log"
    print(f"{time.strftime('%H:%M')} {name}: running, see {log}", flush=True)
    begun_s = time.monotonic()
    with log.open("wb") as output:
        done = subprocess.run(  # noqa: S603 - our own script
            ["nice", f"-n{nice}", "bash", "-euo", "pipefail", "-c", _PRELUDE + script],  # noqa: S607
            cwd=checkout.root,
            # Flags of the calling make, such as -i, would hide failures.
            env={**os.environ, "MAKEFLAGS": "", "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            check=False,
        )
    if done.returncode == _INTERRUPTED:
        raise KeyboardInterrupt  # Python raises it only in the main thread
    lines = log.read_text(errors="replace").splitlines()
    warnings = [one for one in lines if one.startswith(("FLAKY:", "NOT TESTED:"))]
    for line in lines[-_LAST_LINES:] if done.returncode else warnings:
        print(line)
    print(f"{time.strftime('%H:%M')} {name}: {'FAILED' if done.returncode else 'passed'}")
    shortcuts = [f"{one}={os.environ[one]}" for one in _SHORTCUTS if os.environ.get(one)]
    minutes = round((time.monotonic() - begun_s) / 60)
    return Record(checkout.commit, not done.returncode, minutes, shortcuts)


def run_lane(checkout: Checkout, lane: Lane, names: list[str]) -> None:
    for name in [one for one in names if one in lane.scripts]:
        if checkout.has_changed():
            return
        record = run(checkout, name, lane.scripts[name], lane.nice)
        if checkout.has_changed():
            print(f"The checkout has changed meanwhile, so {name} is not recorded.")
            return
        checkout.save(name, record)


def run_all(checkout: Checkout, stages: list[Stage], names: list[str]) -> None:
    with ThreadPoolExecutor() as pool:
        for stage in stages:
            for running in [pool.submit(run_lane, checkout, lane, names) for lane in stage]:
                running.result()


def summarize(checkout: Checkout, names: list[str]) -> None:
    for name in names:
        line = f"{name:<18}{checkout.status(name):<26}"
        if record := checkout.record(name):
            line += f"{record.commit[:8]} {record.minutes:>3} min  {' '.join(record.shortcuts)}"
        print(line.rstrip())
    counts = Counter(map(checkout.status, names))
    found = ", ".join(f"{counts[one]} {one}" for one in reversed(Status) if counts[one])
    verdict = "is fully tested" if checkout.has_tested(names) else "is NOT fully tested"
    print(f"Commit {checkout.commit[:8]} {verdict}: {found}.")
    if checkout.has_changed():
        print("The checkout differs from this commit. No part has tested these changes.")


def main(words: list[str], stages: list[Stage], root: Path) -> int:
    parser = argparse.ArgumentParser(prog=".ci/release", description=__doc__)
    parser.add_argument(
        "parts", nargs="*", help="names, or patterns such as 'lowest-*'; default all"
    )
    how = parser.add_mutually_exclusive_group()
    how.add_argument("--list", action="store_true", help="show all parts, and run nothing")
    how.add_argument("--missing", action="store_true", help="skip parts that passed at any commit")
    how.add_argument("--again", action="store_true", help="also run parts that have passed")
    arguments = parser.parse_intermixed_args(words)
    checkout, parts = Checkout(root), [*scripts_of(stages)]
    if arguments.list:
        summarize(checkout, parts)
        return 0

    chosen: list[str] = []
    for pattern in " ".join(arguments.parts).replace(",", " ").split() or ["*"]:
        found = [one for one in parts if fnmatchcase(one, pattern)]
        if not found:
            parser.error(f"there is no part '{pattern}'; choose from: {' '.join(parts)}")
        chosen += [one for one in found if one not in chosen]
    if checkout.has_changed():
        parser.error("results are recorded for a commit; commit or stash your changes")
    due = [one for one in Status if arguments.again or one not in _TESTED]
    if arguments.missing:
        due = [Status.FAILED, Status.NOT_RUN]
    rounds = [[one for one in chosen if checkout.status(one) is status] for status in due]

    try:
        # Each part prepares the machine, but two must not install at the same time.
        if any(rounds) and not run(checkout, "preparing", "").has_passed:
            return 1
        for names in rounds:
            run_all(checkout, stages, names)
    except KeyboardInterrupt:
        return _INTERRUPTED
    finally:
        summarize(checkout, parts)
    if checkout.has_changed():
        return 1
    return 0 if checkout.has_tested(chosen) else 1
