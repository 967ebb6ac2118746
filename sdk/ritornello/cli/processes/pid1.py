"""The first process of a container becomes the parent of all orphaned processes.

Unless the first process waits for them, they stay as zombies when they exit. So the first process
only waits for its children, and one of the children does the work.
"""

import os
import signal
import sys
import time
from contextlib import suppress

from ritornello.cli import INTERRUPTED

_FIRST = 1
_ORPHANS_S = 5.0
_POLL_S = 0.05


def work_in_a_child() -> None:
    """If this is the first process, fork, and return only in the child.

    The parent waits, and exits with the child's exit status.
    """
    if sys.platform == "win32":
        return

    # If the parent process ignores SIGCHLD, this process inherits that, and would lose the exit
    # statuses of its children.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if sys.platform == "darwin" or os.getpid() != _FIRST:
        return

    signals = signal.valid_signals()
    old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # so that no signal is lost
    child = os.fork()
    if child == 0:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # only the first process needs a handler
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        return

    while True:
        received = signal.sigwaitinfo(signals)
        if received.si_signo == signal.SIGCHLD:
            # One SIGCHLD may stand for several children.
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                pid, status = ended
                if pid == child:
                    code = os.waitstatus_to_exitcode(status)
                    if code not in {0, INTERRUPTED}:
                        _wait_for_orphans()
                    sys.exit(128 - code if code < 0 else code)  # shells report a signal as 128 + n
        elif received.si_code <= 0 or received.si_signo == signal.SIGHUP:
            # Other signals from the terminal, such as Ctrl-C, reach the child directly.
            os.kill(child, received.si_signo)


def _wait_for_orphans() -> None:
    """Wait for the watchdog, which returns the runs of a dead worker.

    All processes of a container end when its first process exits.
    """
    end_s = time.monotonic() + _ORPHANS_S
    with suppress(ChildProcessError):  # no child is left
        while time.monotonic() < end_s:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                time.sleep(_POLL_S)
