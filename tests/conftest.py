import gc
import os
import signal
import sys
from collections.abc import Generator
from itertools import islice

import pytest

from tests.support.profiles import configure_hypothesis

pytest_plugins = [  # a plugin comes after the plugins that it imports
    "tests.suite.needs",
    "tests.suite.purity",
    "tests.suite.leftovers",
    "tests.suite.results",
    "tests.suite.stalls",
    "tests.suite.tiers",
]

# Skip the system's certificates, because no test needs them, and loading them takes 60 ms.
os.environ["SSL_CERT_FILE"] = os.devnull

configure_hypothesis()


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """The number of processes for `-n auto`: more than cores, because live tests wait a lot."""
    configured = os.environ.get("PYTEST_XDIST_AUTO_NUM_WORKERS")
    if configured is not None:
        return int(configured)
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return cores + 1 if config.getoption("--tier") == ["quick"] else 2 * cores + 2


def pytest_configure() -> None:
    """Restore default signal handlers, in case `nohup` or `&` made this process ignore signals."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGTERM):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the thousands of test items, which live to the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000, 20, 20)  # fewer collections
        gc.enable()


@pytest.hookimpl(trylast=True)  # after `-m` has deselected tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the tests marked `first`. At the end, one of them could keep a single core busy.

    Each process of `-n` starts with an equal part of the list, and later takes tests from others.
    """
    processes = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    first = [one for one in items if one.get_closest_marker("first")]
    others = iter([one for one in items if not one.get_closest_marker("first")])
    ordered: list[pytest.Item] = []
    for number in range(processes):
        size = (len(items) - len(ordered)) // (processes - number)
        begin = first[number::processes]
        ordered += [*begin, *islice(others, max(0, size - len(begin)))]
    items[:] = [*ordered, *others]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite",
        action="store_true",
        default=False,
        help="rewrite the expectations of scenario transcripts and golden files",
    )


@pytest.fixture(scope="session")
def rewrite(pytestconfig: pytest.Config) -> bool:
    """Whether to rewrite the expectations instead of checking them."""
    return bool(pytestconfig.getoption("--rewrite"))


@pytest.fixture
def no_collector():
    """Objects that exist are hidden from `gc.get_objects`, and no new cycle is freed."""
    gc.collect()
    gc.freeze()
    gc.disable()
    yield
    gc.enable()
    gc.unfreeze()


@pytest.fixture
def shown(monkeypatch: pytest.MonkeyPatch) -> list:
    """The warnings about replays, which then stay out of pytest's summary."""
    monkeypatch.setattr("ritornello_pytest._add_warnings", lambda *_: None)
    monkeypatch.setattr("ritornello.functions.log.shown", found := [])
    return found
