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
_LOOK_S = 0.05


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
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # so that no signal is lost
    child = os.fork()
    if child == 0:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # only the first process needs a handler
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return
    while True:
        told = signal.sigwaitinfo(signals)
        if told.si_signo == signal.SIGCHLD:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:  # one signal for several children
                if ended[0] == child:
                    code = os.waitstatus_to_exitcode(ended[1])
                    if code not in {0, INTERRUPTED}:
                        _wait_for_orphans()
                    sys.exit(128 - code if code < 0 else code)  # as in a shell
        elif told.si_code <= 0 or told.si_signo == signal.SIGHUP:
            # Other signals from the terminal, such as Ctrl-C, reach the child directly.
            os.kill(child, told.si_signo)


def _wait_for_orphans() -> None:
    """Give the witness of a dead worker time, because all processes end with the first one."""
    end_s = time.monotonic() + _ORPHANS_S
    with suppress(ChildProcessError):  # none is left
        while time.monotonic() < end_s:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                time.sleep(_LOOK_S)
