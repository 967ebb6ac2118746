"""Unpacks the saved data of earlier commits, and restores or salvages it."""

import lzma
from pathlib import Path

from ritornello_cluster import NodeSettings
from ritornello_cluster.offline.disk import read_node
from ritornello_cluster.replica import ReplicaSettings
from tests.api.commands.damages import changed_record_only
from tests.api.commands.disks import run
from tests.support import archives

SAVED = Path(__file__).parent / "df4a93b"


def unpack(folder: Path, directory: Path) -> None:
    archives.unpack(folder / "data.tar.xz", directory)


def settings(directory: Path) -> NodeSettings:
    identity = read_node(directory).identity
    return NodeSettings(
        directory,
        identity.node_id,
        identity.cluster_id,
        replica=ReplicaSettings(agreement_ms=0),
        tunes_collector=False,
    )


def restore_the_saved_backup(old: Path, new: Path, version: int = 112) -> None:
    backup = old.with_name("backup.db")
    backup.write_bytes(lzma.decompress(SAVED.with_name(f"backup-{version}.db.xz").read_bytes()))
    assert run("restore", "--from", backup, "--data-directory", new).exit_code == 0


def salvage_a_damaged_checkpoint(old: Path, new: Path) -> None:
    changed_record_only(old)
    assert "new cluster" in run("recover", "--data-directory", old, "--salvage", new).stdout
