"""The chart reads the tables that the benchmarks print, and hides no loss."""

from pathlib import Path

import pytest

from benchmarks.chart.panels import IncompleteResults, read_panels
from benchmarks.function_peers import loads, report
from benchmarks.function_peers.systems import SYSTEMS
from benchmarks.markdown import head
from benchmarks.peers import __main__ as peers
from benchmarks.workers import __main__ as workers


@pytest.fixture
def results(tmp_path: Path, capsys) -> Path:
    """Output in which every other system is twice as good as Ritornello."""
    ours, *others = (kind(tmp_path) for kind in peers.PEERS)
    bursts = {ours: [peers.Burst(600, 1, 8, 1800)]}
    bursts |= {peer: [peers.Burst(1200, 1, 4, 900)] for peer in others}
    rows = [row for callers in peers.CALLERS for row in peers.rows(callers, bursts)]
    (tmp_path / "peers.md").write_text("\n".join([head(*peers.HEAD), *rows] * len(peers.LOADS)))

    our_system = workers.System(ours.name, ours)
    for load in workers.LOADS:
        theirs = {
            workers.System(peer.name, ours): [1]
            for peer in (*others, *workers.LIBRARIES)
            if peer.module in load.peers
        }
        workers.print_rows(load, {our_system: [2], **theirs}, our_system)
    (tmp_path / "workers.md").write_text(f"{head(*workers.HEAD)}\n{capsys.readouterr().out}")

    rounds = {}
    for system in SYSTEMS:
        cost = 2 if system.name == report.OURS else 1
        rate = loads.Rate(1200 / cost, loads.Cpu(cost, 0, 0), 0)
        rounds[system.name] = {
            load: [rate if load.is_rate else loads.Time(0.6 * cost)]
            for load in loads.LOADS
            if load.name in system.loads
        }
    report.print_tables(rounds, loads.LOADS)
    report.print_goals(rounds)
    (tmp_path / "functions.md").write_text(capsys.readouterr().out)
    return tmp_path


def test_each_loss_is_below_one_whatever_its_unit(results: Path) -> None:
    rows = [row for panel in read_panels(results).values() for row in panel.values()]
    cells = {"peers": 54, "workers": 35, "functions": 22}
    ratios = [ratio for row in rows for ratio in row.values()]
    assert ratios == pytest.approx([0.5] * sum(cells.values()))


@pytest.mark.parametrize(
    ("name", "skipped"),
    [
        ("peers", "NATS"),
        ("workers", "Sync worker"),
        ("workers", "PgQueuer, reading ahead"),
        ("functions", "Restate"),
    ],
)
def test_a_skipped_system_or_load_is_an_error(results: Path, name: str, skipped: str) -> None:
    file = results / f"{name}.md"
    file.write_text("\n".join(line for line in file.read_text().split("\n") if skipped not in line))
    with pytest.raises(IncompleteResults, match=f"{skipped}.*BENCHMARKS={name}"):
        read_panels(results)
