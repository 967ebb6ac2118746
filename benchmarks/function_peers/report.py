"""The tables of the comparison, and its goals."""

from math import inf
from statistics import median
from typing import NamedTuple

from benchmarks.function_peers.loads import LOADS, Load, Rate, Result, Unfinished
from benchmarks.markdown import head, row

Results = dict[str, dict[Load, list[Result]]]  # system -> load -> the result of each round

OURS = "Ritornello, 3 nodes"
PER_CORE = "Throughput per core, runs/s"
THROUGHPUT = "Throughput, runs/s"
LATENCY = "Latency"


class Goal(NamedTuple):
    other: str  # a system
    load: str
    ratio: float  # how many times as fast `OURS` should be
    per_core: bool = True  # for a rate


_RESTATE = "Restate, 3 nodes"
_RATES = [one.name for one in LOADS if one.is_rate]
GOALS = (
    *(Goal(_RESTATE, load, 1.5, per_core=False) for load in _RATES),
    *(Goal(_RESTATE, load, 2) for load in _RATES),
    Goal(_RESTATE, "message", 1 / 1.15),  # at most 1.15 times its time
)


def _value(result: Result, *, per_core: bool) -> float:
    if isinstance(result, Unfinished):
        return inf
    return result.per_second if isinstance(result, Rate) and not per_core else result.figure


def _figure(rounds: list[Result], *, per_core: bool) -> float | None:
    """The median of the rounds. None unless most of them have finished."""
    figures = [_value(one, per_core=per_core) for one in rounds]
    return median(figures) if figures and median(figures) < inf else None


def _cell(load: Load, rounds: list[Result], *, per_core: bool) -> str:
    figure = _figure(rounds, per_core=per_core)
    if figure is None:
        return next((str(one) for one in rounds if isinstance(one, Unfinished)), "-")
    if load.is_rate:
        return f"{figure:,.0f}"
    if figure >= 1:
        return f"{figure:.1f} s"
    return f"{figure * 1000:.{1 if figure < 0.01 else 0}f} ms"


def print_tables(results: Results, loads: list[Load]) -> None:
    rates = [one for one in loads if one.is_rate]
    for title, columns, per_core in (
        (PER_CORE, rates, True),
        (THROUGHPUT, rates, False),
        (LATENCY, [one for one in loads if not one.is_rate], False),
    ):
        if names := [name for name, found in results.items() if found.keys() & columns]:
            print(head(title, *(one.heading for one in columns)))
            for name in names:
                found = results[name]
                cells = (_cell(one, found.get(one, []), per_core=per_core) for one in columns)
                print(row(name, *cells))
    _print_open_runs(results, [one for one in loads if one.command == "stepped"])


def _print_open_runs(results: Results, loads: list[Load]) -> None:
    def cell(rounds: list[Result]) -> str:
        counts = [one.open_runs for one in rounds if isinstance(one, Rate) and one.open_runs]
        return f"{median(counts):,.0f}" if counts else "-"

    cells = {name: [cell(found.get(one, [])) for one in loads] for name, found in results.items()}
    if rows := [row(name, *found) for name, found in cells.items() if set(found) - {"-"}]:
        print(head("Runs in progress", *(one.heading for one in loads)), *rows, sep="\n")


def print_goals(results: Results) -> bool:
    """Print the goals for which both systems were measured. Returns False if one was missed."""
    loads = {one.name: one for one in results.get(OURS, {})}
    rows = []
    for goal in GOALS:
        load = loads.get(goal.load)
        if load is None or load not in results.get(goal.other, {}):
            continue
        ours, theirs = (
            _figure(results[one][load], per_core=goal.per_core) for one in (OURS, goal.other)
        )
        if ours and theirs:
            ratio = ours / theirs if load.is_rate else theirs / ours
            said, verdict = f"{ratio:.2f}", "met" if ratio >= goal.ratio else "missed"
        else:  # the other system may be slow, or hang because of its set-up
            said, verdict = "-", "unknown"
        heading = f"{load.heading}, per core" if load.is_rate and goal.per_core else load.heading
        rows.append((goal.other, heading, said, f"{goal.ratio:.2g}", verdict))
    if rows:
        print(head(f"{OURS}, against", "Load", "Speedup", "Goal", "Result"))
        print("\n".join(row(*one) for one in rows))
    return all(verdict != "missed" for *_, verdict in rows)
