"""Turns the errors of commands into a message and an exit status."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from ritornello_api.process.statuses import ExitStatus, disk_status
from ritornello_cluster import MisalignedError
from ritornello_cluster.offline.errors import NothingLeftError, UnsuitableError
from ritornello_cluster.storage.errors import LockedError, StorageError


class CommandError(Exception):
    """A command refuses its arguments or its data."""

    status = ExitStatus.SETTINGS


class BackupError(CommandError):
    """A backup cannot be taken, stored or fetched."""

    status = ExitStatus.UNEXPECTED


@contextlib.contextmanager
def refusals(so: str = "") -> Iterator[None]:
    """Exit with a message after an error of the command or of a disk.

    `so` is the consequence of the error, such as "nothing was written". Messages about damaged or
    unreadable data begin with it.
    """
    try:
        yield
    except CommandError as error:
        why = str(error)
        status = error.status
    except UnsuitableError as error:
        why = str(error)
        status = ExitStatus.SETTINGS
    except NothingLeftError as error:
        why = str(error)
        status = ExitStatus.DISK
    except LockedError as error:
        directory = Path(error.path).parent
        status = ExitStatus.IN_USE
        why = f"the data directory {directory} is in use by another process; stop its node first"
    except (StorageError, MisalignedError) as error:
        why = str(error)
        status = disk_status(error)
        if status is ExitStatus.SETTINGS:
            why = f"the data directory cannot be used: {why}"
    else:
        return

    if so and status in {ExitStatus.DISK, ExitStatus.NODE_FAILED}:
        why = f"{so}: {why}"
    click.echo(f"error: {why}", err=True)
    sys.exit(status)
