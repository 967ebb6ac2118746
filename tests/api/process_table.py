"""What `/proc` says about processes."""

import contextlib
from pathlib import Path

PROC = Path("/dev/fd").resolve().parents[1]  # `tests/macos/run` moves it away from the product


def children(parent: int) -> list[int]:
    """The ids of a process's children."""
    found = []
    for path in PROC.glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = path.read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
            if int(fields[1]) == parent:
                found.append(int(path.parent.name))
    return found


def command(pid: int) -> str:
    with contextlib.suppress(OSError):
        return (PROC / f"{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
    return ""


def is_alive(pid: int) -> bool:
    """Whether the process runs. A zombie counts as ended."""
    with contextlib.suppress(OSError):
        stat = (PROC / f"{pid}/stat").read_text(encoding="utf-8", errors="replace")
        return stat.rpartition(")")[2].split()[0] not in {"Z", "X"}
    return False
