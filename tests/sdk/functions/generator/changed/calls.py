"""The functions that programs can call. Each function checks the results that it gets."""

import asyncio
from collections.abc import AsyncIterator
from inspect import isasyncgenfunction, iscoroutinefunction
from random import Random
from typing import TYPE_CHECKING, Any
from uuid import UUID
from zlib import crc32

import ritornello
from tests.sdk.functions.generator.changed.model import Item, call_text
from tests.sdk.functions.generator.changed.programs import CHOICE, OWN, STEPS
from tests.sdk.functions.generator.stage import awaited, each_of

if TYPE_CHECKING:
    from tests.sdk.functions.generator.changed.runs import Runs, Worker


class Declined(Exception):
    """A final error, which would be the same in each attempt."""

    def __init__(self, answer: dict[str, str]) -> None:
        super().__init__(answer["call"])
        self.answer = answer


class Calls:
    """The functions that a program can call during the life of one worker."""

    def __init__(self, runs: Runs, own: Worker) -> None:
        self.runs = runs
        self.app = runs.app
        self.own = own
        self.random = Random(runs.random.random())
        self._baskets: dict[object, dict[str, int]] = {}  # by task

    @property
    def names(self) -> dict[str, Any]:
        """The global names of a program."""
        found = {
            "asyncio": asyncio,
            "app": self.app,
            "Item": Item,
            "do": self.do,
            "start": self.start,
            "result": self.result,
            "completed": self.completed,
            "send": self.send,
            "receive": self.receive,
            "patched": self.patched,
            "race": self.race,
            "in_time": self.in_time,
            "mixed": self.mixed,
            "each": lambda *items: items,
            "fresh_id": lambda: UUID(int=self.random.getrandbits(128)),
            "fresh_time": lambda: self.runs.clock.now_ms / 1000,
            "fresh_token": lambda: f"fresh{self.random.getrandbits(128):032x}",
            **{one: self.step(one) for one in (*STEPS, OWN, CHOICE)},
        }
        return {
            name: self.runs.callable(one) if _may_wait(one) else one for name, one in found.items()
        }

    def check_result(self, wanted: str, answer: dict[str, str]) -> None:
        """Check that a result belongs to this call, and was not returned before."""
        if answer["call"] != wanted:
            self.runs.wrong.append(f"{wanted} got the result of {answer['call']}")
        if answer["key"] in self.own.answers:
            self.runs.wrong.append(f"{wanted} got a result that was used before")
        self.own.answers.add(answer["key"])

    def mixed(self, *items: object) -> list[object]:
        """Return the items in the order that a set would have in this process."""
        return sorted(items, key=lambda one: crc32(f"{self.own.order} {one}".encode()))

    def patched(self, name: str) -> bool:
        found = self.own.patches[name] = self.app.patched(name)
        return found

    # Races

    async def race(self, *calls: Any, cancels: bool) -> tuple[tuple[int, ...], list[Any]]:
        """Return the positions of the calls that ended first, and the tasks that still run.

        If `cancels`, cancel these tasks instead of returning them.
        """
        tasks = [asyncio.create_task(one) for one in calls]
        done, left = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if cancels:
            for one in left:
                one.cancel()
            left = set()
        return tuple(place for place, one in enumerate(tasks) if one in done), [*left]

    async def in_time(self, call: Any, how_long: float) -> bool:
        try:
            async with asyncio.timeout(how_long):
                await call
        except TimeoutError:
            return False
        return True

    # Steps

    async def do(self, call: Any, *args: object, name: str | None = None) -> Any:
        step = self.app.step.options(name=name) if name else self.app.step
        more = {}
        if self.runs.has_baskets:
            task = None if self.runs.is_blocking else asyncio.current_task()
            more["basket"] = self._baskets.setdefault(task, {})
        try:
            answer = await awaited(step(call, *args, **more))
        except Declined as error:
            answer = error.answer
        self.check_result(call_text(call.__name__, args), answer)
        return answer

    def step(self, name: str) -> Any:
        async def call(*args: object, basket: dict[str, int] | None = None) -> dict[str, str]:
            life = self.own.life
            if life.stopping_ms is not None and life.stopping_ms < self.runs.clock.now_ms:
                self.runs.wrong.append("a step begins on a worker that is stopping")
            await self.runs.take_time()
            self.runs.fail()
            answer = self.effect(call_text(name, args))
            self.runs.fail()
            self.runs.ended[answer["key"]] = life
            if basket is not None:
                basket[name] = basket.get(name, 0) + 1
            if name == "decline":
                raise Declined(answer)
            return answer

        call.__name__ = name
        return call

    def effect(self, call: str) -> dict[str, str]:
        """Do something that cannot be undone."""
        key, own, runs = ritornello.step_key(), self.own, self.runs
        own.life.check()
        if any(key.encode() in one for one in own.life.session.journal):
            runs.wrong.append(f"{call} is done again after it was recorded")
        if key in runs.ended and not runs.ended[key].has_crashed:
            runs.wrong.append(f"{call} is done again, although its worker has not died")
        if runs.effects.setdefault(key, call) != call:
            runs.wrong.append(f"{call} has the key of {runs.effects[key]}")
        return {"call": call, "key": key}

    # Other runs

    async def start(self, item: object, key: str | None = None) -> Any:
        call = call_text("child", (item,))
        run = await awaited(self.runs.child.start(call, key=key))
        self.check_result(call, {"call": self.runs.called(run.id), "key": run.id})
        return run

    async def result(self, run: Any) -> None:
        self._check_result_of_run(run, await awaited(run.result()))

    def _check_result_of_run(self, run: Any, found: str) -> None:
        wanted = self.runs.called(run.id)
        if found != wanted:
            self.runs.wrong.append(f"{wanted} got the result of {found}")

    async def completed(self, *items: object, key: str | None = None) -> AsyncIterator[Any]:
        """Start a run for each item. Yields the items as their runs end."""
        calls: Any = [(call_text("child", (one,)),) for one in items]
        if key is not None:
            calls = {f"{key} {one[0]}": one for one in calls}
        runs = await awaited(self.runs.child.start_many(calls))
        for one, item in zip(runs, items, strict=True):
            self.check_result(
                call_text("child", (item,)), {"call": self.runs.called(one.id), "key": one.id}
            )
        async for run in each_of(self.app.as_completed(runs)):
            await self.result(run)
            yield items[runs.index(run)]

    # Messages

    async def send(self, item: object, to: str) -> None:
        """Send a message to a run. The run `inbox` is started if necessary."""
        start = () if to == "inbox" else None
        await awaited(self.runs.inbox.send(to, "note", call_text("send", (item,)), start=start))

    async def receive(self, name: str, timeout: float | None = None) -> bool:
        answer = await awaited(self.app.receive(name, timeout))
        if answer is not None:
            self.check_result(f"receive({name!r})", answer)
        elif timeout is None:
            self.runs.wrong.append(f"a message {name} is None")
        return answer is not None


def _may_wait(call: Any) -> bool:
    return iscoroutinefunction(call) or isasyncgenfunction(call)
