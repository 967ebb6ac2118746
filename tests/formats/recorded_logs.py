"""Random logs of each released level, with what the release computed for each entry.

The rules of a released level never change, so these are an exact reference. The model knows only
the newest rules. So record a level's log when you release it:

    python -m tests.formats.recorded_logs
"""

import lzma
import zlib
from itertools import islice
from pathlib import Path

import msgpack

from ritornello_state import Applied, StateMachine
from ritornello_state.levels import LEVEL, LOWEST_LEVEL
from tests.state.model_steps import random_batches

FOLDER = Path(__file__).with_name("logs")
RUNS = 12
ENTRIES_PER_RUN = 250


def outcome(machine: StateMachine, applied: Applied) -> tuple[int, int, int]:
    """The digest, which covers the results too, the state's size, and a checksum of the events."""
    return machine.digest(), machine.size_bytes, zlib.crc32(msgpack.packb(applied.raw_events))


def record(entries: list[bytes]) -> list[tuple[bytes, tuple[int, int, int]]]:
    machine = StateMachine(level=LOWEST_LEVEL)
    return [
        (entry, outcome(machine, machine.apply(index, entry)))
        for index, entry in enumerate(entries, 1)
    ]


def write(name: str, runs: list[list[bytes]]) -> None:
    packed = msgpack.packb([record(entries) for entries in runs])
    (FOLDER / f"{name}.msgpack.xz").write_bytes(lzma.compress(packed))


def read(name: str) -> tuple:
    packed = lzma.decompress((FOLDER / f"{name}.msgpack.xz").read_bytes())
    return msgpack.unpackb(packed, use_list=False)


if __name__ == "__main__":
    random_runs = [list(islice(random_batches(seed), ENTRIES_PER_RUN)) for seed in range(RUNS)]
    write(f"level-{LEVEL}", random_runs)
