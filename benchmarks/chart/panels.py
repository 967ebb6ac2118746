"""Reads Ritornello's ratios to other three-node systems from the benchmarks' output.

Above 1, Ritornello is better. The expected cells come from the benchmarks' definitions, and a
missing one is an error: a skipped system or load must not hide a loss.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from benchmarks.function_peers import loads as function_loads
from benchmarks.function_peers.report import LATENCY, OURS, PER_CORE, THROUGHPUT
from benchmarks.function_peers.systems import SYSTEMS
from benchmarks.markdown import Table, read_tables
from benchmarks.peers.__main__ import CALLERS, PEERS
from benchmarks.peers.peer import Peer
from benchmarks.peers.ritornello import Ritornello
from benchmarks.workers import loads as worker_loads
from benchmarks.workers.quorum import Quorum

Panel = dict[str, dict[str, float]]  # load -> other system -> ratio
Panels = dict[str, Panel]  # by title

_SECONDS = {"ms": 0.001, "s": 1.0}


class IncompleteResults(Exception):
    """A benchmark's output is missing, or lacks a figure."""


def _number(cell: str) -> float:
    """The first number of a cell, such as `1,024`, `0.57 ± 0.03` or `4.5 ms`. Times are in s."""
    digits, _, unit = cell.partition(" ")
    try:
        return float(digits.replace(",", "")) * _SECONDS.get(unit, 1)
    except ValueError:
        raise ValueError(f"{cell!r} is not a figure") from None


def _costs(row: dict[str, str]) -> dict[str, float]:
    """The figures of a row of `peers`, such that less is better."""
    return {
        "throughput": 1 / _number(row["Throughput, per second"]),
        "p99 latency": _number(row["Latency p50, p99, ms"].split()[1]),
        "CPU time": _number(row["CPU time, µs"]),
    }


def _read_peers(tables: list[Table]) -> Panels:
    panels: Panels = defaultdict(dict)
    for load, table in zip(("One write", "Job lifecycle"), tables, strict=True):
        rows = {(int(row["Callers"]), row["System"]): row for row in table}
        for callers in CALLERS:
            costs = {peer.name: _costs(rows[callers, peer.name]) for peer in PEERS}
            for metric, ours in costs.pop(Ritornello.name).items():
                ratios = {name: theirs[metric] / ours for name, theirs in costs.items()}
                panels[f"Servers: {metric}"][f"{load}, concurrency {callers}"] = ratios
    return panels


def _read_workers(tables: list[Table]) -> Panels:
    (table,) = tables
    speedups = {(row["Load"], row["System"]): row["Ritornello's speedup"] for row in table}
    groups: dict[str, Sequence[worker_loads.Library | type[Peer]]] = {
        "Job queues on PostgreSQL with quorum commit: throughput": [
            library for library in worker_loads.LIBRARIES if library.servers is Quorum
        ],
        "Hand-written workers, and reads: throughput, and delivery latency": PEERS,
    }
    panels: Panels = {title: defaultdict(dict) for title in groups}
    for (title, peers), load in product(groups.items(), worker_loads.LOADS):
        # A loop that fetches only its concurrency is no fair match for a worker with prefetch.
        if load.uses_app or not (load.prefetch or load.batch):
            for peer in peers:
                if peer.module in load.peers:
                    panels[title][load.title][peer.name] = _number(speedups[load.title, peer.name])
    return panels


def _read_functions(tables: list[Table]) -> Panels:
    peers = [system for system in SYSTEMS if "3 nodes" in system.name and not system.is_ours]
    panels: Panels = {}
    for heading in (THROUGHPUT, PER_CORE, LATENCY):
        rows = {row[heading]: row for table in tables for row in table if heading in row}
        panel: Panel = defaultdict(dict)
        for load in function_loads.LOADS:
            if load.is_rate == (heading == LATENCY):
                continue
            ours = _number(rows[OURS][load.heading])
            for peer in peers:
                if load.name in peer.loads:
                    theirs = _number(rows[peer.name][load.heading])
                    name = peer.name.replace(", 3 nodes", "")
                    panel[load.heading][name] = ours / theirs if load.is_rate else theirs / ours
        panels[f"Durable functions: {heading.partition(',')[0].lower()}"] = panel
    return panels


def read_panels(directory: Path) -> Panels:
    """Read `peers.md`, `workers.md` and `functions.md`. Raises `IncompleteResults`."""
    panels: Panels = {}
    readers = {"workers": _read_workers, "peers": _read_peers, "functions": _read_functions}
    for name, read in readers.items():
        file = directory / f"{name}.md"
        fix = f"run `make bench BENCHMARKS={name}` with all its systems installed"
        try:
            panels |= read(read_tables(file.read_text(encoding="utf-8")))
        except KeyError as error:
            raise IncompleteResults(f"{file} has no figure for {error}; {fix}") from error
        except (OSError, ValueError) as error:
            raise IncompleteResults(f"cannot read {file}: {error}; {fix}") from error
    return panels
