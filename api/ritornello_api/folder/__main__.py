"""Serves the folder that the argument names, unless another server does."""

import os
import sys

if __name__ == "__main__":
    os.umask(0o077)
    os.chdir(sys.argv[1])
    lock = os.open("server.lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        os.lockf(lock, os.F_TLOCK, 0)
    except BlockingIOError, PermissionError:
        sys.exit()
    sys.modules["rich"] = None  # type: ignore[assignment]  # structlog would import it in vain
    from ritornello_api.folder.server import main  # slow, so import only with the lock

    sys.exit(1 if main() else 0)  # gunicorn stops if any of its children exits with 3 or 4
