"""Starts runs at a steady rate, and checks all that the cluster has acknowledged."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator

from ritornello import RitornelloError
from tests.soak.functions import KEEP_S, Functions

_RESULT_S = 180  # time for several leases to expire
_READ_AGAIN_S = KEEP_S / 4  # a kill comes in between
_LONG_MESSAGES = 30


class Load:
    def __init__(self, functions: Functions) -> None:
        self._functions = functions
        self.tokens: dict[str, str] = {}  # results by key
        self.problems: list[str] = []
        self.checked = 0

    async def run(self, duration_s: float, rate: float) -> None:
        begun_s = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            # This run is open during all kills.
            long = self._converse("long", _LONG_MESSAGES, duration_s / _LONG_MESSAGES)
            tasks.create_task(self._check("long", long))
            for number in range(round(duration_s * rate)):
                await asyncio.sleep(begun_s + number / rate - time.monotonic())
                key = f"run-{number}"
                match number % 10:
                    case 0:
                        work = self._converse(key, 3, 1)
                    case 1:
                        work = self._call(self._functions.parent, key)
                    case _:
                        work = self._call(self._functions.steps, key)
                tasks.create_task(self._check(key, work))

    async def _check(self, key: str, work: Awaitable[None]) -> None:
        try:
            await work
        except (RitornelloError, AssertionError) as error:
            self.problems.append(f"{time.strftime('%T')} {key}: {type(error).__name__}: {error}")
        else:
            self.checked += 1

    async def _call(self, function, key: str) -> None:
        run = await function.start(key, key=key)
        self.tokens[key] = token = await run.result(_RESULT_S)
        await asyncio.sleep(_READ_AGAIN_S)
        again = await (await function.get(key=key)).result(_RESULT_S)
        assert again == token, f"the result was {token}, and is now {again}"

    async def _converse(self, key: str, count: int, pause_s: float) -> None:
        collect = self._functions.collect
        run = await collect.start(key=key)
        for number in range(count):
            await collect.send(key, "part", number)
            await asyncio.sleep(pause_s)
        await collect.send(key, "part", "last")
        found = await run.result(_RESULT_S)
        assert found == list(range(count)), f"{count} messages have arrived as {found}"


def lost_steps(tokens: dict[str, str], effects: str) -> Iterator[str]:
    """A run may repeat its effect, but only with the token that it has returned."""
    used = defaultdict(set)
    for line in effects.splitlines():
        key, _, token = line.partition(" ")
        used[key].add(token)
    for key, token in tokens.items():
        if used[key] != {token}:
            yield f"{key} has returned {token}, but has used {sorted(used[key])}"
