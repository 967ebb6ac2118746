"""Finds and ends the subprocesses of a worker or a command. Not for Windows.

A process group is not enough, because `timeout` and some shells make their own. These stay in the
Unix session of their parent. Only a process that starts its own session means to outlive it.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_PS = ("/bin/ps", "-A", "-o", "pid=", "-o", "stat=", "-o", "ppid=", "-o", "pgid=")


class Member(NamedTuple):
    id: int
    parent: int
    group: int


def members_of(session: int) -> Iterator[Member]:
    """The processes of a Unix session. Zombies do not count: in a container, they may stay."""
    for row in _rows():
        with suppress(OSError, ValueError):  # the process has just ended
            id, state, parent, group = row.split()[:4]
            if os.getsid(int(id)) == session and not state.startswith((b"Z", b"X")):
                yield Member(int(id), int(parent), int(group))


def groups_of(session: int) -> set[int]:
    return {member.group for member in members_of(session)}


def signal_groups(groups: Iterable[int], number: signal.Signals) -> None:
    """Send a signal to process groups. This process's own group comes last."""
    for group in sorted(groups, key=lambda group_id: group_id == os.getpgrp()):
        with suppress(ProcessLookupError, PermissionError):  # only zombies are left
            os.killpg(group, number)


def kill_session(session: int) -> None:
    """Kill all processes of a Unix session, even if they start others meanwhile."""
    killed: set[int] = set()
    while groups := (groups_of(session) | {session}) - killed:
        signal_groups(groups, signal.SIGKILL)
        killed |= groups


def _rows() -> Iterator[bytes]:
    """The columns of `_PS` for each process. Small images of Linux have no `ps`."""
    # Without the table, callers still end the one process group that they know.
    with suppress(OSError):
        if sys.platform == "linux":
            for id in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - only names
                with suppress(OSError):  # the process has just ended
                    yield id.encode() + Path("/proc", id, "stat").read_bytes().rpartition(b")")[2]
        else:
            yield from subprocess.run(_PS, capture_output=True, check=False).stdout.splitlines()  # noqa: S603 - fixed
