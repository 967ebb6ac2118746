"""Invariants that are checked after every step.

Safety (Raft, figure 3): each term has at most one leader, elected by a majority; logs that agree on
an entry agree on all earlier entries; a committed entry is on a majority's disks, is in every later
leader's log, and never changes. Nodes at the same index have the same state. A node's own
checkpoint is never ahead of its journal. `clients` checks the answers to clients.
"""

from collections.abc import Iterable

from ritornello_cluster.consensus.log import NO_OP
from ritornello_state import Applied
from tests.simulation.disks import Disks
from tests.simulation.node import SimNode, old_disk

DIGEST_EVERY = 8


class ViolationError(AssertionError):
    """A node or the cluster broke one of its guarantees."""


def voters_of(node: SimNode) -> list[tuple[str, int]]:
    """The voters according to a node, with the ids of their disks."""
    assert node.replica is not None
    member = node.replica.member
    members = member.log.members
    if members is None:
        return [(name, old_disk(name)) for name in member.voters]
    return [(one.node_id, one.disk) for one in members.listed if one.is_voter]


def _was_only_voter(node: SimNode, index: int) -> bool:
    """Whether the list of members that was valid at an entry has no voter except this node."""
    assert node.replica is not None
    lists = node.replica.member.log._members  # noqa: SLF001
    members = [listed for at, listed in lists if at <= index][-1]
    return members is not None and list(members.voters()) == [node.name]


class _Seen:
    """How far a node's log was checked."""

    def __init__(self, last: tuple[int, int], committed_index: int) -> None:
        self.last = last
        self.committed_index = committed_index


class Checks:
    """Checks the nodes after every step."""

    def __init__(self) -> None:
        self.disks = Disks()
        self.leaders: dict[int, str] = {}  # by term
        self.committed: dict[int, tuple[int, bytes]] = {}  # term and command by index
        self.committed_index = 0
        self._commit_terms: dict[int, int] = {}  # by index: term of the first commit
        self._entries: dict[tuple[int, int], tuple[int, bytes]] = {}  # previous term, command
        self._digests: dict[int, tuple[int, int, int]] = {}
        self._seen: dict[str, _Seen] = {}

    def started(self, node: SimNode) -> None:
        assert node.replica is not None
        log = node.replica.member.log
        self.disks.started(node.key, log)
        self._seen[node.name] = _Seen((log.base_index, log.base_term), log.base_index)

    def step(self, nodes: Iterable[SimNode]) -> None:
        for node in nodes:
            if node.host is not None and node.host.has_moved:  # usually one node per step
                node.host.has_moved = False
                if node.replica is not None:
                    self._log(node)
                    self._leader(node)

    def applied(self, node: SimNode, applied: Applied) -> None:
        if applied.index % DIGEST_EVERY or node.replica is None:
            return
        machine = node.replica.machine
        # A node that loads a checkpoint computes the sizes again, and they decide later results.
        digest = machine.digest(), machine.size_bytes, machine.evictable_bytes
        known = self._digests.setdefault(applied.index, digest)
        if known != digest:
            raise ViolationError(f"{node.name} has another state at {applied.index}")

    def checkpointed(self, node: SimNode, index: int, term: int) -> None:
        if not self.disks.has(node.key, index, term):
            raise ViolationError(f"the checkpoint of {node.name} is ahead of its journal: {index}")

    def _leader(self, node: SimNode) -> None:
        assert node.replica is not None
        member = node.replica.member
        if not member.is_leader:
            return
        known = self.leaders.get(member.term)
        if known == node.name:
            return
        if known is not None:
            raise ViolationError(f"{known} and {node.name} both lead in term {member.term}")
        self.leaders[member.term] = node.name
        # The only voter leads before its vote is on disk, but commits nothing until then.
        if member.others and not self.disks.elects(node.name, member.term, voters_of(node)):
            raise ViolationError(f"{node.name} leads in term {member.term} without being elected")
        # The leader must have all entries that were committed in earlier terms.
        # It may lack entries of later terms, if it learns late that it won an old election.
        index = self.committed_index
        while index > 0 and self._commit_terms.get(index, 0) >= member.term:
            index -= 1
        if index > member.log.base_index:
            term, _ = self.committed[index]
            if member.log.term_at(index) != term:
                raise ViolationError(
                    f"{node.name} leads in term {member.term} without entry {index}, "
                    f"which was committed in term {term}"
                )

    def _log(self, node: SimNode) -> None:
        assert node.replica is not None
        member = node.replica.member
        log, seen = member.log, self._seen[node.name]
        last = (log.last_index, log.last_term)
        if last != seen.last:
            first = max(min(seen.last[0], last[0]), log.base_index + 1)
            for index in range(first, last[0] + 1):
                self._entry(node, index)
            seen.last = last
        if member.committed_index > seen.committed_index:
            # A leader that has just stepped down can be the first to commit an entry too.
            is_first = member.committed_index > self.committed_index
            first = max(seen.committed_index, log.base_index) + 1
            for index in range(first, member.committed_index + 1):
                self._commit(node, index)
            seen.committed_index = member.committed_index
            if member.is_leader or is_first:
                self._majority(node, member.committed_index)

    def _majority(self, node: SimNode, index: int) -> None:
        assert node.replica is not None
        term = node.replica.member.log.term_at(index)
        # A single voter's entries need only its own disk, even if it has added a voter after them.
        # That voter cannot be elected without it.
        voters = [node.key] if _was_only_voter(node, index) else voters_of(node)
        if term is not None and not self.disks.holds(index, term, voters):
            raise ViolationError(
                f"{node.name} commits entry {index} of term {term}, which no majority has on disk"
            )

    def _entry(self, node: SimNode, index: int) -> None:
        assert node.replica is not None
        log = node.replica.member.log
        command, _, term = log.entry_at(index)
        content = (log.term_at(index - 1) or 0, command)
        known = self._entries.setdefault((index, term), content)
        if known != content:
            raise ViolationError(f"{node.name} has another entry {index} of term {term}")

    def _commit(self, node: SimNode, index: int) -> None:
        assert node.replica is not None
        command, _, term = node.replica.member.log.entry_at(index)
        known = self.committed.setdefault(index, (term, command))
        if known != (term, command):
            raise ViolationError(
                f"{node.name} commits entry {index} of term {term}, "
                f"which was committed in term {known[0]}"
            )
        if index > self.committed_index:
            self.committed_index = index
            self._commit_terms[index] = node.replica.member.term

    @property
    def batches(self) -> int:
        """The number of committed entries, without the first entry of each leader."""
        return sum(command != NO_OP for _, command in self.committed.values())
