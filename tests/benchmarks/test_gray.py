"""The benchmarks with slow links and disks delay what they say, and judge their goals rightly.

A busy machine can only lengthen a delay, so the tests of real processes have only lower bounds.
"""

import subprocess
import sys
from functools import partial
from math import inf
from pathlib import Path

import pytest

from benchmarks.gray import simulated
from benchmarks.gray.failures import Outcome, check_keys, judge_failures
from benchmarks.gray.faults import FAULTS, FOLLOWER_1, HEALTHY, LEADER, NODES, ZONES, Delays
from benchmarks.gray.site import Tools
from benchmarks.gray.snapshots import BASELINE, Transfer, judge_snapshots
from benchmarks.markdown import Table, read_tables
from benchmarks.programs import SystemFailed
from benchmarks.status import MISSED_STATUS
from ritornello_state.operations import New

ROOT = Path(__file__).parents[2]
BY_NAME = {fault.name: fault for fault in FAULTS}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "role", "cost"),
    [
        ("Write", LEADER, "R + F"),
        ("Write", FOLLOWER_1, "2R + F"),
        ("Read", FOLLOWER_1, "R"),
        ("Transaction of three writes", LEADER, "R + F"),
        ("Create, until the handler begins", LEADER, "R + F"),
        ("A worker's cycle, empty handler", LEADER, "R + F"),
        ("A function with three steps", LEADER, "5R + 5F"),
    ],
)
def test_an_idle_operation_needs_the_minimum(operation: str, role: int, cost: str) -> None:
    assert simulated.cost(partial(simulated.idle_s, simulated.SCRIPTS[operation], role)) == cost


@pytest.mark.slow
def test_a_simulated_slow_link_delays_only_its_follower() -> None:
    with simulated.simulation(ZONES) as nodes:
        by_role = [nodes.load(role, New(1, repeat_after_ms=60_000), 5, 1) for role in NODES]
        nodes.suffer(BY_NAME["link"], 4)
    assert [min(times_s) >= 0.6 for times_s in by_role] == [False, True, False]


@pytest.mark.needs("cc")
def test_the_helpers_delay_round_trips_and_fsyncs(tmp_path: Path) -> None:
    measured = Tools(tmp_path).measure(Delays(0.004, 0.005), min)
    assert measured.round_trip_s >= 0.004
    assert measured.fsync_s >= 0.005


def run_tiny(directory: Path, *arguments: str) -> list[Table]:
    tiny = ["--without-etcd", "--rounds=1", f"--directory={directory}", *arguments]
    command = [sys.executable, "-m", "benchmarks.gray", *tiny]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode == (MISSED_STATUS if "NOT MET" in done.stdout else 0), done.stderr
    assert not list(directory.iterdir())
    return read_tables(done.stdout)


@pytest.mark.slow
@pytest.mark.needs("cc")
def test_all_loads_complete_in_zones(tmp_path: Path) -> None:
    (table,) = run_tiny(tmp_path, "--parts=zones", "--seconds=1")
    assert [row["Callers"] for row in table] == ["1"] * 4 + ["64"] * 4


@pytest.mark.slow
@pytest.mark.needs("cc")
def test_a_fault_reaches_real_nodes(tmp_path: Path) -> None:
    medians, slowest = run_tiny(tmp_path, "--parts=failures", "--faults=link", "--seconds=2")
    assert float(medians[1]["Follower 1"].split()[0].replace(",", "")) >= 500
    assert all(row["Slowest delivery"].endswith(" ms") for row in slowest)


@pytest.mark.slow
@pytest.mark.needs("cc")
def test_a_follower_gets_a_snapshot_through_the_slow_link(tmp_path: Path) -> None:
    (transfer,), goals = run_tiny(tmp_path, "--parts=snapshot", "--megabytes=8")
    assert float(transfer["MB"]) >= 4
    assert goals[0]["Result"] == "unknown"


async def test_a_lost_write_fails_the_benchmark() -> None:
    class Forgetful:
        async def keys(self) -> set[str]:
            return {"kept", "unacknowledged"}

    await check_keys(Forgetful(), {"kept"})
    with pytest.raises(SystemFailed, match="1 acknowledged writes are lost, such as gone"):
        await check_keys(Forgetful(), {"kept", "gone"})


@pytest.mark.parametrize(
    ("median_s", "write_s", "delivery_s", "verdicts"),
    [
        (4, 1, 1, [True, True]),
        (4.1, 1, 1, [False, True]),
        (inf, inf, 1, [False, False]),
        (4, 1, 2, [True, False]),
    ],
)
def test_the_goals_of_gray_failures(median_s, write_s, delivery_s, verdicts) -> None:
    healthy = Outcome([1, 2, 2], 1, 1, has_new_leader=False, acknowledged=1)
    hanging = healthy._replace(slowest_write_s=write_s, slowest_delivery_s=delivery_s)
    outcomes = {
        HEALTHY: {"Ritornello": healthy},
        BY_NAME["follower-slow"]: {"Ritornello": healthy._replace(medians_s=[1, median_s, 2])},
        BY_NAME["leader-hangs"]: {
            "Ritornello": hanging,
            "etcd": healthy._replace(slowest_write_s=2),
        },
    }
    assert [goal.is_met for goal in judge_failures(outcomes)] == verdicts


@pytest.mark.parametrize(("rate_mb_s", "warns"), [(60, True), (59, False)])
def test_the_goals_of_snapshots(rate_mb_s, warns) -> None:
    transfers = {
        "Ritornello": [Transfer(64, rate_mb_s, 1, warns)],
        BASELINE: [Transfer(64, 15, 1, has_clock_warning=False)],
    }
    assert [goal.is_met for goal in judge_snapshots(transfers)] == [rate_mb_s == 60, not warns]
