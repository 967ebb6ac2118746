"""A node starts with any journal and checkpoint that a crash can leave, and refuses all others."""

import pytest

from ritornello_cluster.consensus.log import Recovered
from ritornello_cluster.consensus.messages import SnapshotInstalled, SnapshotOffer
from ritornello_cluster.failures import MisalignedError
from ritornello_cluster.recovery import align, check_presence
from ritornello_cluster.storage.records import Base, Vote
from tests.cluster.snapshot_sides import Side


def journal(base: tuple[int, int], *terms: int, commit: int | None = None) -> Recovered:
    entries = [(b"\x96", index, term) for index, term in enumerate(terms, base[0] + 1)]
    committed = base[0] if commit is None else commit
    return Recovered(*base, entries, max((base[1], *terms)), None, committed)


def test_a_new_node_has_neither_a_journal_nor_a_checkpoint() -> None:
    assert align(Recovered(), None) == (Recovered(), ())


def test_a_complete_journal_needs_no_checkpoint() -> None:
    found = journal((1, 0), 1, 1)
    assert align(found, None) == (found, ())


@pytest.mark.parametrize("index", [5, 6, 7])
def test_a_checkpoint_within_the_journal_sets_the_commit_index(index: int) -> None:
    found = journal((5, 2), 2, 3)
    aligned, records = align(found, (index, {5: 2, 6: 2, 7: 3}[index]))
    # Applied entries were committed, even if the journal does not say so.
    assert (aligned, records) == (found._replace(commit_index=index), ())


def test_a_commit_index_beyond_the_checkpoint_stays() -> None:
    found = journal((5, 2), 2, 3, commit=7)
    assert align(found, (6, 2)) == (found, ())


def test_a_snapshot_older_than_the_checkpoint_is_not_installed() -> None:
    # The commit index is written only with other records, so the journal's commit index may be old.
    aligned, _ = align(journal((1, 0), *[1] * 10, commit=5), (10, 1))
    follower = Side(aligned)
    follower.follow(1, (1, 0), commit=1)
    follower.sent.clear()
    follower.deliver("b", SnapshotOffer(1, 7, 8, 1, 100, bytes(32)))
    assert follower.sent == [("b", SnapshotInstalled(1, 7, 10))]


def test_a_snapshot_that_the_journal_does_not_mention_yet_replaces_its_entries() -> None:
    aligned, records = align(journal((5, 2), 2, 3), (20, 4))
    assert (aligned.base_index, aligned.base_term, aligned.entries) == (20, 4, ())
    assert (aligned.commit_index, aligned.term) == (20, 4)
    assert records == [Vote(4, None), Base(20, 4)]


def test_a_vote_of_a_term_before_the_snapshots_is_dropped() -> None:
    found = journal((5, 2), 2, 3)._replace(voted_for="b")
    aligned, records = align(found, (20, 4))
    assert (aligned.term, aligned.voted_for) == (4, None)
    assert records == [Vote(4, None), Base(20, 4)]
    aligned, records = align(found._replace(term=7), (20, 4))
    assert (aligned.term, aligned.voted_for) == (7, "b")
    assert records == [Base(20, 4)]


def test_a_snapshot_replaces_entries_that_were_never_committed() -> None:
    aligned, records = align(journal((5, 2), 2, 2, 2), (7, 3))
    assert (aligned.base_index, aligned.entries) == (7, ())
    assert records == [Vote(3, None), Base(7, 3)]


@pytest.mark.parametrize(
    ("found", "checkpoint", "problem"),
    [
        (journal((5, 2), 2), None, "after entry 5, but the checkpoint .* missing"),
        (journal((5, 2), 2), (3, 1), "ends with entry 3, but the journal begins after 5"),
        (journal((5, 2), 2), (5, 3), "entry 5 in term 3, the journal in 2"),
        (journal((5, 2), 3, 3, 3, 3, 3, commit=10), (8, 4), "entry 8 in term 4, the journal in 3"),
    ],
    ids=["missing", "old", "another history", "another history of committed entries"],
)
def test_a_checkpoint_that_does_not_fit_the_journal_is_refused(
    found: Recovered, checkpoint: tuple[int, int] | None, problem: str
) -> None:
    with pytest.raises(MisalignedError, match=problem):
        align(found, checkpoint)


def test_a_checkpoint_without_its_journal_is_refused() -> None:
    with pytest.raises(MisalignedError, match="its journal is missing"):
        check_presence(has_journal=False, has_checkpoint=True)


def test_a_journal_without_a_checkpoint_is_accepted() -> None:
    check_presence(has_journal=False, has_checkpoint=False)
    check_presence(has_journal=True, has_checkpoint=False)
    check_presence(has_journal=True, has_checkpoint=True)
