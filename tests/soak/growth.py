"""Measures memory, files and disk, and decides whether they are flat."""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from heapq import nlargest
from pathlib import Path
from statistics import median

from tests.soak.processes import SPARED_NODE, SPARED_WORKER, Processes

MIB = 2**20
Sample = dict[str, float]  # by the names of a process and a measure

# A measure is flat if it grows by at most this share, plus its own noise.
_SHARE = 0.03
_NOISE = {
    "memory MiB": 0.5,
    "open files": 4,
    "threads": 3,
    "files": 5,
    "disk MiB": 2,
    "journal MiB": 16,  # its files double in size if a node is down for long
    "state MiB": 0.5,
}
# The history keeps summaries for 30 days, so it must grow. docs/history.md says 250 bytes for each.
_SUMMARY_BYTES_MAX = 400
_LEADER_FILES = "leader open files"
_LEADER_EXTRA_FILES = 12  # the most that a soak without a leak has shown
_PEAKS = 2  # this many samples may be higher, for example during a snapshot


@dataclass(frozen=True, slots=True)
class Growth:
    name: str
    before: float
    after: float
    limit: float

    @property
    def is_too_large(self) -> bool:
        return self.after > self.limit


async def measure(processes: Processes) -> Sample:
    nodes = processes.cluster.nodes
    found = {name: _of_folder(one.directory) for name, one in nodes.items()}
    found[SPARED_NODE] |= _of_process(nodes[SPARED_NODE].process.pid)
    found[SPARED_WORKER] = _of_process(processes.workers[SPARED_WORKER].pid)
    metrics = await processes.metrics(SPARED_NODE)
    found["cluster"] = {"state MiB": metrics["ritornello_state_bytes"] / MIB}
    # Any node may lead, so take the node with the most files.
    files = max(_of_process(one.process.pid)["open files"] for one in nodes.values())
    sample = {f"{name} {what}": value for name in found for what, value in found[name].items()}
    return {"ended": metrics["ritornello_history_runs"], **sample, _LEADER_FILES: files}


def _of_process(pid: int) -> Sample:
    folder = Path(f"/proc/{pid}")
    status = dict(re.findall(r"(\w+):\s+(\d+)", (folder / "status").read_text()))
    return {
        "memory MiB": (int(status["RssAnon"]) + int(status["VmSwap"])) / 1024,
        "open files": len(list((folder / "fd").iterdir())),
        "threads": int(status["Threads"]),
    }


def _of_folder(folder: Path) -> Sample:
    found = dict.fromkeys(("files", "disk MiB", "journal MiB", "history MiB"), 0.0)
    for path in folder.rglob("*"):
        name = str(path.relative_to(folder))
        kind = next((one for one in ("journal", "history") if name.startswith(one)), "disk")
        with suppress(FileNotFoundError):  # the node has just renamed it
            found[f"{kind} MiB"] += path.stat().st_size / MIB
            found["files"] += 1
    return found


def _baseline(name: str, samples: list[Sample]) -> float:
    """The value of a measure without the peaks of kills."""
    values = [sample[name] for sample in samples]
    # A node has about ten more open files while it leads, so their median depends on the elections.
    return min(values) if name.endswith("open files") else median(values)


def _growth_on_leaders(samples: list[Sample]) -> Growth:
    """Compare the most open files of leaders with the fewest of the spared node.

    Files that are closed when a leader steps down or is killed show no trend over the soak.
    """
    fewest = _baseline(f"{SPARED_NODE} open files", samples)
    most = min(nlargest(_PEAKS + 1, (sample[_LEADER_FILES] for sample in samples)))
    return Growth(_LEADER_FILES, fewest, most, fewest + _LEADER_EXTRA_FILES + _NOISE["open files"])


def growths(samples: list[Sample]) -> Iterator[Growth]:
    """Compare the middle fifth of the time with the last one."""
    fifth = max(1, len(samples) // 5)
    before, after = (
        {name: _baseline(name, part) for name in samples[0]}
        for part in (samples[-3 * fifth :][:fifth], samples[-fifth:])
    )
    ended = after.pop("ended") - before["ended"]
    allowed = _NOISE | {"history MiB": _NOISE["disk MiB"] + ended * _SUMMARY_BYTES_MAX / MIB}
    for name, value in after.items():
        if name == _LEADER_FILES:
            yield _growth_on_leaders(samples[-3 * fifth :])
            continue
        limit = before[name] * (1 + _SHARE) + allowed[name.partition(" ")[2]]
        yield Growth(name, before[name], value, limit)
