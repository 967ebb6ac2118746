"""Entry point of `ritornello-server`. Sets up signal handlers before importing other modules."""

import atexit
import gc
import sys

from ritornello_api.process import startup


def main() -> None:
    """Run the command."""
    if sys.platform == "win32":
        sys.exit("ritornello-server does not work on Windows: run it in WSL")
    # Modules stay until the end of the process, so do not look for garbage among them.
    gc.disable()
    atexit.register(gc.freeze)
    startup.prepare()
    from ritornello_api.main import main as command  # noqa: PLC0415 - a slow import

    gc.freeze()
    gc.enable()
    command(prog_name="ritornello-server")


if __name__ == "__main__":
    main()
