"""Handles the signals that stop a worker, and SIGHUP, which it gets when its terminal closes."""

import _thread
import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

import click

from ritornello.cli.global_options import Seconds
from ritornello.cli.processes.wording import wording
from ritornello.common.signals import ONCE_S, STOPPING, on_signal

grace = click.option(
    "--grace",
    "grace_s",
    type=Seconds(min=0),
    default=30.0,
    help="Grace period for current work to finish after Ctrl-C or SIGTERM.",
)

_WRITE_S = 1.0  # how long `tell` waits for the reader


def when_told_to_end(call: Callable[[int], object]) -> None:
    """Call a function at each signal to stop, with the number of signals so far.

    Like any signal handler, the function may interrupt the main thread anywhere.
    """
    times = 0
    last_s = -ONCE_S

    def on_stop_signal() -> None:
        nonlocal times, last_s
        now_s = time.monotonic()
        if now_s - last_s >= ONCE_S:
            last_s = now_s
            times += 1
            call(times)

    for number in STOPPING:
        on_signal(number, on_stop_signal)
    # Under `nohup`, SIGHUP is ignored, and must stay so.
    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        on_signal(signal.SIGHUP, on_stop_signal)


def announce(times: int) -> None:
    """Print the effect of the first or second signal to stop."""
    if times == 1:
        tell(f"stopping: no new {wording.runs}. Press Ctrl-C again to return the current ones")
    elif times == 2:  # noqa: PLR2004 - twice
        tell(f"returning the current {wording.runs}. Press Ctrl-C again to exit at once")


def soon(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *arguments: object) -> None:
    """Schedule a call in a loop, from any thread or signal handler."""
    with suppress(RuntimeError):  # the loop is already closed
        loop.call_soon_threadsafe(call, *arguments)


def tell(text: str) -> None:
    """Print a line on standard error. Signal handlers can call this too.

    Another thread writes the line, so that a full pipe cannot keep this process from stopping.
    """
    line = f"{text}\n".encode(_encoding(), "backslashreplace")
    written: SimpleQueue[None] = SimpleQueue()

    def write() -> None:
        with suppress(OSError):  # the terminal may be closed
            os.write(2, line)
        written.put(None)

    try:
        # Avoid `threading`, because a signal handler must not take its locks.
        _thread.start_new_thread(write, ())
    except RuntimeError:  # no thread is left, or Python is shutting down
        write()
    with suppress(Empty):
        written.get(timeout=_WRITE_S)


def _encoding() -> str:
    """The encoding of standard error. For `os.write`, a Windows console has its own encoding."""
    console = os.device_encoding(2) if sys.platform == "win32" else None
    return console or getattr(sys.stderr, "encoding", None) or "utf-8"
