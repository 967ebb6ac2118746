"""Random rolling deployments, which must not lose a schedule, double it, or leave it at old times.

    .venv/bin/python -m tests.sdk.functions.generator.deployments --seeds 200

The server is a real one in memory. Its clock stands still, and the seed decides which worker gets
each run.
"""

import argparse
import logging
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random
from typing import Any

import ritornello
from ritornello.app.registration.presence import Presence
from ritornello.errors import SessionNotFound
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.backend.testing import run_backend_of
from ritornello.functions.execution.blocking import ThreadActivation
from ritornello.sessions.bridge import run
from ritornello.testing import LocalServer
from tests.sdk.functions.generator.clock import Wrong

_MINUTE_MS = 60_000
_RENEW_MS, _EXPIRES_MS = 30_000, 90_000
_PERIOD_MS = 3 * _MINUTE_MS
_CHANGES = 9
_WRONG_MAX = 2  # workers without the schedule that get a run in a row
_SCHEDULE = "report", "schedule"
_SCHEDULES = [(one, None) for one in (None, None, None, 0, 1, 2)]
_SCHEDULES += [(None, one * _MINUTE_MS) for one in (2, 3, 5)]


@dataclass(frozen=True)
class Code:
    """A version of the function. It has an interval, or runs in each third minute from its own."""

    version: int
    minute: int | None
    every_ms: int | None

    @property
    def has_schedule(self) -> bool:
        return self.minute is not None or self.every_ms is not None

    def after_ms(self, time_ms: int) -> int:
        if self.every_ms is not None:
            return time_ms + self.every_ms
        assert self.minute is not None
        return time_ms + _PERIOD_MS - (time_ms - self.minute * _MINUTE_MS) % _PERIOD_MS


@dataclass(eq=False)
class Worker:
    code: Code
    definition: Any
    renewed_ms: int
    presence: Presence = field(init=False)
    _name = "worker"
    _load = 0, 1
    _intake = None
    _is_stopping = False


class Deployment:
    """One scenario. It is also the clock of its functions."""

    def __init__(self, seed: int, server: LocalServer, client: ritornello.sync.Client) -> None:
        self.random, self.server, self.client = Random(seed), server, client
        self.story: list[str] = []
        self.workers: list[Worker] = []
        self.dead: list[Worker] = []  # killed, so their records are still there
        self.codes: list[Code] = []  # in the order of their first appearance
        self.runs: list[int] = []  # the scheduled time of each run that has begun
        self.is_cancelled = False
        self.may_be_early = False  # see `note_outdated`
        self.wrong = 0  # see `_WRONG_MAX`
        self.sleep_s = self.random.choice((0, 0, 20))

    @property
    def _now_ms(self) -> int:
        return self.server.clock.now_ms

    def _begun(self, _session: object) -> None: ...

    def _follows_schedule(self, _function: str) -> bool:
        return True

    def _kills(self, _record: object) -> bool:
        return False

    def tell(self, text: str) -> None:
        self.story.append(f"{self._now_ms // 1000 % 86_400:>6} {text}")

    def play(self) -> None:
        """Raises `Wrong`."""
        self.server.clock.freeze()
        self.server.clock.advance((_PERIOD_MS - self._now_ms % _PERIOD_MS + 500) / 1000)
        for _ in range(_CHANGES):
            self.change()
            begun_ms = self._now_ms
            self.go_on(begun_ms + 1000 * self.random.choice((1, 7, 45, 100, 200, 430)))
            self.check_times(begun_ms)

    # Changes

    def change(self) -> None:
        random = self.random
        kind = random.choice(("new", "new", "new", "again", "stop", "kill", "restart", "cancel"))
        if kind == "new" or not self.workers:
            minute, every_ms = random.choice(_SCHEDULES)
            self.codes.append(Code(len(self.codes), minute, every_ms))
            self.start(self.codes[-1])
        elif kind == "again":
            self.start(random.choice(self.codes))
        elif kind == "cancel":
            with suppress(SessionNotFound):
                self.client.remove(_SCHEDULE)
                self.is_cancelled = True
                self.tell("cancel")
        else:
            worker = self.workers.pop(random.randrange(len(self.workers)))
            self.tell(f"{kind} {worker.code}")
            self.note_outdated(worker)
            if kind == "kill":
                self.dead.append(worker)
            else:
                worker.presence.leave().result()
            if kind == "restart":
                self.start(worker.code)

    def start(self, code: Code) -> None:
        self.tell(f"start {code}")
        app = ritornello.sync.App(self.server.url)
        cron = None if code.minute is None else f"{code.minute}-59/3 * * * *"
        every = None if code.every_ms is None else code.every_ms / 1000

        @app.function(cron=cron, every=every, max_attempts=code.version + 1)
        def report() -> None:
            app.step(self.note)
            app.sleep(self.sleep_s)

        (definition,) = app._definitions
        app._parts.test_environment = self
        worker = Worker(code, definition, self._now_ms)
        self.workers.append(worker)
        self.may_be_early |= self.is_cancelled
        self.is_cancelled &= not code.has_schedule
        worker.presence = Presence(self.client._core, worker, [definition], print)
        self.renew(worker)

    def note(self) -> None:
        at_ms = round(ritornello.current_run().scheduled.timestamp() * 1000)
        self.tell(f"run for {at_ms // 1000 % 86_400}")
        self.runs.append(at_ms)

    def note_outdated(self, worker: Worker) -> None:
        """A worker that has missed a change may leave one run with `every` at an earlier time."""
        plan, code = worker.definition.plan, self.deciding()
        self.may_be_early |= not plan or not code or plan.declared.every_ms != code.every_ms

    # Time

    def view(self) -> ritornello.SessionView | None:
        with suppress(SessionNotFound):
            return self.client.get(_SCHEDULE)
        return None

    def go_on(self, until_ms: int) -> None:
        while True:
            view = self.view() if self.workers else None
            first = min(self.workers, key=lambda one: one.renewed_ms, default=None)
            due_ms = until_ms + 1 if view is None else view.due_ms or 0
            renew_ms = until_ms + 1 if first is None else first.renewed_ms + _RENEW_MS
            if (ahead_ms := min(due_ms, renew_ms, until_ms) - self._now_ms) > 0:
                self.server.clock.advance(ahead_ms / 1000)
            if due_ms <= self._now_ms:
                self.work()
            elif first is not None and renew_ms <= self._now_ms:
                self.renew(first)
            else:
                return

    def work(self) -> None:
        able = [one for one in self.workers if one.code.has_schedule]
        worker = self.random.choice(able if able and self.wrong >= _WRONG_MAX else self.workers)
        self.wrong = 0 if worker in able else self.wrong + 1
        self.may_be_early = False
        self.note_outdated(worker)
        with self.client.acquire("report", wait=30) as session:
            context = copy_context()  # or later tests would seem to be inside this run
            world = context.run(run_backend_of, session, worker, self)
            attempt = Attempt(worker.definition, world, ThreadActivation)
            verdict = context.run(run, attempt.work())
            if isinstance(verdict, ritornello.Remove) and self.deciding():
                raise Wrong("a worker has ended a schedule that a live worker declares")
            run(session._give(verdict))
        if len(set(self.runs)) < len(self.runs):
            raise Wrong("a scheduled time has had two runs")

    # Checks

    def deciding(self) -> Code | None:
        live = self.workers + [o for o in self.dead if o.renewed_ms + _EXPIRES_MS > self._now_ms]
        codes = [one.code for one in live if one.code.has_schedule]
        return max(codes, key=lambda one: one.version, default=None)

    def renew(self, worker: Worker) -> None:
        """After a renewal, the schedule exists and has the right time, even if it was removed."""
        assert worker.presence.renew().result()
        worker.renewed_ms = self._now_ms
        code = self.deciding()
        if not worker.code.has_schedule or code is None:
            return
        view = self.view()
        if view is None:
            raise Wrong("the schedule is lost")
        self.is_cancelled = False
        at_ms = view.json()[0]["at"]
        if at_ms > code.after_ms(self._now_ms):
            raise Wrong("the schedule misses its next time")
        first_ms = code.after_ms(self._now_ms)
        if code.every_ms is not None:
            first_ms = 0 if self.may_be_early or not self.runs else code.after_ms(self.runs[-1])
        if self._now_ms < at_ms < first_ms:
            raise Wrong("the schedule has an old time")

    def check_times(self, begun_ms: int) -> None:
        """Soon after a change, runs are at the right times, and only then."""
        code = self.deciding()
        if code is None or self.is_cancelled or code not in [one.code for one in self.workers]:
            return
        first_ms, last_ms = begun_ms + _EXPIRES_MS + _RENEW_MS, self._now_ms - 2 * _RENEW_MS
        found = [one for one in self.runs if first_ms < one < last_ms]
        if code.every_ms is None:
            wanted = [*range(code.after_ms(first_ms), last_ms, _PERIOD_MS)]
            if found != wanted:
                raise Wrong(f"runs were for {found}, not for {wanted}")
        else:
            gap_ms = max(b - a for a, b in pairwise([first_ms, *found, last_ms]))
            if gap_ms > code.every_ms + _MINUTE_MS:
                raise Wrong(f"runs were for {found}, with a gap")


def play(seed: int) -> Deployment:
    """Play the scenario of a seed. Raises `Wrong` with its story."""
    with LocalServer() as server, server.sync_client() as client:
        deployment = Deployment(seed, server, client)
        try:
            deployment.play()
        except Wrong as wrong:
            raise Wrong("\n".join([f"seed {seed}: {wrong}", *deployment.story])) from None
    return deployment


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    print(f"{sum(len(play(one).runs) for one in seeds)} runs, nothing wrong")  # noqa: T201 - a command
