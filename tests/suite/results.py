"""`--results=FILE` saves what `running` must know about a run of pytest."""

import json
import resource
from collections.abc import Generator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Self

import pytest

from tests.suite.needs import LACKS


@dataclass
class Results:
    passed: list[str] = field(default_factory=list)  # without a failure in any phase
    failed: list[str] = field(default_factory=list)  # tests, and files that cannot be imported
    lacking: dict[str, int] = field(default_factory=dict)  # skipped tests, by their reason
    cpu_s: dict[str, float] = field(default_factory=dict)  # by file

    @classmethod
    def read(cls, path: Path) -> Self:
        return cls(**json.loads(path.read_text(encoding="utf-8")))


def cpu_s(*whose: int) -> float:
    """CPU time in the program and the kernel. Children count once they have ended."""
    usages = map(resource.getrusage, whose)
    return sum(one.ru_utime + one.ru_stime for one in usages)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, metavar="FILE", help="for `python -m tests.suite`")


def pytest_configure(config: pytest.Config) -> None:
    path = config.getoption("--results")
    if path is None:
        return
    config.pluginmanager.register(_Meter())
    if not hasattr(config, "workerinput"):  # the first process of `-n` hears of all tests
        config.pluginmanager.register(_Recorder(path))


class _Meter:
    """Gives each report the CPU time since the last one."""

    def __init__(self) -> None:
        self._last_s = 0.0

    def _lap_s(self) -> float:
        before_s = self._last_s
        self._last_s = cpu_s(resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
        return self._last_s - before_s

    def pytest_collection_finish(self) -> None:
        self._lap_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.cpu_s = self._lap_s()
        return report


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._results = Results()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        results = self._results
        file = report.nodeid.partition("::")[0]
        # The report of a test that has ended its process has no time.
        results.cpu_s[file] = results.cpu_s.get(file, 0) + getattr(report, "cpu_s", 0)
        if report.failed:
            results.failed.append(report.nodeid)
        elif report.passed and report.when == "call":
            results.passed.append(report.nodeid)
        elif report.skipped and LACKS in str(report.longrepr):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            results.lacking[reason] = results.lacking.get(reason, 0) + 1

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._results.failed.append(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        results = self._results
        results.failed = sorted(set(results.failed))
        results.passed = sorted(set(results.passed) - set(results.failed))
        self._path.write_text(json.dumps(asdict(results)), encoding="utf-8")
