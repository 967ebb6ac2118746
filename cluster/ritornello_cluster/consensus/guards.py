"""Guards against defects of PySyncObj. Only tests switch guards off, to prove their need.

`docs/divergence.md` lists what goes wrong without each guard, and a seed of the simulation that
shows it.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Guards:
    """All guards are on, except in tests."""

    matching_entries_stay: bool = True  # entries that are sent again truncate nothing
    acks_name_their_term: bool = True  # acks of other terms are not counted
    promises_wait_for_disk: bool = True  # acks and votes are sent after the fsync
    own_copy_waits_for_disk: bool = True  # the leader counts its own copy after the fsync
    only_voters_count: bool = True  # the copy of a standby or a learner commits nothing
    checkpoints_wait_for_journal: bool = True  # a checkpoint has only entries that are on this disk
    one_vote_a_member: bool = True  # a member's vote counts once
    commit_stays_within_verified: bool = True  # only entries that match the leader's are committed
    pre_vote: bool = True  # a node that would lose does not start an election
    check_quorum: bool = True  # a leader without a majority steps down
    disks_are_known: bool = True  # a member that lost its data votes only after catching up
    # Members change again only after the last change is committed.
    one_change_at_a_time: bool = True
    old_terms_are_answered: bool = True  # a leader of an old term is told the current term
    retries_are_recognised: bool = True  # a resent batch keeps its sequence number
    batches_stay_in_order: bool = True  # batches after a declined one are declined too
    leases_get_grace: bool = True  # a new or suspended leader waits before it reaps
    reads_wait_for_barrier: bool = True  # a read waits for a quorum, or for a barrier in the log


ALL_GUARDS = Guards()
