"""Warns if Ctrl-C may have ended the subprocess of a step.

A terminal sends the signal to all its processes. The worker lets its steps finish, so a step that
ignores the exit status returns half a result. Only that step can see the status.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from ritornello.common.log import Log
from ritornello.common.signals import ctrl_c_listeners, may_be_ctrl_c, report_ctrl_c
from ritornello.transport.core import Core
from ritornello.workers.base import AnyWorker

_log = Log("ritornello.functions")  # an app's worker has always logged there

if sys.platform != "win32":
    import resource

_POLL_S = 0.5
_OF_STEPS = (
    "Ctrl-C in a terminal also ends the subprocesses of steps, so the last runs may have recorded "
    "half a result. Check them, and let such steps raise an error, as with "
    "subprocess.run(..., check=True)"
)
_OF_HANDLERS = (
    "Ctrl-C in a terminal also ends the subprocesses of handlers, so the last sessions may be half "
    "done. Check them, and let such handlers raise an error, as with "
    "subprocess.run(..., check=True)"
)


class CtrlC:
    """Watches for Ctrl-C and for ended subprocesses while one worker runs."""

    def __init__(self, core: Core, worker: AnyWorker) -> None:
        self._worker = worker
        self._has_met_runs = False
        self._earlier_children = _ended_children()
        self._watching = core.run(self._watch_children)
        ctrl_c_listeners.add(self._on_ctrl_c)

    def end(self) -> None:
        """Call this after the last run, whose step has waited for its subprocess by then."""
        ctrl_c_listeners.discard(self._on_ctrl_c)
        self._watching.cancel()
        if self._has_met_runs and _ended_children() != self._earlier_children:
            _log.warning(
                _OF_STEPS if self._worker._run_themes else _OF_HANDLERS,
                extra={"code": "subprocess_interrupted"},
            )

    def _on_ctrl_c(self) -> None:
        self._has_met_runs |= self._worker._load[0] > 0

    async def _watch_children(self) -> None:
        """Poll for ended subprocesses until a Ctrl-C arrives while runs are active.

        `_earlier_children` stays one poll behind, because Ctrl-C can end a subprocess before Python
        handles the signal.
        """
        latest = self._earlier_children
        while not self._has_met_runs:
            self._earlier_children = latest
            latest = _ended_children()
            await asyncio.sleep(_POLL_S)


@contextmanager
def reporting_ctrl_c() -> Iterator[None]:
    """Report Ctrl-C in a program that handles the signal itself, such as a web server."""
    handler: Any = signal.getsignal(signal.SIGINT)

    def report_and_handle(*arguments: object) -> None:
        report_ctrl_c()
        handler(*arguments)

    # Python's own handler must stay, or `asyncio.run` would not install its handler.
    if may_be_ctrl_c() and handler is not signal.default_int_handler:
        with suppress(ValueError):  # a subinterpreter cannot handle signals
            signal.signal(signal.SIGINT, report_and_handle)
    try:
        yield
    except KeyboardInterrupt:
        report_ctrl_c()
        raise
    finally:
        if may_be_ctrl_c() and signal.getsignal(signal.SIGINT) is report_and_handle:
            signal.signal(signal.SIGINT, handler)


def _ended_children() -> object:
    """A value that changes with each subprocess that has ended."""
    usage = None
    zombie = None
    if sys.platform != "win32":
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        # The usage lacks a subprocess that nobody waits for, as after `os.popen`.
        with suppress(ChildProcessError):
            zombie = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return usage, zombie
