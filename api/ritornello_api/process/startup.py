"""What the process does first, before the slow imports."""

import os
import signal
import sys

from ritornello_api.process import signals


def prepare() -> None:
    """Set up the standard streams, and the signal handlers for the time of the start."""
    # structlog imports rich if it is installed, for tracebacks that the server does not use.
    sys.modules["rich"] = None  # type: ignore[assignment]  # lets `import rich` fail
    open_streams()
    if sys.argv[1:2] == ["serve"]:
        signals.end_at_once()  # nothing to clean up yet
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # no files to reload yet


def open_streams() -> None:
    """Open the null device for each standard stream that is closed.

    Otherwise a socket could get the number 0, 1 or 2, and the event loop aborts the process when it
    closes such a socket.
    """
    for number, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number, which is `number`
            setattr(sys, name, open(number, mode, closefd=False))  # noqa: SIM115 - stays open
