"""Resets the state of a process after a fork.

Python's own hooks are not enough, because uWSGI forks without them by default. So call `notice`
before you use such state.
"""

import os
import sys
import threading
from collections.abc import Callable

resets: list[Callable[[], object]] = []  # called once in each child

_pid = os.getpid()
_locks: "dict[int, threading.RLock]" = {}  # by process, because a child may inherit a held lock


def notice() -> None:
    """Reset the state if this is a new process."""
    pid = os.getpid()
    if pid != _pid:
        with _locks.setdefault(pid, threading.RLock()):
            if pid != _pid:
                _reset()


def _reset() -> None:
    global _pid  # noqa: PLW0603
    for reset in resets:
        reset()
    _pid = os.getpid()  # last, so that other threads wait


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_reset)
