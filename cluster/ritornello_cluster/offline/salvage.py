"""Makes a state from the readable data on a damaged disk, and lists the lost data.

An intact checkpoint and the entries after it are enough for the complete state. If the journal goes
back to the first entry, the entries alone are enough. Otherwise the state consists of the readable
rows of the damaged checkpoint. Journal entries are *not* applied to these rows: on an incomplete
state they would have different effects, even on other sessions, because ids are assigned in
sequence.
"""

from dataclasses import dataclass, field
from pathlib import Path

from ritornello_cluster.consensus.log import NO_OP
from ritornello_cluster.offline.disk import Replay, opened, read_checkpoint
from ritornello_cluster.offline.errors import NothingLeftError
from ritornello_cluster.offline.new_cluster import digest_of
from ritornello_cluster.offline.salvage_journal import JournalScan, scan_journal
from ritornello_cluster.offline.salvage_state import CheckpointScan, scan_checkpoint
from ritornello_cluster.storage.errors import DamagedError
from ritornello_state import Item, StateMachine, load
from ritornello_state.errors import DamagedStateError
from ritornello_state.levels import LOWEST_LEVEL
from ritornello_state.records import CHECK

_CHANGED = (
    "the whole checkpoint can be read, but its digest is wrong: some of the data was changed, and "
    "it is unknown which"
)
_NO_BEGINNING = (
    "does not go back to the first entry: without the first entries, the later ones are useless"
)

UNKNOWN = "unknown"  # stands for the cluster id if the disk no longer has it


@dataclass(slots=True)
class Salvaged:
    """A state made from a damaged disk, and a list of the lost data."""

    replay: Replay  # holds the state machine
    cluster_id: str
    index: int  # the highest known index of the log
    term: int  # the highest known term
    problems: list[str]  # damage to the files
    lost: list[str] = field(default_factory=list)  # data that is not in the state
    parked: int = 0  # sessions that are parked because some of their data is lost

    @property
    def machine(self) -> StateMachine:
        return self.replay.machine


def salvage(directory: Path) -> Salvaged:
    """Make a state from a damaged disk.

    Raises `NothingLeftError`, the errors of `opened`, and `StorageError` for errors other than
    damage.
    """
    damage: list[str] = []
    rows = CheckpointScan()
    with opened(directory) as (journal, path):
        if path is not None:
            try:
                machine, summary = read_checkpoint(path)
            except DamagedError as error:
                damage.append(str(error))
                rows = scan_checkpoint(path)
            else:
                scan = scan_journal(journal, summary.applied_index, summary.applied_term)
                return _replay_journal(machine, summary.cluster_id, scan)
        scan = scan_journal(journal)

    scan.problems += damage
    cluster_id = UNKNOWN if scan.identity is None else scan.identity.cluster_id
    cluster_id = rows.cluster_id or cluster_id

    # The journal can replace the checkpoint if it has all entries, from the first entry of the log
    # to the last entry of the checkpoint.
    needed_index = scan.last_index if rows.applied is None else rows.applied[0]
    if len(scan.log) > 1 and (path is None or scan.log[-1].index >= needed_index):
        return _replay_journal(StateMachine(level=LOWEST_LEVEL), cluster_id, scan)
    if path is None:
        why = _NO_BEGINNING if scan.frames else "is unreadable"
        raise NothingLeftError(f"{directory} has no checkpoint, and its journal {why}")
    return _load_rows(rows, cluster_id, scan)


def _replay_journal(machine: StateMachine, cluster_id: str, scan: JournalScan) -> Salvaged:
    """Apply the entries that certainly follow the state's last entry."""
    replay = Replay(machine)
    for index, _, command in scan.log[1:]:
        if command != NO_OP:
            try:
                replay.apply(index, command)
            except Exception as error:
                raise NothingLeftError(f"entry {index} cannot be applied: {error!r}") from error

    last = scan.log[-1]
    lost = []
    if not scan.frames:
        lost.append(f"there is no journal: all entries after {last.index} are lost")
    if scan.last_index > last.index:
        lost.append(
            f"entries {last.index + 1} to {scan.last_index} of the log are lost, or useless "
            "without earlier entries that are lost"
        )
    index = max(scan.last_index, last.index)
    term = max(scan.term, last.term, machine.term)
    return Salvaged(replay, cluster_id, index, term, scan.problems, lost)


def _load_rows(rows: CheckpointScan, cluster_id: str, scan: JournalScan) -> Salvaged:
    """Make a state from the readable rows of a damaged checkpoint."""
    if not rows.items:
        raise NothingLeftError("the checkpoint is unreadable")
    _, applied_index, *_ = rows.items[0].fields or ()
    try:
        machine = load([*rows.items, Item(CHECK, 0, (digest_of(rows.items), applied_index))])
    except DamagedStateError as error:  # valid items can contradict each other
        raise NothingLeftError(f"the rest of the checkpoint is inconsistent: {error}") from error

    lost = rows.problems or [_CHANGED]
    index, term = rows.applied or (0, 0)
    if scan.last_index > machine.applied_index:
        lost.append(
            f"entries {machine.applied_index + 1} to {scan.last_index} of the log are not used: on "
            "an incomplete state they would have different effects"
        )
    index = max(index, scan.last_index)
    term = max(term, scan.term, machine.term)
    return Salvaged(Replay(machine), cluster_id, index, term, scan.problems, lost, rows.parked)
