"""A short trial without what macOS lacks. The part `macos` of `make test-release` tries more."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import asyncio, multiprocessing, os, time
import ritornello.sync, ritornello.testing
from ritornello_cluster.storage.state_reading import connect

assert (os.listdir("/proc"), multiprocessing.get_start_method()) == ([], "spawn")
assert connect("any", "mode=memory").execute("PRAGMA fullfsync").fetchone() == (1,)

with ritornello.testing.LocalServer():
    assert time.monotonic() <= asyncio.new_event_loop().time() <= time.monotonic(), "timers jump"

with ritornello.testing.Cluster(1) as cluster:
    app = ritornello.sync.App(cluster.urls, large_values="large")

    @app.function
    def count(text: str) -> int:
        return app.step(len, text)

    with app.working():
        print(count.start("x" * 2_000_000).result(), os.listdir("large"))
"""


@pytest.mark.needs("root")
def test_the_test_kit_a_server_and_a_worker(tmp_path: Path) -> None:
    command = [Path(__file__).with_name("run"), sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)  # noqa: S603 - ours
    assert (done.returncode, done.stdout) == (0, "2000000 ['count']\n"), done.stderr
    assert "ulimit" not in done.stderr
