"""Measures the Python client with three nodes on this machine: `python -m benchmarks.client`.

Starts the nodes and runs `ritornello bench`, which works on one session after another: create,
append, append, remove, with 256 bytes each.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.function_peers.serve_ritornello import check_at_the_leader
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from ritornello_api.dev import LocalCluster


async def run(directory: Path, seconds: float) -> None:
    async with LocalCluster(directory, nodes=3, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready()
        command = [sys.executable, "-m", "ritornello.cli", "--url", ",".join(cluster.urls)]
        command += ["--json", "bench", "--prefer", "leader", "--seconds", str(seconds)]
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
        output, _ = await process.communicate()
        if process.returncode:
            sys.exit("`ritornello bench` failed")
        check_at_the_leader([one.http_port for one in cluster.nodes.values()])
    print(
        head(
            "Sessions in flight",
            "Throughput, operations/s",
            "Latency p50, p99, ms",
            "Client CPU time, µs",
        )
    )
    for one in map(json.loads, output.splitlines()):
        print(
            row(
                f"{one['sessions']:,}",
                f"{one['operations_per_s']:,.0f}",
                f"{one['p50_ms']:.1f}, {one['p99_ms']:.1f}",
                f"{one['client_cpu_us']:.0f}",
            )
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.client",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seconds", type=float, default=10.0, help="of each load (default: 10)")
    parser.add_argument("--directory", type=Path, help="directory for all data, on a real disk")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="ritornello-bench-", dir=options.directory) as place:
        print(describe(Path(place)))
        asyncio.run(run(Path(place), options.seconds))


if __name__ == "__main__":
    main()
