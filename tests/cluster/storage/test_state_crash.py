"""Kill processes that write checkpoints. The last or the previous checkpoint is always on disk."""

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from tests.cluster.storage.state_files import Log, listing, listing_of, opened
from tests.state.disk import whole

pytestmark = pytest.mark.live


KILLS = 5


def run_and_kill(path: Path, commits: int, delay_s: float) -> int:
    """Run a child, and kill it some time after it has reported this number of commits.

    Returns the last index that it reported as committed, or 0.
    """
    command = [sys.executable, "-m", "tests.cluster.storage.checkpoint_child", str(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:  # noqa: S603 - ours
        assert child.stdout is not None
        assert child.stdout.readline() == "ready\n"
        reported = [child.stdout.readline() for _ in range(commits)]
        time.sleep(delay_s)
        assert child.poll() is None, "the child exited unexpectedly"
        child.kill()
        lines = "".join([*reported, child.stdout.read()]).split("\n")
    # The text after the last newline is incomplete.
    return int(lines[-2]) if len(lines) > 1 else 0


def kill_repeatedly(path: Path, kills: int, seed: int) -> int:
    """Kill processes that write checkpoints, until one was interrupted in a transaction.

    Returns how many of the kills interrupted a transaction that had reached the file.
    """
    random = Random(seed)
    twin = Log()
    hot = 0
    on_disk = 0
    done = 0
    while done < kills or not hot:
        done += 1
        said = run_and_kill(path, random.randrange(4), random.uniform(0, 0.03))
        if not path.exists():
            assert said == 0
            continue
        journal = path.with_name("state.db-journal")
        hot += journal.exists() and journal.stat().st_size > 512
        with closing(opened(path)) as file:
            found = file.applied_index
            assert max(said, on_disk) <= found <= max(said, on_disk) + 1
            assert file.applied_term == found % 7
            while twin.machine.applied_index < found:
                twin.step()
            assert listing_of(file) == listing(whole(twin.machine))
            assert file.load_machine().digest() == twin.machine.digest()
        on_disk = found
    return hot


def test_a_killed_process_leaves_a_checkpoint(tmp_path: Path) -> None:
    assert kill_repeatedly(tmp_path / "state.db", KILLS, seed=1)


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_many_killed_processes_leave_a_checkpoint(tmp_path: Path) -> None:
    assert kill_repeatedly(tmp_path / "state.db", 100, seed=2) > 10
