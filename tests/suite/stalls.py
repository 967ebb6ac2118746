"""`--stalls=SEED` freezes the process for a second, up to three times in each test.

A busy machine has such pauses. A test that depends on a short time fails in both cases.
"""

import ctypes
import threading
from collections.abc import Iterator
from random import Random

import pytest

_STALLS_MAX = 3
_STALL_US = 1_000_000
_GAP_MAX_S = 0.1  # between two stalls; most live tests take about this long


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stalls", type=int, metavar="SEED", help="freeze tests now and then")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--stalls") is not None:
        config.pluginmanager.register(_Stalls())


class _Stalls:
    @pytest.fixture(autouse=True)
    def _stalled(self, request: pytest.FixtureRequest) -> Iterator[None]:
        random = Random(f"{request.config.getoption('--stalls')} {request.node.nodeid}")
        is_over = threading.Event()
        thread = threading.Thread(target=_stall, args=(random, is_over), name="stalls")
        thread.start()
        yield
        is_over.set()
        thread.join()


def _stall(random: Random, is_over: threading.Event) -> None:
    for _ in range(_STALLS_MAX):
        if is_over.wait(random.uniform(0, _GAP_MAX_S)):
            return
        ctypes.PyDLL(None).usleep(_STALL_US)  # keeps the GIL, so all threads stand still
