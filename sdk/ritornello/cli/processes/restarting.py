"""Starts the command of a worker again, in the same process."""

import atexit
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from ritornello.cli.processes.process_table import Member, members_of
from ritornello.cli.processes.supervisor import begin_again
from ritornello.common.signals import STOPPING


class Restart:
    """Remembers how the process has started, because the program may change that."""

    def __init__(self) -> None:
        """Create this object before the program is imported."""
        self.folder = Path.cwd()
        self.reasons: list[Callable[[], bool]] = []  # each tells whether to restart at the end
        self.has_hung: Callable[[], bool] = bool  # whether hung threads are the reason
        self.is_cancelled = False  # a signal to stop overrides all reasons
        self.before: Callable[[], object] = str
        self._restore_terminal = _save_terminal()
        self._inherited = _inheritable()
        atexit.register(self.at_end)  # called after the program's own `atexit` functions

    def at_end(self) -> None:
        """Restart instead of exiting, if there is a reason."""
        if self.is_cancelled or not any(reason() for reason in self.reasons):
            return
        self._prepare()
        if not self.is_cancelled:  # a signal may have come meanwhile
            begin_again()

    def now(self) -> NoReturn:
        self._prepare()
        begin_again()

    def _prepare(self) -> None:
        self.before()
        if sys.platform != "win32" and self.has_hung():
            _kill_children(os.getpid(), list(members_of(os.getsid(0))))

        self._restore_terminal()
        with suppress(OSError):  # if the folder is gone, the new process reports that
            os.chdir(self.folder)
        # C libraries may leave connections that the new process would inherit.
        for number in _inheritable() - self._inherited:
            with suppress(OSError):
                os.set_inheritable(number, False)  # noqa: FBT003 - it has no keyword

        # The new process would not know of a signal that this one handles from now on.
        with suppress(ValueError):  # not in the main thread
            for stopping in STOPPING:
                signal.signal(stopping, signal.SIG_DFL)


def _kill_children(parent: int, members: list[Member]) -> None:
    """End the subprocesses that hung code waits for.

    A subprocess with its own Unix session is no member, so the server of a folder stays.
    """
    for member in members:
        if sys.platform != "win32" and member.parent == parent:
            with suppress(OSError):  # the member has ended, or is no child of this process
                os.kill(member.id, signal.SIGKILL)
                os.waitpid(member.id, 0)
            _kill_children(member.id, members)


def _inheritable() -> set[int]:
    """The descriptors that would stay open in a restart, except for the standard streams."""
    descriptors = set()
    for path in Path("/dev/fd").glob("*"):
        with suppress(OSError):  # the descriptor is closed by now
            if os.get_inheritable(int(path.name)):
                descriptors.add(int(path.name))
    return descriptors - {0, 1, 2}


def _save_terminal() -> Callable[[], None]:
    """Returns a function that restores the terminal, for example after a debugger's prompt."""
    if sys.platform == "win32" or not os.isatty(0):
        return lambda: None
    import termios  # noqa: PLC0415 - Windows does not have it

    modes = termios.tcgetattr(0)

    def restore() -> None:
        with suppress(OSError, termios.error):
            if os.tcgetpgrp(0) == os.getpgrp():  # a background job would be stopped
                termios.tcsetattr(0, termios.TCSANOW, modes)

    return restore
