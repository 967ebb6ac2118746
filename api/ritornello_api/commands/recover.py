"""`ritornello-server recover`: explains what is wrong with a disk, and what can be done.

The command does the same checks as a node that starts, but explains the results, and never changes
the disk.
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

import click

from ritornello_api.commands.formatting import moment, sessions
from ritornello_api.commands.history_report import report_history
from ritornello_api.commands.refusals import CommandError, refusals
from ritornello_api.commands.restore import identity_or_refuse, next_steps
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.settings.table import SETTINGS
from ritornello_cluster import MisalignedError
from ritornello_cluster.consensus.log import Recovered
from ritornello_cluster.history.rows import Copy
from ritornello_cluster.offline.disk import (
    HISTORY,
    JOURNAL,
    STATE,
    has_half_written,
    opened,
    read_checkpoint,
    read_journal,
)
from ritornello_cluster.offline.history import History, pages_on_disk, whole_log
from ritornello_cluster.offline.new_cluster import check_empty, make_member, release_all
from ritornello_cluster.offline.salvage import Salvaged, salvage
from ritornello_cluster.offline.salvage_journal import JournalScan, scan_journal
from ritornello_cluster.recovery import JOURNAL_MISSING, align
from ritornello_cluster.storage.disk import OsDirectory
from ritornello_cluster.storage.errors import (
    DiskError,
    LockedError,
    OtherVersionError,
    StorageError,
    WrongIdentityError,
)
from ritornello_cluster.storage.records import Identity
from ritornello_cluster.storage.state_file import Summary

_SHOWN_MAX = 50  # maximum number of problems to list, and of losses


class Kind(StrEnum):
    """The result of a check."""

    WHOLE = "whole"
    EXPECTED = "expected"  # normal after a crash; the node repairs it when it starts
    DAMAGED_JOURNAL = "damaged journal"
    DAMAGED_CHECKPOINT = "damaged checkpoint"
    MISSING = "missing file"
    MISALIGNED = "files from different times"
    VERSION = "different version"
    IDENTITY = "disk of another node"
    UNREADABLE = "unreadable"


# Explanations for the person who has to decide what to do.
MEANINGS = {
    Kind.DAMAGED_JOURNAL: "Some data before the end of the journal has changed since it was "
    "written. A power failure does not cause this, but a failing disk or another program can. It "
    "is no longer certain how this node voted, and what it acknowledged.",
    Kind.DAMAGED_CHECKPOINT: "The file exists, but its data has changed since it was written. The "
    "journal does not go back to the first entry, so it is not enough to restore the state.",
    Kind.MISSING: "A file is missing, which a crash does not cause. Without it, the node does not "
    "know what it has acknowledged. If it started anyway, acknowledged changes could be lost.",
    Kind.MISALIGNED: "The journal and the checkpoint are both readable, but from different times. "
    "Perhaps one of them was copied from elsewhere. Only copy the whole directory of a node, and "
    "only while it is stopped.",
    Kind.VERSION: "Nothing is damaged. Start the release that wrote the data. To go back to an "
    "older release, you need a backup from that time.",
    Kind.IDENTITY: "Nothing is damaged. The disk belongs to another node, or the settings node.id "
    "and node.cluster_id have changed.",
    Kind.UNREADABLE: "The operating system cannot read the data, for the reason above. Usually, "
    "the disk is failing.",
}

# After these findings, the data can still be used, so it need not be replaced.
_USABLE = {Kind.VERSION, Kind.IDENTITY}


class Finding(NamedTuple):
    kind: Kind
    text: str


@dataclass(slots=True)
class Report:
    """All findings about a disk."""

    directory: Path
    identity: Identity | None = None
    clusters: dict[str, str] = field(default_factory=dict)  # the cluster id in each file, by name
    findings: list[Finding] = field(default_factory=list)

    def add(self, kind: Kind, text: str) -> None:
        self.findings.append(Finding(kind, text))

    @property
    def wrong(self) -> list[Kind]:
        """The kinds of findings for which `serve` refuses the disk."""
        kinds = [finding.kind for finding in self.findings]
        return [kind for kind in dict.fromkeys(kinds) if kind not in {Kind.WHOLE, Kind.EXPECTED}]

    @property
    def status(self) -> ExitStatus:
        """The exit status with which `serve` would refuse the disk; 0 if it would accept it."""
        if not self.wrong:
            return ExitStatus.STOPPED
        return ExitStatus.NODE_FAILED if self.wrong == [Kind.UNREADABLE] else ExitStatus.DISK


def examine(directory: Path, cluster_id: str | None = None, node_id: str | None = None) -> Report:
    """Check a disk. If ids are given, also check that the disk belongs to this node and cluster.

    Raises `UnsuitableError`, `LockedError` if its node is running, and `DiskError` if this
    process may not read it, or if the path is a file.
    """
    report = Report(directory)
    try:
        with opened(directory) as (journal, path):
            _examine(report, journal, path)
    except DiskError as error:
        report.add(_kind_of(error, Kind.UNREADABLE), str(error))
    _examine_identity(report, cluster_id, node_id)
    return report


def _examine(report: Report, journal: OsDirectory | None, path: Path | None) -> None:
    if journal is None:
        report.add(Kind.MISSING, f"{report.directory / JOURNAL}: {JOURNAL_MISSING}")
    summary = None if path is None else _examine_checkpoint(report, path)
    recovered = None if journal is None else _examine_journal(report, journal)

    # Compare journal and checkpoint only if neither was reported as damaged above.
    if recovered is not None and (summary is not None or path is None):
        try:
            align(recovered, None if summary is None else summary[:2])
        except MisalignedError as error:
            report.add(Kind.MISSING if path is None else Kind.MISALIGNED, str(error))


def _examine_checkpoint(report: Report, path: Path) -> Summary | None:
    try:
        if has_half_written(path):
            report.add(
                Kind.EXPECTED,
                "the node was killed while it wrote a checkpoint; when it starts, it will use the "
                "previous one",
            )
        machine, summary = read_checkpoint(path)
    except StorageError as error:
        report.add(_kind_of(error, Kind.DAMAGED_CHECKPOINT), str(error))
        return None
    content = f"{sessions(summary.session_count)} as of entry {summary.applied_index}"
    report.add(Kind.WHOLE, f"{path}: {content}, {moment(machine.now_ms)}")
    report.clusters[STATE] = summary.cluster_id
    return summary


def _examine_journal(report: Report, journal: OsDirectory) -> Recovered | None:
    readable = ""
    try:
        scan = scan_journal(journal)
        readable = f"; {_readable(scan)}"
        if scan.identity is not None:
            report.identity = scan.identity
            report.clusters[JOURNAL] = scan.identity.cluster_id
        _, log = read_journal(journal)
    except StorageError as error:
        kind = _kind_of(error, Kind.DAMAGED_JOURNAL)
        report.add(kind, f"{error}{readable if kind is Kind.DAMAGED_JOURNAL else ''}")
        return None

    last_index = log.base_index + len(log.entries)
    end = "closed properly" if scan.is_sealed and not scan.is_torn else "not closed properly"
    report.add(
        Kind.WHOLE,
        f"{journal.path}: entries {log.base_index + 1} to {last_index}, known to be committed up "
        f"to {log.commit_index}; {end}"
        if log.entries
        else f"{journal.path}: no entries after {log.base_index}; {end}",
    )
    if scan.is_torn:
        report.add(
            Kind.EXPECTED,
            "the last write to the journal is incomplete, as after a kill or a power failure; "
            "nothing in it was acknowledged, and the node will remove it when it starts",
        )
    return log


def _examine_identity(report: Report, cluster_id: str | None, node_id: str | None) -> None:
    identity = report.identity
    clusters = report.clusters
    if identity is not None and node_id not in {None, identity.node_id}:
        report.add(
            Kind.IDENTITY, f"the journal belongs to node {identity.node_id}, not to {node_id}"
        )
    for name, stored_id in clusters.items():
        if cluster_id not in {None, stored_id}:
            report.add(Kind.IDENTITY, f"{name} belongs to cluster {stored_id}, not to {cluster_id}")
    if len(set(clusters.values())) > 1:
        named = " and ".join(
            f"{name} of cluster {stored_id}" for name, stored_id in clusters.items()
        )
        report.add(Kind.IDENTITY, f"the files belong to different clusters: {named}")


def _kind_of(error: StorageError, damage: Kind) -> Kind:
    """The kind of finding for an error. Raises the error again if it is not about the data."""
    match error:
        case OtherVersionError():
            return Kind.VERSION
        case WrongIdentityError():
            return Kind.IDENTITY
        case DiskError(is_failing=True):
            return Kind.UNREADABLE
        case DiskError() | LockedError():
            raise error
        case _:
            return damage


# Output


def lines(report: Report) -> Iterator[str]:
    directory = report.directory
    whose = "a node" if report.identity is None else str(report.identity)
    yield f"{directory}: {whose}"
    for finding in report.findings:
        mark = {Kind.WHOLE: "ok      ", Kind.EXPECTED: "expected"}.get(finding.kind, "WRONG   ")
        yield f"  {mark}  {finding.text}"
    yield ""

    if not report.wrong:
        yield "The disk is intact: `ritornello-server serve` can start with it."
        yield ""
        yield "If the node does not become ready, it cannot reach a majority of the members. If"
        yield f"their disks are lost for good: {_salvage_line(directory)}"
        return

    for kind in report.wrong:
        yield f"{kind.capitalize()}. {MEANINGS[kind]}"
        yield ""
    yield "`ritornello-server serve` refuses this disk. This check has not changed it."
    if _USABLE.issuperset(report.wrong):
        return
    yield ""
    yield "What you can do:"
    yield "(a) If the other members are running and are a majority without this one, they have all"
    yield "    acknowledged data. If /readyz of each of them returns 200, move the data of this"
    yield "    member away, and start it with the same settings, so that it copies their data:"
    yield f"      mv {directory} {directory}.damaged"
    yield "    Do this with one member at a time: until its /readyz returns 200 too, it counts as"
    yield "    failed, and the cluster may not survive another failure."
    yield "(b) If there is no majority, but you have a backup, create a new cluster from it:"
    yield "      ritornello-server restore --help"
    yield "(c) Without a backup or another member, write the readable data to a new directory:"
    yield f"      {_salvage_line(directory)}"
    yield "    Start the first member of a new cluster with it. The command lists the lost data."


def _salvage_line(directory: Path) -> str:
    return f"ritornello-server recover --data-directory {directory} --salvage NEW_DIRECTORY"


def _readable(scan: JournalScan) -> str:
    """Describe the readable part of a damaged journal."""
    ranges = ", ".join(f"{first}-{last}" for first, last in scan.readable)
    return f"{scan.frames} frames are readable, with the entries {ranges or '(none)'}"


@click.command("recover")
@click.option(
    "--data-directory",
    "directory",
    required=True,
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="The data directory to check. The command never changes it.",
)
@click.option("--node-id", metavar="TEXT", help="Check that the data belongs to this node.")
@click.option("--cluster-id", metavar="TEXT", help="Check that the data belongs to this cluster.")
@click.option(
    "--salvage",
    "target",
    type=click.Path(path_type=Path),
    metavar="NEW_DIRECTORY",
    help="Write the readable data to a new directory, for the first member of a new cluster.",
)
@click.option(
    "--new-cluster-id",
    metavar="TEXT",
    help="With --salvage: the id of the new cluster.  [default: a new id]",
)
def recover(
    directory: Path,
    node_id: str | None,
    cluster_id: str | None,
    target: Path | None,
    new_cluster_id: str | None,
) -> None:
    """Check a stopped node's data, and diagnose any damage.

    Exits with status 0 if a node can start with the data, 3 if it cannot, 2 if there is no data or
    no permission to read it, 5 if the disk fails, and 7 if the node is running. The
    status is the same with --salvage: 3 means that the data was damaged.
    """
    if new_cluster_id is not None and target is None:
        raise click.UsageError("--new-cluster-id needs --salvage")
    with refusals():
        report = examine(directory, cluster_id, node_id)
    if target is None:
        for line in lines(report):
            click.echo(line)
    else:
        with refusals("nothing was written"):
            _salvage(report, target, new_cluster_id)
    sys.exit(report.status)


def _salvage(report: Report, target: Path, cluster_id: str | None) -> None:
    directory = report.directory
    if target.resolve().is_relative_to(directory.resolve()):
        raise CommandError(f"{target} is inside {directory}, which must not be changed")
    check_empty(target)

    salvaged = salvage(directory)
    node_id = SETTINGS["node.id"].default if report.identity is None else report.identity.node_id
    if cluster_id == salvaged.cluster_id:
        raise CommandError(f"{cluster_id} is the id of the old cluster; give another one")
    identity = identity_or_refuse(salvaged.cluster_id, cluster_id, str(node_id))
    members = salvaged.machine.members
    member = None if members is None else members.get(str(node_id))
    is_standby = member is not None and member.is_standby

    at_index = salvaged.machine.applied_index
    history = None
    if salvaged.machine.knows_declarations:
        history = History(whole_log(salvaged.machine), _readable_pages(salvaged, directory, target))
    released = release_all(salvaged.machine, "recovered from a disk")
    new_state = make_member(
        target, identity, salvaged.machine, salvaged.term, salvaged.index, history
    )

    click.echo(
        f"{sessions(new_state.session_count)} of cluster {salvaged.cluster_id} "
        f"as of entry {at_index}, {moment(new_state.now_ms)}"
    )
    if salvaged.parked:
        click.echo(
            f"  {sessions(salvaged.parked)} with incomplete data: "
            "parked, so that you can check them"
        )

    for mark, messages in (("wrong", salvaged.problems), ("lost", salvaged.lost)):
        for message in messages[:_SHOWN_MAX]:
            click.echo(f"  {mark}: {message}")
        if len(messages) > _SHOWN_MAX:
            click.echo(f"  {mark}: ... and {len(messages) - _SHOWN_MAX} more like these")
    if not salvaged.lost and not is_standby:
        missing = "no data is known to be lost" if salvaged.problems else "no data is lost"
        click.echo(f"  {missing}")
    # Any majority commits, so even the intact disk of the last leader may lack data.
    if not is_standby and members is not None and len(list(members.voters())) > 1:
        click.echo("  this disk may lack the last operations that the other members acknowledged")
    # A standby can lag behind the cluster, so even its intact disk may lack data.
    if is_standby:
        click.echo(
            "  this was a standby: it lacks what the cluster acknowledged after that entry\n"
            "  runs and children from that time get other step keys when they are started again\n"
            "  remove node.standby from its settings, and list only the new members in node.peers"
        )

    if history is not None:
        report_history(history)
    click.echo(next_steps(target, identity, released))


def _readable_pages(salvaged: Salvaged, directory: Path, target: Path) -> Iterator[Copy]:
    """The history, as far as it can be read. The state is worth more, so this raises no error."""
    try:
        scratch = target / f"{HISTORY}.old"
        yield from pages_on_disk(directory, salvaged.cluster_id, salvaged.replay, scratch)
    except StorageError as error:
        salvaged.lost.append(f"all or a part of the history of ended runs: {error}")
