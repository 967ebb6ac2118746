"""The limits of workers and declarations. `scenarios/declarations.txt` has their rules."""

import pytest

from ritornello_state import encode
from ritornello_state.errors import LimitExceeded
from ritornello_state.limits import LIVE_DECLARATIONS_MAX, MIB, WORKER_FUNCTIONS_MAX, WORKERS_MAX
from ritornello_state.operations import Declare, Leave, Renew, SetLimits
from tests.state.driver import Driver


def declare(worker: int, body: bytes = b"", count: int = 1) -> Declare:
    return Declare(b"%d" % worker, new=tuple((one, f"f{one}", 2, 0, body) for one in range(count)))


@pytest.fixture
def driver() -> Driver:
    return Driver()


def test_a_function_has_a_limited_number_of_live_declarations(driver: Driver) -> None:
    bound = LIVE_DECLARATIONS_MAX
    *accepted, refused = driver.results(*(declare(one, b"%d" % one) for one in range(bound + 1)))
    assert (set(accepted), refused) == ({None}, LimitExceeded("live_declarations", 101, 100))
    driver.succeed(declare(bound, b"0"))


def test_a_worker_has_a_limited_number_of_functions(driver: Driver) -> None:
    refused = driver.do(declare(1, count=WORKER_FUNCTIONS_MAX + 1))
    assert refused == LimitExceeded("worker_functions", 4097, 4096)


@pytest.mark.slow
def test_a_cluster_has_a_limited_number_of_workers(driver: Driver) -> None:
    for start in range(0, WORKERS_MAX, 4096):
        driver.results(*(encode(declare(one)) for one in range(start, start + 4096)))
    assert driver.do(declare(-1)) == LimitExceeded("workers", WORKERS_MAX + 1, WORKERS_MAX)
    driver.succeed(declare(0, b"changed"))


def test_workers_of_a_full_state_can_still_renew_and_leave(driver: Driver) -> None:
    driver.succeed(declare(1, bytes(60_000), count=20))
    driver.succeed(SetLimits((("state_bytes", MIB),)))
    assert driver.do(declare(2)).limit == "state_bytes"
    assert driver.results(declare(1, bytes(60_000), count=20), Renew(b"1")) == (None, 1)
    driver.succeed(Leave(b"1"))
    assert not driver.machine.workers
