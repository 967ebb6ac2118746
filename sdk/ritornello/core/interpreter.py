"""Finds the Python for child processes."""

import sys
from pathlib import Path


def python() -> str:
    """In a program that embeds Python, such as uWSGI, `sys.executable` may be that program."""
    own = Path(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")
    is_embedded = not sys.orig_argv
    return str(own) if is_embedded and own.exists() else sys.executable
