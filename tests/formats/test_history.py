"""A history that an earlier commit has written can be read."""

from contextlib import closing
from pathlib import Path

from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.history.rows import FinalPhase, Query
from tests.formats.test_formats import unpack


def test_a_history_of_format_1_opens(tmp_path):
    unpack(Path(__file__).parent / "76d2d73", tmp_path)
    owner = "formats/3507789119217327982"  # the cluster and the disk
    with closing(HistoryFile(str(tmp_path / "history.db"), owner)) as file:
        page = file.search(Query(themes=frozenset([8])))
        assert file.gaps() == []
    assert [(one.id, one.outcome) for one in page.runs] == [(18, FinalPhase.RETURNED)]
