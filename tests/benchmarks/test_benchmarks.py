"""The commands of docs/performance.md exist, and their loads work with the current code."""

import asyncio
import re
import subprocess
import sys
from contextlib import AsyncExitStack
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

import pytest

from benchmarks import brokers
from benchmarks.function_peers import loads, report
from benchmarks.markdown import read_tables
from benchmarks.memory import fill
from benchmarks.memory_kinds import KINDS
from benchmarks.peers import builds
from benchmarks.peers.__main__ import LOADS, compile_load, main, measure
from benchmarks.peers.redis import Redis
from benchmarks.peers.ritornello import Ritornello
from benchmarks.programs import SystemFailed
from benchmarks.status import MISSED_STATUS
from benchmarks.workers import __main__ as workers
from benchmarks.workers.jobs import Jobs, Settings, handle_fetched
from benchmarks.workers.quorum import Quorum
from ritornello.testing import LocalServer
from ritornello_cluster import Node, NodeSettings
from tests.support.waiting import until

pytestmark = pytest.mark.live


ROOT = Path(__file__).parents[2]


def test_the_benchmarks_of_the_page_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    page = (ROOT / "docs" / "performance.md").read_text(encoding="utf-8")
    (measured,) = re.findall(r"^BENCHMARKS \?= (.*)$", makefile, re.MULTILINE)
    named = re.findall(r"make bench BENCHMARKS=(\w+)", page)
    assert named
    for name in [*measured.split(), *named]:
        assert find_spec(f"benchmarks.{name}"), name


@pytest.mark.needs("cc")
@pytest.mark.parametrize("load", LOADS)
def test_the_load_generator_completes_a_load(load: str, tmp_path: Path) -> None:
    with LocalServer() as server:

        class Local(Ritornello):
            def port(self) -> int:
                return urlsplit(server.url).port

        burst = measure(compile_load(tmp_path), Local(tmp_path), load, callers=130, seconds=0.2)
    assert burst.rate > 0


@pytest.mark.long
def test_only_timeouts_detect_a_lost_machine(tmp_path: Path) -> None:
    tiny = ["--kills=1", "--callers=2", f"--directory={tmp_path}"]
    command = [sys.executable, "-m", "benchmarks.failovers", *tiny]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode in {0, MISSED_STATUS}, done.stderr
    summary, _ = read_tables(done.stdout)
    times_s = {row["Failover time"]: float(row["Median"].removesuffix(" s")) for row in summary}
    assert len(times_s) == 4
    # A busy machine cannot shorten the client's wait for a pong.
    assert times_s["Lost machine, Python client at the leader"] >= 0.5


@pytest.mark.needs("cc")
def test_ritornello_completes_each_kind_of_load_of_workers(tmp_path: Path) -> None:
    kinds = ["async-10", "sync-10", "batch-500", "latency", "http", "read-c", "write-follower"]
    kinds += ["sync-handler-5ms", "handler-prefetch-20", "enqueue", "result"]
    tiny = ["--bursts=1", "--seconds=0.001", f"--directory={tmp_path}", "--loads", *kinds]
    command = [sys.executable, "-m", "benchmarks.workers", "--only=ritornello", *tiny]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"\| Ritornello \| [\d,.]+(/s| ms) ", done.stdout)) == len(kinds)


@pytest.mark.long
def test_each_input_of_pauses_completes() -> None:
    command = [sys.executable, "-m", "benchmarks.pauses", "--scale=0.01"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode in {0, MISSED_STATUS}, done.stderr
    (table,) = read_tables(done.stdout)
    assert {"burst", "in_order"} <= {row["Name"] for row in table}


@pytest.mark.needs("postgres")
async def test_a_standby_that_leaves_the_quorum_fails_the_benchmark() -> None:
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        directory.chmod(0o711)  # noqa: ASYNC240 - PostgreSQL may run as another user
        quorum = Quorum(directory)
        await quorum.start(stack)
        primary, standby, _ = quorum.servers
        assert quorum.port() == primary.port

        standby.kill()
        with pytest.raises(SystemFailed, match="1 of 2 standbys"):
            await until(lambda: not quorum.port())


async def test_a_repeated_job_does_not_hide_a_lost_one() -> None:
    jobs = Jobs(3)
    for number in (0, 1, 1):
        jobs.handle(jobs.payloads[number])
    with pytest.raises(SystemFailed, match="1 were not handled, and 1 were repeated"):
        jobs.check()


@pytest.mark.parametrize(
    ("settings", "expected"), [(Settings(3, prefetch=20), 3), (Settings(3, batch=20), 1)]
)
async def test_a_larger_fetch_does_not_raise_the_concurrency(settings, expected) -> None:
    running, handled, counts = set(), [], []

    async def handle(number: int) -> None:
        running.add(number)
        counts.append(len(running))
        await asyncio.sleep(0)
        running.remove(number)
        handled.append(number)

    await handle_fetched(handle, range(settings.fetch_size), settings)
    assert sorted(handled) == list(range(20))
    assert max(counts) == expected


async def test_a_job_sleeps_equally_long_in_bursts_of_any_size(monkeypatch) -> None:
    sleeps_s = []
    monkeypatch.setattr("benchmarks.workers.jobs.time.sleep", sleeps_s.append)
    for jobs in (Jobs(50, 0.005), Jobs(80, 0.005)):
        for payload in jobs.payloads[:50]:
            jobs.handle(payload)
    assert sleeps_s[:50] == sleeps_s[50:]
    assert 0.0025 <= min(sleeps_s) < 0.004
    assert 0.006 < max(sleeps_s) <= 0.0075


def test_a_library_that_is_not_installed_is_skipped(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(Redis, "is_missing", lambda: False)
    monkeypatch.setattr(workers, "find_spec", lambda package: package != "taskiq_redis")
    monkeypatch.setattr(workers, "version", lambda _: "1.0")
    systems = workers.choose_peers(["dramatiq", "taskiq", "saq"], list(workers.LOADS), tmp_path)
    assert [system.name for system in systems] == ["Dramatiq", "SAQ"]
    assert "Skipping taskiq: pip install" in capsys.readouterr().err


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(["plain", "steps", "start", "message", "long"], id="at concurrency 10"),
        # Each concurrency needs new servers, and a run needs seconds to leave its worker.
        pytest.param(
            ["wake-up", "plain-64", "steps-64", "fan-out"], id="others", marks=pytest.mark.long
        ),
    ],
)
def test_ritornello_completes_the_loads_of_functions(names: list[str], tmp_path: Path) -> None:
    tiny = ["--rounds=1", "--seconds=0.05", "--scale=0.003", f"--directory={tmp_path}"]
    tiny += ["--loads", *names]
    command = [sys.executable, "-m", "benchmarks.functions", "--only=Ritornello, 1 node", *tiny]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode == 0, done.stderr
    figures = re.findall(r"\| [\d,.]+ (?:m?s )?(?=\|)", done.stdout)
    tables = {"plain": 2, "stepped": 3}
    commands = [load.command for load in loads.LOADS if load.name in names]
    assert len(figures) == sum(tables.get(command, 1) for command in commands), done.stdout


@pytest.mark.needs("cc")
def test_two_builds_are_compared(tmp_path: Path, monkeypatch, capsys) -> None:
    first_load = list(LOADS)[:1]  # each burst starts a cluster
    monkeypatch.setattr(builds, "LOADS", first_load)
    monkeypatch.setattr(builds, "CALLERS", (2,))
    tiny = ["--pairs=1", "--seconds=0.05", f"--directory={tmp_path}"]
    monkeypatch.setattr(sys, "argv", ["builds", sys.executable, *tiny])
    builds.main()
    (table,) = read_tables(capsys.readouterr().out)
    assert [row["Load"] for row in table] == first_load
    assert all(float(row["Speedup"]) > 0 for row in table)


@pytest.mark.long
def test_ritornello_completes_all_loads_of_brokers(tmp_path: Path) -> None:
    tiny = ["--rounds=1", "--seconds=0.05", "--limit=0.1", f"--directory={tmp_path}"]
    command = [sys.executable, "-m", "benchmarks.brokers", "--only=Ritornello", *tiny]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"\| Ritornello (?:\| [\d,.]+ ){5}ms", done.stdout)) == 2, done.stdout
    assert "| not within 0.1 s | 40 s | unknown |" in done.stdout


@pytest.mark.parametrize(
    ("rate", "return_s", "is_met"),
    [(75, 40, True), (74, 40, False), (75, 41, False), (75, None, False)],
)
def test_the_goals_of_brokers(rate, return_s, is_met) -> None:
    found = {
        name: [brokers.Round(loads.Rate(one, loads.Cpu(1, 1, 1), 0), 0)]
        for name, one in (("Ritornello", rate), ("Redis", 100))
    }
    assert brokers.print_goals({"late": found}, {"Ritornello": return_s}, 45) == is_met


@pytest.mark.needs("cc")
def test_a_system_that_cannot_start_fails_the_comparison(monkeypatch, capsys) -> None:
    async def start(*_):
        raise SystemFailed("the nodes did not start")

    monkeypatch.setattr(Ritornello, "start", start)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(sys, "argv", ["peers", f"--only={Ritornello.module}"])
    assert main() == 1
    assert "the nodes did not start" in capsys.readouterr().err


async def test_the_benchmark_of_memory_fills_a_node(tmp_path: Path) -> None:
    async with Node(NodeSettings(tmp_path, tunes_collector=False)) as node:
        await node.wait_until_ready()
        for kind in KINDS.values():
            await fill(node, kind, 1)
        phases = sorted(one.phase.name for one in node.machine.sessions())
        assert phases == ["DONE"] * 3 + ["READY"] + ["STORED"] * 2


@pytest.mark.parametrize(
    ("name", "theirs", "said"),
    [
        ("plain", loads.Rate(2, loads.Cpu(1, 1, 0), 0), "| 2.00 | 2 | met |"),
        ("plain", loads.Rate(2, loads.Cpu(1, 0.9, 0), 0), "| 1.90 | 2 | missed |"),
        (
            "steps-64",
            loads.Rate(3, loads.Cpu(2, 2, 2), 0),
            "concurrency 64 | 1.00 | 1.5 | missed |",
        ),
        ("message", loads.Time(1.8), "| 0.90 | 0.87 | met |"),
        ("message", loads.Time(1.7), "| 0.85 | 0.87 | missed |"),
        ("message", loads.Unfinished("slow"), "| - | 0.87 | unknown |"),
    ],
)
def test_a_goal_needs_a_higher_rate_or_a_shorter_time(name, theirs, said, capsys) -> None:
    (load,) = (one for one in loads.LOADS if one.name == name)
    ours = loads.Rate(3, loads.Cpu(1, 0, 0), 0) if load.is_rate else loads.Time(2)
    results = {report.OURS: {load: [ours]}, "Restate, 3 nodes": {load: [theirs]}}
    assert report.print_goals(results) == ("missed" not in said)
    assert said in capsys.readouterr().out
