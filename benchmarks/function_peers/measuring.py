"""Starts a system with its workers and its starter, and measures loads with them."""

import asyncio
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from benchmarks.function_peers.loads import Cpu, Load, Rate, Result, Time, Unfinished
from benchmarks.function_peers.system import PEERS, Server, System
from benchmarks.programs import SystemFailed, ask_program, cpu_s, last_words, running

WARM_UP_S = 1.0
ANSWER_TIMEOUT_S = 600.0

_SETTLE_S = 0.2  # time for the last functions to be acknowledged


class Plan(NamedTuple):
    """Settings for all systems and rounds."""

    directory: Path
    processes: int  # of workers
    seconds: float  # for how long a load with many runs starts them
    limit_s: float  # for a single run of another system


class Bench(NamedTuple):
    """A system that is ready for loads."""

    system: System
    plan: Plan
    starter: Process
    workers: list[int]  # ids of processes
    server: Server

    async def measure(self, load: Load) -> Result:
        if load.is_rate:
            return await self.rate(load)
        match load.command:
            case "starts":
                # A start must fall at a random moment between two polls of a worker.
                pause_s = 1.0 if self.system.polls else 0.2
                return Time(median(await self.ask("starts", count=load.size, pause_s=pause_s)))
            case "messages":
                return Time(median(await self.ask("messages", count=load.size)))
            case _:
                return await self._single_run(load)

    async def ask(self, do: str, **arguments: float | str) -> Any:  # noqa: ANN401 - JSON
        """Send a command to the starter, and return its answer."""
        return await ask_program(self.starter, {"do": do, **arguments}, ANSWER_TIMEOUT_S)

    async def _with_cpu(self, do: str, **arguments: float) -> tuple[Any, Cpu]:
        workers_s, servers_s = cpu_s(self.workers), cpu_s(self.server.processes)
        answer = await self.ask(do, **arguments)
        await asyncio.sleep(_SETTLE_S)
        return answer, Cpu(
            cpu_s(self.workers) - workers_s,
            cpu_s(self.server.processes) - servers_s,
            answer["cpu_s"],
        )

    async def rate(self, load: Load) -> Rate:
        seconds = self.plan.seconds
        await self.ask(load.command, seconds=min(WARM_UP_S, seconds), at_a_time=load.at_a_time)
        await asyncio.sleep(_SETTLE_S)
        answer, cpu = await self._with_cpu(load.command, seconds=seconds, at_a_time=load.at_a_time)
        done = answer["done"]
        each = Cpu(*(one / done * 1000 for one in cpu))
        open_runs = answer["open_s"] / answer["took_s"]
        if self.system.limits_runs and open_runs > load.at_a_time * self.plan.processes:
            raise SystemFailed(f"{open_runs:.1f} runs were open, which is above the limit")
        return Rate(done / answer["took_s"], each, answer["repeated"], open_runs)

    async def _single_run(self, load: Load) -> Time | Unfinished:
        limit_s = None if self.system.is_ours else self.plan.limit_s
        if load.command == "wake_up":
            steps_s = limit_s and 3 * limit_s  # the steps are not what this load measures
            try:
                await asyncio.wait_for(self.ask("fall_asleep", count=load.size), steps_s)
            except TimeoutError:
                return Unfinished(f"the steps take over {steps_s:g} s")
        try:
            async with asyncio.timeout(limit_s):
                answer, cpu = await self._with_cpu(load.command, count=load.size)
        except TimeoutError:
            return Unfinished(f"over {limit_s:g} s")
        return Time(answer["took_s"], cpu)


@asynccontextmanager
async def started(
    system: System, plan: Plan, round_number: int, at_a_time: int
) -> AsyncIterator[Bench]:
    """Start a system, and wait until a worker is ready."""
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(dir=plan.directory)))
        directory.chmod(0o711)  # noqa: ASYNC240 - for PostgreSQL, which may run as another user
        log = directory / "programs.log"
        serving = system.server(directory, round_number, at_a_time * plan.processes)
        server = await stack.enter_async_context(serving)
        environment = {**server.environment, "FUNCTION_MARKS": str(directory / "marks")}
        workers = [
            (await stack.enter_async_context(running(command, log, environment))).pid
            for command in system.workers(plan.processes, at_a_time)
        ]
        command = [sys.executable, "-m", f"{PEERS}.starter", system.module]
        environment.update(server.starter_environment)
        starter = await stack.enter_async_context(
            running(command, log, environment, stdin=PIPE, stdout=PIPE)
        )
        bench = Bench(system, plan, starter, workers, server)
        try:
            await server.before_loads()
            await bench.ask("starts", count=1, pause_s=0)  # until a worker is ready
            yield bench
            await server.after_loads()
        except SystemFailed as error:
            raise SystemFailed(f"{system.name}: {error}:\n{last_words(log)}") from error


async def measure(
    system: System, loads: list[Load], plan: Plan, round_number: int
) -> dict[Load, Result]:
    """Measure one round of a system. Prints each result to standard error."""
    results: dict[Load, Result] = {}
    while left := [one for one in loads if one not in results]:
        at_a_time = left[0].at_a_time
        async with started(system, plan, round_number, at_a_time) as bench:
            for load in (one for one in left if one.at_a_time == at_a_time):
                results[load] = await bench.measure(load)
                print(f"{system.name:<36}{load.name:<11}{results[load]}", file=sys.stderr)
                if isinstance(results[load], Unfinished):
                    break  # the run goes on, so further loads need new servers
    return results
