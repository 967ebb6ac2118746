"""Surrounds a worker that runs in the background of a program."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ritornello.app.watchdog import Watchdog
from ritornello.functions.backend.access import AppBackend
from ritornello.functions.log import log
from ritornello.transport.core import process
from ritornello.workers.base import WorkerOptions
from ritornello.workers.sigterm import sigterm

_kept_until_exit: list[Watchdog] = []  # garbage collection would close their sockets


def options_for(prefetch: int) -> WorkerOptions:
    """Nobody would restart a worker that gives up, so it has no `failures_max`."""
    return WorkerOptions(failures_max=None, prefetch=prefetch)


@contextmanager
def watched(backend: AppBackend, noun: str) -> Iterator[None]:
    """Log a failure of the worker at once, and let its runs go on if the program is killed."""
    watchdog = None
    if sys.platform != "win32" and process.on_connected is None:
        with suppress(OSError):  # without a watchdog, the runs wait for their leases
            watchdog = Watchdog(backend)
    try:
        yield
    except Exception, SystemExit:
        log.exception(
            "the worker of this program has failed, and takes no more %ss",
            noun,
            extra={"code": "worker_failed"},
        )
        raise
    finally:
        # After SIGTERM, the watchdog must return the sessions that the program itself holds.
        if watchdog is not None and sigterm.is_pending:
            _kept_until_exit.append(watchdog)
        elif watchdog is not None:
            process.on_connected = None
            watchdog.dismiss()
