"""Starts the command `ritornello`.

This is outside the package `ritornello`, because importing that takes up to a second. The first
process of a container ignores each signal for which it has no handler. So a worker would miss a
SIGTERM in that time, take runs, and be killed with them.
"""

import gc
import os
import signal


def main() -> None:
    """Run the command."""
    if os.getpid() == 1:
        # Exit with the status that a shell reports for a process that the signal has killed.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))

    # Modules stay until the end of the process, so do not look for garbage among them.
    gc.disable()
    try:
        from ritornello.cli import entry  # noqa: PLC0415 - only after the handler is set
    except KeyboardInterrupt:
        raise SystemExit(128 + signal.SIGINT) from None

    gc.freeze()
    gc.enable()
    entry.main()
