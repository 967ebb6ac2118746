"""Random deployments of changes that `check` accepts, with canaries and rollbacks, under load.

    .venv/bin/python -m tests.sdk.functions.generator.rollouts --seeds 20

Server and workers are real ones, with the clock of the test kit. No attempt may fail, and each run
must do the steps of one version, once. A version's last worker stops only if `check` accepts the
code that stays. `deployments` does the same for schedules.
"""

import argparse
import logging
from collections import defaultdict
from contextlib import ExitStack
from random import Random
from typing import Any

import ritornello
from ritornello.functions.replay_check import Checker
from ritornello.testing import LocalServer
from tests.sdk.functions.generator.clock import Wrong

CHANGES = ("patched step", "replaced step", "early return", "named step", "argument")
_STEPS = 3
_MOVES = ("old", "new", "new", "stop", "stop", "stop")


class Rollout:
    """One change of a function, at one of its steps."""

    def __init__(self, seed: int, server: LocalServer) -> None:
        self.random, self.server = Random(seed), server
        self.change, self.place = CHANGES[seed % len(CHANGES)], self.random.randrange(_STEPS)
        self.workers: list[tuple[bool, Any, Any, ExitStack]] = []
        self.ids: list[str] = []
        self.steps: dict[int, list[str]] = defaultdict(list)
        self.story = [f"{self.change} at step {self.place}"]

    def note(self, number: int, step: str) -> None:
        self.steps[number].append(step)

    def release(self, *, is_new: bool) -> Any:
        app, change = ritornello.sync.App(), self.change if is_new else ""

        def old(number: int) -> None:
            for place in range(_STEPS):
                here = change if place == self.place else ""
                if here == "named step":
                    app.step.options(name="new")(self.note, number, "new")
                elif here in CHANGES[:3] and app.patched("new"):
                    app.step(self.note, number, "new")
                    if here == "early return":
                        return
                    if here == "replaced step":
                        app.sleep(10)
                        continue
                app.step(self.note, number, f"{place}")
                app.sleep(10)

        def new(number: int, *, express: bool = False) -> None:  # noqa: ARG001
            old(number)

        code = new if change == "argument" else old
        return app, app.function(name="ship", max_attempts=1)(code)

    def start(self, *, is_new: bool) -> None:
        self.story.append(f"start {'new' if is_new else 'old'}")
        (app, ship), stack = self.release(is_new=is_new), ExitStack()
        self.workers.append((is_new, ship, stack.enter_context(self.server.run(app)), stack))

    def stop(self, client: ritornello.sync.Client) -> None:
        worker = self.random.choice(self.workers)
        others = [one for one in self.workers if one is not worker]
        if others and (worker[0] in [one[0] for one in others] or self.fits(others[0][2], client)):
            self.story.append(f"stop {'new' if worker[0] else 'old'}")
            self.workers = others
            worker[3].close()

    def fits(self, running: Any, client: ritornello.sync.Client) -> bool:
        views = [view for one in self.ids if (view := client.get(one)).phase != "done"]
        return not any(Checker(running._definitions[0]).check(views))

    def play(self, client: ritornello.sync.Client) -> None:
        """Raises `Wrong`."""
        self.start(is_new=False)
        for move in ("new", *self.random.choices(_MOVES, k=7)):
            for _ in range(self.random.choice((0, 3, 15))):
                is_new, ship, *_ = self.random.choice(self.workers)
                more = {"express": True} if is_new and self.change == "argument" else {}
                self.ids.append(ship.start(len(self.ids), **more).id)
            self.workers[0][2].advance(self.random.choice((0, 10, 10, 40)))
            if move == "stop":
                self.stop(client)
            else:
                self.start(is_new=move == "new")
        self.workers[0][2].advance(10 * _STEPS)
        for number, id in enumerate(self.ids):
            status = self.workers[0][1].get(id=id).status()
            if status.phase != "returned" or self.steps[number] not in self.allowed():
                raise Wrong(f"run {number} has done {self.steps[number]}, and {status.summary}")

    def allowed(self) -> list[list[str]]:
        old = [f"{place}" for place in range(_STEPS)]
        if self.change == "named step":  # a run that has passed its place does it later
            return [old, *([*old[:at], "new", *old[at:]] for at in range(self.place, _STEPS + 1))]
        rest = {"early return": _STEPS, "replaced step": self.place + 1}.get(
            self.change, self.place
        )
        return [old, [*old[: self.place], "new", *old[rest:]]]


def play(seed: int) -> Rollout:
    """Play the scenario of a seed. Raises `Wrong` with its story."""
    with LocalServer() as server, server.sync_client() as client:
        rollout = Rollout(seed, server)
        try:
            rollout.play(client)
        except Wrong as wrong:
            raise Wrong("\n".join([f"seed {seed}: {wrong}", *rollout.story])) from None
        finally:
            for *_, stack in rollout.workers:
                stack.close()
    return rollout


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    print(f"{sum(len(play(one).ids) for one in seeds)} runs, nothing wrong")  # noqa: T201 - a command
