"""The run of a program, whose workers have two versions of it, and the other runs that it uses."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import msgspec

from ritornello.functions.core.journal import Diverged
from tests.sdk.functions.generator.changed.calls import Calls, Declined
from tests.sdk.functions.generator.clock import Wrong
from tests.sdk.functions.generator.lives import Life, life
from tests.sdk.functions.generator.stage import Stage, Weather, awaited


@dataclass(eq=False)
class Worker:
    """A worker of the program's run."""

    life: Life
    version: int
    order: int  # seed for the order of sets
    answers: set[str] = field(default_factory=set)  # keys of the results that this worker got
    patches: dict[str, bool] = field(default_factory=dict)


class Runs(Stage):
    """A program, its runs and its workers."""

    def __init__(
        self,
        codes: list[str],
        random: Random,
        weather: Weather,
        versions: Callable[[int], int],
        messages: Counter[str],
        *,
        is_steady: bool,
        is_blocking: bool,
    ) -> None:
        """`versions` says which code the next worker has, given the number of writes so far.

        `messages` is the number of messages of each name that the run gets. If `is_steady`, open
        runs fit the next version, and sets keep their order.
        """
        super().__init__(random, weather, is_blocking=is_blocking)
        self._codes = [compile(one, f"<code {n}>", "exec") for n, one in enumerate(codes)]
        self._versions = versions
        self._is_steady = is_steady
        self._failures_percent = random.choice((0, 0, 2, 10))  # of steps
        self._workers: list[Worker] = []
        self._fits = [(0, 0)]  # (version, order) of workers whose code fitted the run
        self._is_refused = False
        self.fits_no_worker = False
        self.effects: dict[str, str] = {}  # calls of the steps that were executed, by step key
        self.ended: dict[str, Life] = {}  # the last worker on which a step has ended, by its key
        self.has_baskets = False  # whether the steps of a task share a dict, and change it
        self.posted: dict[str, str] = {}  # the `receive` call for each message, by key
        self.child = self.define(self._child, "child")
        self.inbox = self.define(self._inbox, "inbox")
        self.start(self.inbox, key="open", after_s=None)
        root = self.define(self._root, "root", final=Declined)
        self.session = self.start(root, 0, key=None, after_s=1)
        for name, times in messages.items():
            for number in range(times):
                delay_ms = round(random.choice((0, 0, 1_000, 30_000, 100_000)) * random.random())
                self.clock.call_later(delay_ms, self._post, name, number)

    def run(self) -> None:
        """Run until only the run `open` is left, which is never due. Raises `Wrong`."""
        self.run_until(lambda: self.cluster.open == 1)
        if self.session.phase == "parked":
            raise Wrong(f"the run is parked: {self.session.history[-1].reason}")

    def _post(self, name: str, number: int) -> None:
        """Send a message to the program."""
        call, key = f"receive({name!r})", f"{name} {number}"
        self.posted[key] = call
        self.cluster.send(self.session, name, msgspec.json.encode({"call": call, "key": key}))

    def on_begin(self, own: Life) -> None:
        if own.session is self.session:
            version, order = self._fits[-1]
            if not self._is_refused:
                version = self._versions(self.writes)
                order = order if self._is_steady else self.random.randrange(10**6)
            self._workers.append(Worker(own, version, order))

    def on_end(self, own: Life) -> None:
        """Record whether the worker's code fits the journal of the run."""
        if own.session is not self.session or own.attempt.activation is None:
            return
        end, worker = own.attempt.activation.scheduler.end, self._workers[-1]
        found = worker.version, worker.order
        self._is_refused = isinstance(end, Diverged)
        if not isinstance(end, Diverged):
            self._fits.append(found)
        elif self._is_steady:
            self.wrong.append(f"an open run is refused: {end.what}")
        elif found == self._fits[-1]:
            self._fits.pop()  # the run had only named steps so far, so it seemed to fit the code
            if not self._fits:
                self.fits_no_worker = True
                self.wrong.append(f"no worker can end the run: {end.what}")

    # Steps

    async def take_time(self) -> None:
        random, own = self.random, life.get()
        for _ in range(random.choice((0, 0, 1, 3, 15))):
            await own.spend(0)
        if random.random() < 0.1:
            await own.spend(random.randrange(2_000 if self.is_blocking else 200))

    def fail(self) -> None:
        """Fail sometimes, as steps do."""
        if self.random.random() * 100 < self._failures_percent:
            raise ConnectionError

    # Functions

    async def _root(self, turn: int) -> None:
        worker = self._workers[-1]
        names = Calls(self, worker).names
        exec(self._codes[worker.version], names)  # noqa: S102 - our own
        await awaited(names["program"](turn))

    async def _child(self, call: str) -> str:
        await awaited(self.app.step(self.callable(self.take_time)))
        return call

    async def _inbox(self) -> list[Any]:
        found: list[Any] = []
        while (one := await awaited(self.app.receive("note", timeout=60))) is not None:
            found.append(one)
        return found

    # What has happened

    @property
    def turns(self) -> list[Worker]:
        """The workers that have restarted the run, and the one that has finished it."""
        return [*(one for one in self._workers if one.life.has_restarted), self._workers[-1]]

    def called(self, id: str) -> str:
        """The call that started another run, by the run's ID."""
        found: str = msgspec.json.decode(self.cluster.sessions[id].first)["args"][0]
        return found

    @property
    def children(self) -> dict[str, str]:
        """The calls that started all other runs, by the ID of the run."""
        runs = self.cluster.sessions.values()
        ids = [one.id for one in runs if self.definitions[one.theme].name == "child"]
        return {one: self.called(one) for one in ids}

    @property
    def sent(self) -> Counter[str]:
        """The messages that have arrived at other runs."""
        found: Counter[str] = Counter()
        for one in self.cluster.sessions.values():
            if self.definitions[one.theme].name == "inbox":
                notes = [each.data for each in one.messages]
                if one.phase == "done":
                    notes = msgspec.json.decode(one.chunks[0], type=list[msgspec.Raw])
                found.update(msgspec.json.decode(each, type=str) for each in notes)
        return found
