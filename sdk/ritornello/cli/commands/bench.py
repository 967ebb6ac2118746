"""Measures the throughput of a cluster, with this client as the load."""

import asyncio
import gc
import signal
import sys
import time
from dataclasses import dataclass, field
from functools import partial
from typing import Any, get_args

import click
import msgspec
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from ritornello import Client
from ritornello.cli import output
from ritornello.cli.global_options import THEME, GlobalOptions, Seconds
from ritornello.cli.loops import new_loop
from ritornello.common.signals import STOPPING, on_signals
from ritornello.limits import Preference

_COLUMNS = ("sessions", "ops/s", "p50 ms", "p99 ms", "client us/op", "client CPU")
_PERCENT = 100
_PERIOD_S = 0.2  # how often to update the progress
_SESSIONS_MAX = 100_000
_SIZE_BYTES_MAX = 16 << 20  # the server's default limit for a session


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a run with a fixed number of sessions in flight."""

    sessions: int
    seconds: float
    operations: int
    operations_per_s: float
    p50_ms: float
    p99_ms: float
    client_cpu_us: float  # CPU time of this process per operation
    client_cpu_share: float  # CPU time as a share of one processor


@click.command()
@click.option(
    "--sessions",
    "counts",
    type=click.IntRange(min=1, max=_SESSIONS_MAX),
    multiple=True,
    help="Sessions in flight. Can be repeated, to compare.  [default: 1, 64, 1000]",
)
@click.option("--seconds", type=Seconds(min=0.1), default=5.0)
@click.option("--warm-up", "warm_up_s", type=Seconds(min=0), default=1.0)
@click.option("--theme", type=THEME, default=4_000_000_000)
@click.option(
    "--size",
    "size_bytes",
    type=click.IntRange(min=0, max=_SIZE_BYTES_MAX),
    default=256,
    help="Size of each chunk, in bytes.",
)
@click.option(
    "--prefer",
    type=click.Choice(get_args(Preference)),
    default="any",
    help="The node to connect to.",
)
@click.pass_obj
def bench(global_options: GlobalOptions, /, *, counts: tuple[int, ...], **options: Any) -> None:  # noqa: ANN401 - click's
    """Measure the cluster's throughput in sessions per second.

    Each session is created, appended to twice, and removed. If you stop the command, it removes its
    sessions first.

    \b
    Example:
      ritornello --url http://a:7601,http://b:7601 bench --sessions 64 --seconds 10
    """
    # Collect garbage rarely: this program creates no reference cycles, and collecting would take a
    # third of its time.
    gc.freeze()
    gc.set_threshold(100_000, 50, 100)

    # Print the figures of each run at once, so that you have them even if you stop the next run.
    figures = (
        _Load(global_options, count, **options).measure() for count in counts or (1, 64, 1000)
    )
    output.listing(_COLUMNS, _row, figures, is_json=global_options.is_json)


def _row(figures: Figures) -> tuple[object, ...]:
    return (
        figures.sessions,
        f"{figures.operations_per_s:,.0f}",
        f"{figures.p50_ms:.2f}",
        f"{figures.p99_ms:.2f}",
        f"{figures.client_cpu_us:.1f}",
        f"{figures.client_cpu_share:.0%}",
    )


@dataclass
class _Load:
    """A run with a fixed number of sessions in flight."""

    global_options: GlobalOptions
    count: int
    prefer: Preference
    seconds: float
    warm_up_s: float
    theme: int
    size_bytes: int
    _latencies_s: list[float] = field(default_factory=list)
    _is_over: bool = False

    def measure(self) -> Figures:
        bar = Progress(
            TextColumn(f"{self.count} sessions"),
            BarColumn(),
            TextColumn("{task.fields[rate]} ops/s"),
            TimeRemainingColumn(),
            console=output.errors,
            disable=not sys.stderr.isatty(),
            transient=True,
        )
        bar.add_task("", total=self.warm_up_s + self.seconds, rate="-")

        async def run() -> Figures:
            running = asyncio.create_task(self._run(bar))
            # Other signals work like Ctrl-C: the open sessions are removed first.
            stop = partial(asyncio.get_running_loop().call_soon_threadsafe, running.cancel)
            with on_signals(stop, set(STOPPING) - {signal.SIGINT}):
                return await running

        with bar, asyncio.Runner(loop_factory=new_loop) as runner:
            try:
                return runner.run(run())
            except asyncio.CancelledError:
                raise KeyboardInterrupt from None

    async def _run(self, bar: Progress) -> Figures:
        async with self.global_options.async_client(self.prefer) as client:
            await client.theme(self.theme)  # fails at once if no node answers
            chunk = bytes(self.size_bytes)
            tasks = [
                asyncio.ensure_future(self._cycle_sessions(client, chunk))
                for _ in range(self.count)
            ]

            try:
                await self._wait(self.warm_up_s, tasks, bar)
                self._latencies_s.clear()

                begun_s = time.monotonic()
                cpu_s = time.process_time()
                await self._wait(self.seconds, tasks, bar)
                while not self._latencies_s:  # a slow cluster needs longer for its first operation
                    await self._wait(_PERIOD_S, tasks, bar)
                lasted_s = time.monotonic() - begun_s
                cpu_s = time.process_time() - cpu_s
                latencies_s = sorted(self._latencies_s)
            finally:
                self._is_over = True
                await asyncio.gather(*tasks, return_exceptions=True)

        return Figures(
            sessions=self.count,
            seconds=lasted_s,
            operations=len(latencies_s),
            operations_per_s=len(latencies_s) / lasted_s,
            p50_ms=_percentile(latencies_s, 50),
            p99_ms=_percentile(latencies_s, 99),
            client_cpu_us=1e6 * cpu_s / len(latencies_s),
            client_cpu_share=cpu_s / lasted_s,
        )

    async def _cycle_sessions(self, client: Client, chunk: bytes) -> None:
        """Take one session after another through its life, and record each operation's latency."""
        now = time.monotonic
        record = self._latencies_s.append
        while not self._is_over:
            begun_s = now()
            session = await client.new(self.theme, chunk)
            new_s = now()
            record(new_s - begun_s)

            await session.append(chunk)
            first_s = now()
            record(first_s - new_s)

            await session.append(chunk)
            second_s = now()
            record(second_s - first_s)

            await session.remove()
            record(now() - second_s)

    async def _wait(self, seconds: float, tasks: list[asyncio.Task[None]], bar: Progress) -> None:
        """Wait, and show the progress. Raises the error of a task that fails."""
        end_s = time.monotonic() + seconds
        while (left_s := end_s - time.monotonic()) > 0:
            count_before = len(self._latencies_s)
            begun_s = time.monotonic()
            await asyncio.wait(tasks, timeout=min(left_s, _PERIOD_S), return_when="FIRST_EXCEPTION")
            for task in tasks:
                if task.done():
                    task.result()

            passed_s = max(time.monotonic() - begun_s, 1e-6)
            rate = (len(self._latencies_s) - count_before) / passed_s
            bar.update(bar.task_ids[0], advance=passed_s, rate=f"{rate:,.0f}")


def _percentile(sorted_s: list[float], percent: int) -> float:
    return 1000 * sorted_s[min(len(sorted_s) * percent // _PERCENT, len(sorted_s) - 1)]
