"""Functions that each release since 0.6.0 can run, for `test_rollback`.

    python mixed.py URL LOG

starts a worker. Each step adds its label and its key to the file LOG.

A run does its piece of work three times: at its start, after the message "upgraded", and after the
message "rolled back". So each release replays what the others have recorded.
"""

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import ritornello
from ritornello.errors import RunParked

GATES = ("upgraded", "rolled back")
MOMENT_S = 0.02

Piece = Callable[[str], Awaitable[Any]]


class Declined(Exception):
    pass


class Shop:
    """An app with one function for each piece of work."""

    def __init__(self, url: str, log: Path) -> None:
        self.app = app = ritornello.App(url)
        self.log = log
        self._failed: set[str] = set()
        self.functions: dict[str, Any] = {}
        self.results: dict[str, Any] = {}  # the right one of each function
        for piece, answer in (
            (self.steps, 3),
            (self.wait_for, "late"),
            (self.timeout, ["late", 1]),
            (self.timeout_in_time, 1),
            (self.sleep_and_step, [None, 1]),
            (self.sleep_and_receive, [None, None]),
            (self.ticks_and_receive, None),
            (self.gather, [1, 2, 3]),
            (self.race, True),
            (self.race_with_sleep, True),
            (self.race_of_waits, True),
            (self.names_and_patches, [1, 1]),
            (self.many_children, [1, 2]),
            (self.timeout_around_child, True),
            (self.children, [1, "parked"]),
            (self.final_error, "declined"),
            (self.failed_attempt, 1),
        ):
            self._define(self._thrice(piece), piece.__name__, [answer] * 3)
        self._define(self.restart, "restart", [1, 1, 1])
        self._define(self.patient, "patient", "in time")
        self._define(self.undo, "undo", "undone", undo=True)
        self._define(self.failing, "failing", 1, attempts=10_000, pause=0.3, pause_max=0.3)
        self.child = app.function(name="child", attempts=1)(self._child)

    def _define(self, call: Any, name: str, result: object, **how: Any) -> None:
        how = {"attempts": 5, "pause": 0.05, "final": (Declined, RunParked)} | how
        self.functions[name] = self.app.function(name=name, **how)(call)
        self.results[name] = result

    def _thrice(self, piece: Piece) -> Piece:
        async def thrice(key: str) -> list[Any]:
            found = [await piece(f"{key}/start")]
            for gate in GATES:
                await self.app.receive(gate)
                found.append(await piece(f"{key}/{gate}"))
            return found

        return thrice

    # Steps

    async def effect(self, label: str, value: Any, seconds: float) -> list[Any]:
        with self.log.open("a") as file:
            file.write(f"{label}\t{ritornello.step_key()}\n")
        await asyncio.sleep(seconds)
        if value == "decline":
            raise Declined
        if value == "fail once" and label not in self._failed:
            self._failed.add(label)
            raise ConnectionError
        if value == "fail if new" and self.log.name == "new":
            raise ConnectionError
        return [label, value]

    async def do(self, label: str, value: Any = 1, seconds: float = 0) -> Any:
        answer = await self.app.step(self.effect, label, value, seconds)
        assert answer[0] == label, f"{label} has got the result of {answer[0]}"
        return answer[1]

    async def hang(self, label: str) -> Any:
        return await self.do(f"{label}/hang", seconds=3600)

    # Pieces of work

    async def steps(self, label: str) -> Any:
        first = await self.do(f"{label}/a")
        await self.app.sleep(MOMENT_S)
        return first + await self.do(f"{label}/b", 2)

    async def wait_for(self, label: str) -> Any:
        try:
            return await asyncio.wait_for(self.hang(label), MOMENT_S)
        except TimeoutError:
            return await self.do(label, "late")

    async def timeout(self, label: str) -> Any:
        first = await self.do(f"{label}/a")
        try:
            async with asyncio.timeout(MOMENT_S):
                return await self.hang(label)
        except TimeoutError:
            return ["late", first]

    async def timeout_in_time(self, label: str) -> Any:
        async with asyncio.timeout(3600):
            return await asyncio.wait_for(self.do(label), 3600)

    async def sleep_and_step(self, label: str) -> Any:
        return await asyncio.gather(asyncio.sleep(MOMENT_S), self.do(label, 1, 2 * MOMENT_S))

    async def sleep_and_receive(self, label: str) -> Any:
        async def later() -> None:
            await asyncio.sleep(MOMENT_S)
            await self.do(label)

        return await asyncio.gather(later(), self.app.receive("never", timeout=0.2))

    async def ticks_and_receive(self, label: str) -> Any:
        async def tick() -> None:
            while True:  # noqa: ASYNC110 - as a heartbeat does
                await asyncio.sleep(5 * MOMENT_S)

        ticking = asyncio.ensure_future(tick())
        try:
            await self.do(label)
            return await self.app.receive("never", timeout=0.2)
        finally:
            ticking.cancel()

    async def gather(self, label: str) -> Any:
        async def both(number: int) -> Any:
            await self.do(f"{label}/{number}a", seconds=MOMENT_S / number)
            return await self.do(f"{label}/{number}b", number)

        return await asyncio.gather(*map(both, (1, 2, 3)))

    async def race(self, label: str) -> Any:
        return await self._race(label, *(self.do(f"{label}/{one}", 1, MOMENT_S) for one in "ab"))

    async def race_with_sleep(self, label: str) -> Any:
        return await self._race(label, self.hang(label), asyncio.sleep(MOMENT_S))

    async def race_of_waits(self, label: str) -> Any:
        return await self._race(label, self.app.receive("never"), self.app.sleep(MOMENT_S))

    async def _race(self, label: str, *calls: Awaitable[Any]) -> bool:
        """Whether a replay has the same winner."""
        tasks = [asyncio.ensure_future(one) for one in calls]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winner = min(map(tasks.index, done))
        for one in tasks:
            one.cancel()
        await asyncio.wait(tasks)
        return bool(await self.do(f"{label}/winner", winner) == winner)

    async def names_and_patches(self, label: str) -> Any:
        named = await self.app.step.options(name=label)(self.effect, label, 1, 0)
        return [named[1], self.app.patched("more") and await self.do(f"{label}/more")]

    async def many_children(self, label: str) -> Any:
        runs = await self.child.start_many([(f"{label}/{one}", one) for one in (1, 2)])
        return sorted([await one.result() async for one in self.app.as_completed(runs)])

    async def timeout_around_child(self, label: str) -> Any:
        """Whether a replay has the timeout too, although the child has returned by then."""
        run = await self.child.start(f"{label}/child", "slow")
        try:
            outcome = await asyncio.wait_for(run.result(), MOMENT_S)
        except TimeoutError:
            outcome = "late"
        return await self.do(label, outcome) == outcome

    async def children(self, label: str) -> Any:
        runs = [await self.child.start(f"{label}/{one}", one) for one in (1, "decline")]
        found = []
        for run in runs:
            try:
                found.append(await run.result())
            except RunParked:
                found.append(await self.do(label, "parked"))
        return found

    async def _child(self, label: str, value: Any) -> Any:
        return await self.do(label, value, 10 * MOMENT_S if value == "slow" else 0)

    async def final_error(self, label: str) -> Any:
        with suppress(Declined):
            return await self.do(f"{label}/a", "decline")
        return await self.do(f"{label}/b", "declined")

    async def failed_attempt(self, label: str) -> Any:
        found = await asyncio.gather(self.do(f"{label}/a"), self.do(f"{label}/b", "fail once"))
        return found[0]

    # Functions with a form of their own

    async def restart(self, key: str, found: list[int] | None = None) -> Any:
        found = found or []
        found = [*found, await self.do(f"{key}/{len(found)}")]
        if len(found) > len(GATES):
            return found
        await self.app.receive(GATES[len(found) - 1])
        return self.app.restart(key, found)

    async def patient(self, key: str) -> Any:
        for gate in GATES:
            await asyncio.wait_for(self.app.receive(gate), 3600)
            await self.do(f"{key}/{gate}")
        return "in time"

    async def undo(self, key: str) -> Any:
        try:
            await asyncio.gather(self.do(f"{key}/a"), self.do(f"{key}/b"))
            await self.app.receive("never")
        except ritornello.Cancelled:
            await self.do(f"{key}/undo a")
            await self.app.receive(GATES[1])
            return await self.do(f"{key}/undo b", "undone")

    async def failing(self, key: str) -> Any:
        await self.app.receive(GATES[0])
        first = await self.do(f"{key}/a")
        await self.do(f"{key}/b", "fail if new")
        return first


async def main(url: str, log: Path) -> None:
    options = ritornello.WorkerOptions(failures_max=None)
    worker = Shop(url, log).app.worker(50, options)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.stop)
    await worker.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
