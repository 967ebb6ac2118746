"""A history that an earlier commit has written can be read."""

import lzma
from contextlib import closing
from pathlib import Path

import pytest

from ritornello_cluster.history.file import HistoryFile, owner_of
from ritornello_cluster.history.rows import FinalPhase, Query
from tests.api.commands.disks import run
from tests.formats.saved import unpack


def test_a_history_of_format_1_opens(tmp_path):
    unpack(Path(__file__).parent / "76d2d73", tmp_path)
    owner = "formats/3507789119217327982"  # the cluster and the disk
    with closing(HistoryFile(str(tmp_path / "history.db"), owner)) as file:
        page = file.search(Query(themes=frozenset([8])))
        assert file.gaps() == []
    assert [(one.id, one.outcome) for one in page.runs] == [(18, FinalPhase.RETURNED)]


@pytest.mark.live
@pytest.mark.parametrize(
    ("version", "run_id"), [(109, 18), (110, 18), (111, 18), (112, 753954470827)]
)
def test_a_backup_with_a_history_is_restored(tmp_path, version, run_id):
    """Each file is from `backup --history --data-directory`, with a saved folder of its format."""
    saved = Path(__file__).parent / f"backup-{version}.db.xz"
    backup, path = tmp_path / "backup.db", str(tmp_path / "new" / "history.db")
    backup.write_bytes(lzma.decompress(saved.read_bytes()))
    result = run("restore", "--from", backup, "--data-directory", tmp_path / "new")
    assert result.exit_code == 0, result.output
    with closing(HistoryFile(path, owner_of(path))) as file:
        page = file.search(Query(themes=frozenset([8])))
        assert file.gaps() == []
    assert (run_id, FinalPhase.RETURNED) in [(one.id, one.outcome) for one in page.runs]
