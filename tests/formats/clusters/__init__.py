"""The disks of killed clusters of earlier releases. `tests/formats/write_cluster.py` adds one."""

import json
from dataclasses import dataclass
from pathlib import Path

from tests.support import archives

NAMES = ("level-1", "level-3", "level-11", "level-13", "level-14")
UNCOMMITTED = b"unknown"  # the data of the session in the leader's last entry


@dataclass
class Recorded:
    """The unpacked disks, and what their release had acknowledged."""

    directories: dict[str, Path]  # by node id
    nodes: dict[str, str]  # the ids of `ahead`, `whole` and `behind`
    commit: str
    applied_index: int
    digest: int
    work: list  # the id, the epoch and the start of each chunk, of each session

    def directory(self, role: str) -> Path:
        return self.directories[self.nodes[role]]


def unpack(name: str, root: Path) -> Recorded:
    folder = Path(__file__).parent / name
    archives.unpack(folder / "data.tar.xz", root)
    expected = json.loads((folder / "expected.json").read_text(encoding="utf-8"))
    return Recorded({node: root / node for node in sorted(expected["nodes"].values())}, **expected)


def acknowledged(work: list) -> list:
    """Leave out the uncommitted session, which a new leader may or may not commit."""
    return [session for session in work if session[2] != [UNCOMMITTED.hex()]]
