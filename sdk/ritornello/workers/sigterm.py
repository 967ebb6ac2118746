"""Delays the default action of SIGTERM until the workers of `app.working()` have stopped.

The process still dies of the signal, so its supervisor sees the usual exit status. A program that
handles or ignores SIGTERM is left alone.
"""

import _signal  # type: ignore[import-not-found] # unlike `signal`, it converts no handlers
import _thread
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import NamedTuple

from ritornello.common import forks
from ritornello.common.signals import ONCE_S, on_signal

_log = logging.getLogger("ritornello.functions")  # an app's worker has always logged there

LIMIT_S = 40.0  # the workers' grace period, plus the time to return unfinished sessions
_POLL_S = 0.05
_MAIN_THREAD_S = 1.0  # how long the main thread may take to handle a signal
_STATUS = 128 + signal.SIGTERM  # as a shell reports the signal


class _Worker(NamedTuple):
    stop: Callable[[], object]
    has_ended: Callable[[], bool]


class _HiddenHandler(int):
    """A handler that the module `signal` reports as `SIG_DFL`, because it equals 0.

    Programs install their own handler only if they find `SIG_DFL`, or decide by their handler's
    predecessor whether to exit. Neither may depend on `working()`.
    """

    handle: Callable[..., object]

    def __call__(self, *arguments: object) -> None:
        self.handle(*arguments)


class _Sigterm:
    """One handler for all `working` blocks of this process."""

    def __init__(self) -> None:
        self._workers: list[_Worker] = []
        self._handler = _HiddenHandler(signal.SIG_DFL)
        self._received_s: float | None = None
        forks.resets.append(self._on_fork)

    @property
    def is_pending(self) -> bool:
        """Whether the process will die as soon as its workers have stopped."""
        return self._received_s is not None

    @contextmanager
    def delayed(self, stop: Callable[[], object], has_ended: Callable[[], bool]) -> Iterator[None]:
        """Let SIGTERM wait for a worker. Both functions must be thread-safe."""
        forks.notice()
        worker = _Worker(stop, has_ended)
        workers = self._workers  # a fork gets a new list, but may still leave this block
        workers.append(worker)
        try:
            self._install()
            if self.is_pending:
                stop()
            yield
        finally:
            workers.remove(worker)
            if not self._workers:
                self._uninstall()
                if self.is_pending:
                    _die()

    def _install(self) -> None:
        if sys.platform != "win32" and _has_default_action():
            with suppress(ValueError):  # only the main thread can set a handler
                on_signal(signal.SIGTERM, self._on_signal)
                self._handler.handle = _signal.getsignal(signal.SIGTERM)
                _signal.signal(signal.SIGTERM, self._handler)
                _block_during_forks()

    def _uninstall(self) -> None:
        if _signal.getsignal(signal.SIGTERM) is self._handler:
            _restore_default_action()

    def _on_fork(self) -> None:
        self._workers = []
        self._received_s = None
        self._uninstall()

    def _on_signal(self) -> None:
        if self._received_s is None:
            self._received_s = time.monotonic()
            # `Thread.start` blocks, which gevent forbids in a signal handler.
            _thread.start_new_thread(self._stop_and_die, ())
        elif time.monotonic() - self._received_s >= ONCE_S:
            _die()

    def _stop_and_die(self) -> None:
        end_s = time.monotonic() + LIMIT_S
        for worker in self._workers.copy():
            with suppress(RuntimeError):  # its event loop is closed
                worker.stop()
        _log.info("SIGTERM: exiting after the work in progress. Send it again to exit at once")

        time.sleep(ONCE_S)  # so that the signal below counts as a second one
        while time.monotonic() < end_s:
            if all(worker.has_ended() for worker in self._workers.copy()):
                break
            time.sleep(_POLL_S)

        # Only the main thread can restore the default action, but it may be busy in C code.
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(_MAIN_THREAD_S)
        os._exit(_STATUS)


def _has_default_action() -> bool:
    if signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        return False
    # `getsignal` misses our own handler, and handlers that C code has set after Python's start.
    with suppress(ImportError, AttributeError):  # not each build of Python has this function
        import ctypes  # noqa: PLC0415

        prototype = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)
        return prototype(("PyOS_getsig", ctypes.pythonapi))(signal.SIGTERM) is None
    return True


def _restore_default_action() -> None:
    with suppress(ValueError):  # this is not the main thread
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _die() -> None:
    _restore_default_action()
    signal.raise_signal(signal.SIGTERM)
    os._exit(_STATUS)  # the first process of a container survives the default action


@cache
def _block_during_forks() -> None:
    """Python drops a handled signal that reaches a new child, as in `start(); terminate()`."""
    if sys.platform == "win32":
        return
    forking = threading.local()

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def unblock() -> None:
        with suppress(AttributeError):  # the fork began before these hooks existed
            signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    # In the child, the earlier hook of `forks` first restores the default action.
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)


sigterm = _Sigterm()
