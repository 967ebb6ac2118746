"""`ritornello-server restore`: creates a new cluster from a backup."""

import contextlib
import re
import secrets
from collections.abc import Iterator
from pathlib import Path

import click

from ritornello_api.commands.backup import replacing
from ritornello_api.commands.bucket import Bucket, FileOrBucket
from ritornello_api.commands.formatting import moment, sessions
from ritornello_api.commands.history_report import report_history
from ritornello_api.commands.refusals import CommandError, refusals
from ritornello_api.settings.table import CLUSTER_ID, NODE_ID, SETTINGS
from ritornello_cluster.network.settings import CLUSTER_CHARS_MAX
from ritornello_cluster.offline.backup_file import read_backup
from ritornello_cluster.offline.new_cluster import check_empty, make_member, release_all
from ritornello_cluster.storage.errors import StorageError, disk_errors
from ritornello_cluster.storage.records import Identity

_RESTORED = re.compile(r"-r[0-9a-f]{8}$")
_SUFFIX_CHARS = 10


def new_cluster_id(old: str) -> str:
    """Make a unique id, with a new suffix: `ritornello` becomes `ritornello-r4f1c09ab`."""
    base = _RESTORED.sub("", old)[: CLUSTER_CHARS_MAX - _SUFFIX_CHARS]
    return f"{base}-r{secrets.token_hex(4)}"


def identity_or_refuse(old: str, cluster_id: str | None, node_id: str) -> Identity:
    """The ids of the new member and its cluster. Raises `CommandError` if one is invalid."""
    if cluster_id is None:
        cluster_id = new_cluster_id(old)
    for name, form, value in (
        ("node.cluster_id", CLUSTER_ID, cluster_id),
        ("node.id", NODE_ID, node_id),
    ):
        if not form.fits(value):
            raise CommandError(f"{value!a} is not a valid {name}: write {form.description}")
    if cluster_id == old:
        raise CommandError(
            f"{old} is the cluster of the backup. With the same id, old and restored members could "
            "connect to each other, although their data differs; omit --cluster-id to get a new id"
        )
    return Identity(cluster_id, node_id)


@click.command("restore")
@click.option(
    "--from",
    "backup",
    required=True,
    type=FileOrBucket(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE|URL",
    help="The backup: a file, its s3:// URL, or s3://BUCKET/PREFIX for the newest one there.",
)
@click.option(
    "--data-directory",
    "directory",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="The data directory of the new member. It must be empty, or not exist.",
)
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Instead of --data-directory: a new or empty folder for `App(folder=...)`.",
)
@click.option(
    "--cluster-id",
    metavar="TEXT",
    help="The id of the new cluster, the same for all its members.  [default: a new id]",
)
@click.option(
    "--node-id",
    default=SETTINGS["node.id"].default,
    show_default=True,
    metavar="TEXT",
    help="The new member's id.",
)
@click.option(
    "--history",
    "needs_history",
    is_flag=True,
    help="Fail, and leave no files, unless the history of ended runs is restored too.",
)
def restore(
    *,
    backup: Path | Bucket,
    directory: Path | None,
    folder: Path | None,
    cluster_id: str | None,
    node_id: str,
    needs_history: bool,
) -> None:
    """Create a member of a NEW cluster from a backup, with its history if it has one.

    The member cannot join the original cluster. For a three-node cluster, start the other two
    members with empty data directories: they copy the data from this one.
    """
    if folder is not None and directory is None:
        directory = folder.expanduser()
    elif folder is not None or directory is None:
        raise click.UsageError("use either --data-directory for a node, or --folder for an app")

    with refusals(), contextlib.ExitStack() as stack:
        check_empty(directory)  # first, because the other steps can take long
        machine, summary, history = read_backup(stack.enter_context(_file_of(backup)))
        if history is not None:
            history.is_required = needs_history
        elif needs_history:
            raise CommandError(
                "the backup has no history; use one from `backup --history`, or omit --history"
            )

        identity = identity_or_refuse(summary.cluster_id, cluster_id, node_id)
        now_ms = machine.now_ms
        released = release_all(machine)
        try:
            new_state = make_member(
                directory, identity, machine, summary.applied_term, summary.applied_index, history
            )
        except StorageError as error:
            if history is not None and error is history.error:
                click.echo(
                    "cannot restore the history; omit --history to continue without it", err=True
                )
            raise
        if folder is not None:
            _make_folder(directory, identity)

    origin = f"entry {summary.applied_index} of cluster {summary.cluster_id}"
    click.echo(f"restored {sessions(new_state.session_count)} as of {origin}, {moment(now_ms)}")
    if history is not None:
        report_history(history)
    if folder is None:
        click.echo(next_steps(directory, identity, released))
    else:
        click.echo(f"use it with App(folder={str(folder)!r})")


def _make_folder(folder: Path, identity: Identity) -> None:
    """The server of a folder has no flags, so its new ids go into its settings."""
    with disk_errors(str(folder), "write"), replacing(folder / "server.toml") as part:
        folder.chmod(0o700)
        (folder / "server.lock").touch(0o600)  # marks the folder
        part.write_text(
            f'node.cluster_id = "{identity.cluster_id}"\nnode.id = "{identity.node_id}"\n'
        )


@contextlib.contextmanager
def _file_of(backup: Path | Bucket) -> Iterator[Path]:
    if isinstance(backup, Path):
        yield backup
        return
    key = backup.newest()
    click.echo(f"reading {backup.url(key)}", err=True)
    with backup.downloaded(key) as file:
        yield file


def next_steps(directory: Path, identity: Identity, released: int) -> str:
    """Describe the new member, how to start it, and how to add more members."""
    node_id = identity.node_id
    cluster_id = identity.cluster_id
    held = f"\n  {sessions(released)} had a holder, and can now be acquired again"
    return (
        f"  member {node_id} of the new cluster {cluster_id}{held if released else ''}\n"
        "start it with these flags and its other settings:\n"
        f"  ritornello-server serve --node-data-directory {directory} --node-id {node_id} "
        f"--node-cluster-id {cluster_id}\n"
        "for more members: start them with empty data directories and "
        f"--node-cluster-id {cluster_id}; they copy the data"
    )
