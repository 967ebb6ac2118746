"""Resets the state of a process after a fork.

Python's own hooks are not enough, because uWSGI forks without them by default. So call `notice`
before you use such state.
"""

import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache

from ritornello.common.log import Log

resets: list[Callable[[], object]] = []  # called once in each child

_pid = os.getpid()
_locks: dict[int, threading.RLock] = {}  # by process, because a child may inherit a held lock


def notice() -> None:
    """Reset the state if this is a new process."""
    pid = os.getpid()
    if pid != _pid:
        with _locks.setdefault(pid, threading.RLock()):
            if pid != _pid:
                _reset()


@cache
def warn_in_master() -> None:
    """Warn if uWSGI has yet to fork. Call this before a thread starts.

    If uWSGI forks while that thread has the GIL, the child hangs.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id") or uwsgi.worker_id():
        return

    # Without a master, `masterpid` returns 0, and the first process forks the others, if any.
    master_pid = uwsgi.masterpid()
    is_master = master_pid == os.getpid()
    will_fork = is_master if master_pid else uwsgi.numproc > 1
    if will_fork and "py-call-uwsgi-fork-hooks" not in uwsgi.opt:
        Log("ritornello").warning(
            "ritornello starts a thread before uWSGI forks, so uWSGI's workers can hang: set "
            "lazy-apps, or do not use the client or the outbox at import",
            extra={"code": "thread_before_fork"},
        )


def join(thread: threading.Thread, timeout_s: float) -> None:
    """Wait for a thread. After a fork without hooks, joining an ended thread may raise."""
    with suppress(RuntimeError):
        thread.join(timeout_s)


def _reset() -> None:
    global _pid  # noqa: PLW0603
    for reset in resets:
        reset()
    _pid = os.getpid()  # set this last, so that other threads wait for the resets


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_reset)
