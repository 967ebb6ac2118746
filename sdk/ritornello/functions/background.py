"""Surrounds a worker that runs in the background of a program."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from ritornello.cli.worker.witness import Witness
from ritornello.core.core import process
from ritornello.functions.log import log
from ritornello.handlers import WorkerOptions

if TYPE_CHECKING:
    from ritornello.functions.base import AppBase

OPTIONS = WorkerOptions(failures_max=None)  # nobody would restart a worker that gives up


@contextmanager
def watched(app: "AppBase") -> Iterator[None]:
    """Log a failure of the worker at once, and let its runs go on if the program is killed."""
    witness = None
    if sys.platform != "win32" and process.on_connected is None:
        with suppress(OSError):  # its runs then wait for their leases
            witness = Witness(app)
    try:
        yield
    except (Exception, SystemExit):
        log.exception("the worker of this program has failed, and takes no more runs")
        raise
    finally:
        if witness is not None:
            process.on_connected = None
            witness.dismiss()
