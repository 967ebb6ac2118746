"""Ends a command together with its child processes."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Mapping
from pathlib import Path
from typing import Any

OWN_GROUP: Mapping[str, Any]
"""Arguments that start a command in a process group of its own, which Ctrl-C does not reach."""

_KILL_AFTER_S = 3.0  # delay between SIGTERM and SIGKILL
_LOOK_S = 0.1  # interval for checking whether a process group has ended

if sys.platform == "win32":
    OWN_GROUP = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}

    async def end_group(process: Process) -> None:
        """Kill a command and its child processes. Windows cannot ask them to end."""
        killing = await asyncio.create_subprocess_exec(
            *("taskkill", "/F", "/T", "/PID", str(process.pid)), stdout=DEVNULL, stderr=DEVNULL
        )
        if await killing.wait():
            with contextlib.suppress(ProcessLookupError):
                process.kill()

else:
    OWN_GROUP = {"start_new_session": True}

    async def end_group(process: Process) -> None:
        """End a command and its child processes."""
        _signal(process, signal.SIGTERM)
        try:
            async with asyncio.timeout(_KILL_AFTER_S):
                # Without a return code, closing the pipes would take it from asyncio, which warns.
                while process.returncode is None or _is_there(process.pid):  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK_S)
        except TimeoutError:
            _signal(process, signal.SIGKILL)
        except BaseException:  # cancelled again: do not wait
            _signal(process, signal.SIGKILL)
            raise

    def _signal(process: Process, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, number)

    def _is_there(group: int) -> bool:
        """Whether any process of a group is running."""
        try:
            os.killpg(group, 0)
        except ProcessLookupError:
            return False
        except PermissionError:  # the group belongs to another user now
            return True
        # `killpg` also finds zombies, and in a container these may stay for ever. So check /proc,
        # if it exists.
        stats = list(Path("/proc").glob("[0-9]*/stat"))
        for one in stats:
            try:
                state, _, its_group = one.read_bytes().rpartition(b")")[2].split()[:3]
            except (OSError, ValueError):  # the process has just ended
                continue
            if int(its_group) == group and state not in {b"Z", b"X"}:
                return True
        return not stats
