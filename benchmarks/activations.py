"""Measures the CPU time of a worker for functions: `python -m benchmarks.activations`.

The first table compares functions with one task with the client of an earlier commit. The second
shows that replays and fan-outs take linear time. Each figure comes from a new process, which talks
to the same server in memory. The clients take turns, and the tables show medians.
"""

import argparse
import os
import statistics
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.machine import describe
from ritornello.testing import LocalServer

ROOT = Path(__file__).parents[1]
EARLIER = "d4861e5"
ONE_TASK = {
    "plain": ("No steps", 1_000),
    "steps": ("Three steps", 500),
    "blocking": ("Three steps, `ritornello.sync`", 500),
    "timeouts": ("Three steps, each in `asyncio.timeout`", 500),
    "leaves": ("Two steps, and a replay after a sleep between them", 500),
}
LINEAR = {
    "after_steps": ("A replay of steps that take a `uuid4()`", 1_000, 9_000),
    "after_messages": ("A replay of messages", 1_000, 9_000),
    "conversation": ("A conversation in which each message wakes the run", 100, 1_000),
    "gather": ("A `gather` of steps", 1_000, 9_000),
    "gather_children": ("A `gather` of children's results, with the children", 500, 4_500),
    "results": ("`start_many` and `app.results`, with the children", 2_000, 20_000),
}


def measure(url: str, sdk: Path, load: str, count: int) -> float:
    """Return the CPU time for each of `count` things, in µs."""
    command = [sys.executable, str(Path(__file__).with_name("activations_worker.py"))]
    done = subprocess.run(  # noqa: S603 - our own program
        [*command, url, load, str(count)],
        env={**os.environ, "PYTHONPATH": str(sdk), "PYTHONSAFEPATH": "1"},
        stdout=subprocess.PIPE,
        check=True,
    )
    return float(done.stdout) * 1e6 / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="(default 5)")
    parser.add_argument("--earlier", default=EARLIER, help=f"a commit (default {EARLIER})")
    parser.add_argument("--only", nargs="+", choices=[*ONE_TASK, *LINEAR], help="only these loads")
    arguments = parser.parse_args()
    rounds, only = range(arguments.rounds), arguments.only or [*ONE_TASK, *LINEAR]
    print(describe())
    archive = subprocess.check_output(["git", "archive", arguments.earlier, "sdk"], cwd=ROOT)  # noqa: S603, S607
    with TemporaryDirectory() as folder, LocalServer() as server:
        subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)  # noqa: S607
        sdks = ROOT / "sdk", Path(folder, "sdk")
        print(f"\n| One task, CPU µs per run | Now | {arguments.earlier} | Ratio |")
        print("| --- | --: | --: | --: |")
        for load, (name, count) in ONE_TASK.items():
            if load in only:
                pairs = [[measure(server.url, one, load, count) for one in sdks] for _ in rounds]
                now, earlier = map(statistics.median, zip(*pairs, strict=True))
                ratio = statistics.median(one / other for one, other in pairs)
                print(f"| {name} | {now:,.0f} | {earlier:,.0f} | {ratio:.2f} |", flush=True)
        print("\n| CPU µs per record or child | Few | Many | Ratio |\n| --- | --: | --: | --: |")
        for load, (name, *counts) in LINEAR.items():
            if load in only:
                pairs = [
                    [measure(server.url, sdks[0], load, one) for one in counts] for _ in rounds
                ]
                few, many = map(statistics.median, zip(*pairs, strict=True))
                sizes = " and ".join(f"{one:,}" for one in counts)
                print(
                    f"| {name}: {sizes} | {few:,.0f} | {many:,.0f} | {many / few:.2f} |", flush=True
                )


if __name__ == "__main__":
    main()
