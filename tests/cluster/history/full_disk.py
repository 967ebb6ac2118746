"""Opens a history again and again, each time with a little more room on its disk.

python -m tests.cluster.history.full_disk DIRECTORY
"""

import os
import sys
from contextlib import closing, suppress
from pathlib import Path

from ritornello_cluster.history.file import HistoryFile, owner_of
from ritornello_cluster.storage.errors import DiskError


def main(directory: Path) -> None:
    path = str(directory / "history.db")
    HistoryFile(path, "orders").close()
    ballast = directory / "ballast"
    with ballast.open("wb", buffering=0) as file:
        with suppress(OSError):
            while True:
                file.write(bytes(1024))
        os.fsync(file.fileno())

    for _ in range(64):
        with suppress(DiskError):
            HistoryFile(path, "orders").close()
        with suppress(DiskError):
            owner_of(path)
        os.truncate(ballast, ballast.stat().st_size - 1024)

    with closing(HistoryFile(path, "orders")):
        sys.stdout.write("open\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
