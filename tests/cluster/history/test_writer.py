"""On a full disk, the history drops rows only if that helps, and the oldest first."""

import shutil
from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest

from ritornello_cluster.history import file as file_module
from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.history.rows import END_MAX
from ritornello_cluster.history.writer import Writer
from tests.cluster.history.rows import fill
from tests.support.profiles import IS_LONG, SEED

KIB = 1024
DISK_BYTES = 6400 * KIB
LEAST_BYTES = DISK_BYTES // 64
ROWS = 100


@pytest.fixture
def disk(monkeypatch):
    """What the disk says about itself."""
    usage = SimpleNamespace(total=DISK_BYTES, free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(file_module, "_STEP_ROWS", 4)
    return usage


@pytest.mark.slow
@pytest.mark.data
def test_rows_are_dropped_only_to_reach_a_goal(tmp_path, disk):
    """Each writer is new, as after any move. `test_own_files.py` makes the moves themselves."""
    chance, kinds = Random(1 + SEED), set()
    for _ in range(200 if IS_LONG else 20):
        with closing(HistoryFile(None, "owner")) as file:
            fill(file, 0, ROWS, data=chance.randbytes(4 * KIB))
            disk.free = chance.choice((0, chance.randrange(400 * KIB)))
            goals = [chance.randrange(900 * KIB) for _ in range(2)]
            room_bytes = file.size_bytes + disk.free
            reachable = [one for one in goals if disk.free < one <= room_bytes - LEAST_BYTES]

            budget = Writer(tmp_path / "history.db", "owner").budget(file, 0, goals)
            while file.tidy(0, END_MAX, budget):
                pass

            kept = [one for one in range(1, ROWS + 1) if file.read(one, now_ms=0).details]
            assert kept == list(range(ROWS + 1 - len(kept), ROWS + 1))
            if reachable:
                assert 0 <= room_bytes - file.size_bytes - max(reachable) < 32 * KIB
            else:
                assert len(kept) == ROWS
            kinds.add(bool(reachable))
    assert kinds == {True, False}


def test_the_history_stops_growing_while_it_cannot_end_a_shortage(tmp_path, disk):
    writer, goals = Writer(tmp_path / "history.db", "owner"), [DISK_BYTES // 2]
    with closing(HistoryFile(None, "owner")) as file:
        budget = writer.budget(file, 0, goals)
        fill(file, 0, ROWS, data=Random(1).randbytes(2 * KIB))
        assert writer.budget(file, 0, goals) == budget < file.size_bytes
        disk.free = DISK_BYTES
        assert writer.budget(file, 0, goals) == DISK_BYTES // 10
