"""Runs `ritornello-server` as a part of another program, and stops it when that program ends.

python -m ritornello_api.commands.child PARENT serve ...
"""

import os
import signal
import sys
import threading
import time

_POLL_S = 0.2


def end_with(parent: int) -> None:
    """Send SIGTERM to this process when the process `parent` ends. If it has already ended, exit.

    The kernel's PR_SET_PDEATHSIG would send a signal too early, when the thread of `parent` that
    started this process ends.
    """
    if os.getppid() != parent:
        sys.exit(0)

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_POLL_S)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="parent", daemon=True).start()


if __name__ == "__main__":
    end_with(int(sys.argv.pop(1)))
    from ritornello_api.__main__ import main

    main()
