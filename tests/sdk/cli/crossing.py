"""Crosses the options of `ritornello run` with those of functions and tasks.

A case has runs of `job`, whose order must be that of a plain worker. One of them may hold its
worker until the test has stopped, killed or reloaded it. A run of `stuck` fails in each attempt.
All pauses last an hour, and the test ends them when no other run can begin. So the order does not
depend on the machine's speed.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from importlib.metadata import version
from pathlib import Path
from random import Random
from typing import NamedTuple
from urllib.request import urlopen

import pytest

from ritornello.sync import Client
from tests.api.servers import in_a_thread, server
from tests.api.telemetry.scrapes import parsed
from tests.support.waiting import PATIENCE_S, until_sync

VICTIM = "waits"


class Job(NamedTuple):
    deed: str = "returns"  # in its first attempt: returns, fails, later, waits
    priority: int = 0  # lower numbers first
    group: str = ""


@dataclass(frozen=True)
class Case:
    jobs: list[Job]
    style: str = "def"  # of `job`: def or async
    other_style: str = "def"  # of `stuck`
    is_task: bool = False
    limits: dict[str, int] = field(default_factory=dict)  # options of `job`
    stuck: str = ""  # what its run does, if there is one: raises, hangs, dies
    attempts: int = 1  # of `stuck`
    concurrency: int = 1
    processes: int = 1
    options: str = ""  # further ones
    upset: str = ""  # while the victim waits: stop, no grace, second signal, kill, reload


def generated(seed: int) -> Case:
    chance = Random(seed)
    pick = chance.choice
    is_task = chance.random() < 0.3
    options = pick(["", "", "--isolate", "--isolate --max-runs 1", "--isolate --max-runs 2"])
    concurrency = 1 if options else pick([1, 1, 3])
    may_die = concurrency == 1  # otherwise, harmless runs fail too
    upset = pick(["", "stop", "no grace", "second signal", "reload", *["kill"] * may_die])
    chosen = "--queue default,other" if is_task else "--function job,stuck"
    options += " " + pick(["", chosen, "--reload", "--grace 20"])
    deeds = ["returns", "returns", "returns", "fails", "later"]
    names = ("take_turns", "in_order", "max_active", "max_active_per_group")
    limits = {one: 1 for one in names if chance.random() < 0.4}
    alone = "c" if is_task or "in_order" in limits else ""  # these runs need a group
    jobs = [Job(pick(deeds), pick([0, 0, 1]), pick(["a", "a", "b", alone])) for _ in range(6)]
    if upset:
        jobs.insert(chance.randrange(4), Job(VICTIM, pick([0, 1]), pick([alone, alone, "a"])))
    return Case(
        jobs,
        style=pick(["def", "async"]),
        other_style=pick(["def", "async"]),
        is_task=is_task,
        limits=limits,
        stuck=pick(["", "raises", "hangs", *["dies"] * may_die]),
        attempts=pick([1, 2]),
        concurrency=concurrency,
        processes=pick([1, 1, 2]),
        options=options + {"reload": " --reload", "no grace": " --grace 0"}.get(upset, ""),
        upset=upset,
    )


class Begin(NamedTuple):
    """A call of a function, as it has noted it."""

    number: int  # in `Case.jobs`; -1 for the run of `stuck`
    attempt: int
    pid: int


class Trial:
    """A case, done by its workers with a server of its own."""

    def __init__(self, case: Case, folder: Path) -> None:
        self.case, self._folder = case, folder
        folder.mkdir()
        (folder / "case.json").write_text(json.dumps(asdict(case)))
        (folder / "shop.py").write_text(Path(__file__).with_name("crossing_shop.py").read_text())
        (folder / "begins").touch()
        self._job, self._stuck = "job", "stuck"
        if case.is_task:
            self._job = "async_" * (case.style == "async") + "tasks.default"
            self._stuck = "async_" * (case.other_style == "async") + "tasks.other"
        self.pauses = 0  # of the run of `stuck`
        with in_a_thread(server(folder / "node")) as node, Client(node.url) as client:
            self._url, self._client = node.url, client
            assert self._python("-c", "import shop; shop.start()").wait(PATIENCE_S) == 0, self.log
            if case.is_task and case.limits:
                client.set_policy(self._job, **case.limits)
            self._work()
            self.views = self._views(self._job)
            self.runs = [
                json.loads(self._get(f"/v1/runs/{one.id}"))
                for one in self.views + self._views(self._stuck)
            ]
            self.outcomes: Counter[str] = Counter()
            for (name, labels), count in parsed(self._get("/metrics")).samples.items():
                if name == "ritornello_function_attempts_total":
                    self.outcomes[dict(labels)["outcome"]] += count

    @property
    def begins(self) -> list[Begin]:
        lines = (self._folder / "begins").read_text().splitlines()
        return [Begin(*map(int, one.split())) for one in lines]

    @property
    def log(self) -> str:
        return (self._folder / "log").read_text()

    def _get(self, path: str) -> str:
        with urlopen(self._url + path) as answer:  # noqa: S310 - our own server
            return answer.read().decode()

    def _python(self, *words: str) -> subprocess.Popen[bytes]:
        with (self._folder / "log").open("ab") as log:
            return subprocess.Popen(  # noqa: S603 - our own program
                [sys.executable, *words],
                cwd=self._folder,
                env={**os.environ, "RITORNELLO_URL": self._url},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _views(self, function: str) -> list:
        return sorted(self._client.list(function), key=lambda one: one.id)

    def _work(self) -> None:
        """Keep a worker running, as a platform does, until all runs have ended."""
        case = self.case
        places = f"--concurrency {case.concurrency} --processes {case.processes}"
        words = f"-m ritornello run shop:app {places} {case.options}".split()
        worker = self._python(*words)
        end_s = time.monotonic() + 2 * PATIENCE_S
        try:
            while [one for one in (self._job, self._stuck) if self._goes_on(one)]:
                assert time.monotonic() < end_s, self.log
                waiting = [one for one in self.begins if _is_victim(case, one.number)]
                if waiting and not (self._folder / "go").exists():
                    self._upset(worker, waiting[0])
                if worker.poll() is not None:
                    worker = self._python(*words)
                time.sleep(0.1)
        finally:
            (self._folder / "go").touch()
            worker.terminate()
            with suppress(subprocess.TimeoutExpired):
                worker.wait(PATIENCE_S)
            worker.kill()

    def _goes_on(self, function: str) -> bool:
        """Whether a run has not ended. Ends the pauses if no run can begin."""
        views = [one for one in self._views(function) if one.phase not in {"done", "parked"}]
        paused = [one for one in views if one.phase == "stored"]
        held_up = {one.group for one in paused if one.group and "in_order" in self.case.limits}
        if paused and all(one in paused or one.group in held_up for one in views):
            self.pauses += function == self._stuck
            with self._client.txn() as txn:  # so that all are due at the same time
                for one in paused:
                    txn.store(one.id, 0)
        return bool(views)

    def _upset(self, worker: subprocess.Popen[bytes], victim: Begin) -> None:
        match self.case.upset:
            case "kill":
                os.kill(victim.pid, signal.SIGKILL)
            case "reload":
                (self._folder / "shop.py").touch()
            case upset:
                worker.terminate()
                until_sync(lambda: "waiting up to" in self.log or worker.poll() is not None)
                if upset == "second signal":
                    time.sleep(0.2)  # signals in quick succession count as one
                    worker.terminate()
        if self.case.upset != "stop":
            number = victim.number
            until_sync(lambda: self._views(self._job)[number].history)
        (self._folder / "go").touch()


def _is_victim(case: Case, number: int) -> bool:
    return number >= 0 and case.jobs[number].deed == VICTIM


def check(case: Case, folder: Path) -> None:
    if case.is_task and version("django").startswith("5."):
        pytest.skip("needs Django 6")
    trial = Trial(case, folder / "case")
    print(case, trial.begins, trial.log, sep="\n")  # noqa: T201 - shown after a failure
    _check_counts(trial)
    order = [one.number for one in trial.begins if one.number >= 0]
    if "in_order" in case.limits:
        for group in {one.group for one in case.jobs} - {""}:
            numbers = [one for one in order if case.jobs[one].group == group]
            assert numbers == sorted(numbers), f"the group {group} is out of order"
    is_alone = case.concurrency * case.processes == 1
    if case.upset and not is_alone:
        return  # a run may be on its way to a free place when the worker stops
    for job, view in zip(case.jobs, trial.views, strict=True):
        causes = [one.cause for one in view.history]
        assert job.deed == VICTIM or "shutdown" not in causes, "a run was taken, and not begun"
    if is_alone or "max_active" in case.limits:
        _check_order(case, order, folder / "plain")


def _check_counts(trial: Trial) -> None:
    """Each failure counts once. A run that is given back counts no attempt."""
    case = trial.case
    failing = {"fails", VICTIM} if case.upset == "kill" else {"fails"}
    failures = [int(one.deed in failing) for one in case.jobs]
    for number, job in enumerate(case.jobs):
        attempts = {one.attempt for one in trial.begins if one.number == number}
        is_interrupted = job.deed == VICTIM and case.upset != "stop"
        again = failures[number] or (case.is_task and is_interrupted)  # it runs from the top
        assert attempts == {1, 1 + again}, f"the attempts of {number}, {job}"
    ends = [("returned", one) for one in failures]
    if case.stuck:
        ends.append(("parked", case.attempts))
        attempts = {one.attempt for one in trial.begins if one.number < 0}
        assert attempts <= set(range(1, case.attempts + 1))
        if case.stuck != "dies" or "--isolate" in case.options:  # otherwise, nobody knows the last
            assert trial.pauses < case.attempts, "the run was not parked at once"
    assert [(one["phase"], one["failures"]) for one in trial.runs] == ends
    counted = trial.outcomes
    assert counted["returned"] == len(case.jobs)
    assert counted["suspended"] == sum(one.deed == "later" for one in case.jobs)
    assert counted["parked"] == bool(case.stuck)
    failed = counted["failed"] + counted["lost"] + counted["parked"]
    assert failed == sum(count for _, count in ends)


def _check_order(case: Case, order: list[int], folder: Path) -> None:
    """Runs begin as with a plain worker. An interrupted one goes on before lower priorities."""
    victims = [place for place, one in enumerate(order) if _is_victim(case, one)]
    if len(victims) > 1:
        first, second = victims
        victim = case.jobs[order[first]]
        if victim.group and {"in_order", "take_turns"} & case.limits.keys():
            return  # its group waits for it, or needs another turn
        if case.upset != "kill":  # it takes a moment to notice a death
            assert all(case.jobs[one].priority <= victim.priority for one in order[first:second])
        order = order[:second] + order[second + 1 :]
    jobs = [one._replace(deed="returns") if one.deed == VICTIM else one for one in case.jobs]
    plain = Case(jobs, is_task=case.is_task, limits=case.limits)
    assert order == [one.number for one in Trial(plain, folder).begins]
