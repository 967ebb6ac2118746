"""Finds the Python for child processes."""

import sys
from pathlib import Path


def python() -> str:
    """The path of Python. If uWSGI or the like embeds Python, `sys.executable` may be wrong."""
    installed = Path(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")
    is_embedded = not sys.orig_argv
    return str(installed) if is_embedded and installed.exists() else sys.executable
