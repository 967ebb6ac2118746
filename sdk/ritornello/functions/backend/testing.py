"""The backend of a run in a test, which controls the clock: see `ritornello.testing`."""

import re
import warnings
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Protocol

from ritornello.common.clock import now_s
from ritornello.common.warning_classes import RealClusterWarning
from ritornello.functions.backend.cluster import ClusterBackend
from ritornello.functions.backend.interface import Interrupted, Refusal, RunBackend
from ritornello.functions.core.waits import Pace
from ritornello.runs.records import Record
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Store
from ritornello.workers.base import WorkerBase

_LOCAL = re.compile(r"https?://(localhost|127\.[0-9.]+|\[::1\])(:|/|$)", re.IGNORECASE)

in_test = ContextVar("in_test", default=False)  # true for the functions that a test runs

KILLED = "killed by its test"


class Killed(BaseException):
    """Ends a handler that its test has killed. Its session is already stored."""


class VirtualTimeTest(Protocol):
    """A test that runs an app's functions, and controls the clock."""

    @property
    def _now_ms(self) -> int:
        """The time of the test, in ms since 1970."""

    def _begun(self, session: HeldSession) -> None:
        """Register a run that a worker has taken."""

    def _follows_schedule(self, function: str) -> bool:
        """Whether a function keeps its schedule in this test."""

    def _kills(self, record: Record) -> bool:
        """Whether to kill the function after this record."""

    async def _settle(self) -> None:
        """Wait until no run is due."""

    async def _advance_to_next(self, until_ms: int | None) -> bool:
        """Advance the clock until the next run is due, and wait for it.

        Returns False if no run is due until `until_ms`. The clock does not stop for scheduled runs,
        because there is always a next one. So they may begin late.
        """


class VirtualTimeBackend(ClusterBackend):
    """The clock stands still while a run is on its worker. So runs leave for each wait."""

    is_test = True
    pace = Pace(
        sleep_ms=0,
        lone_timer_ms=1_000,
        poll_ms=0,
        child_ms=0,
        lock_ms=20,
        outside_ms=2_000,
        patience_ms=20_000,
        store_ms=5_000,
        comes_back=False,  # `advance()` would stop at those times
    )

    def __init__(
        self, session: HeldSession, worker: WorkerBase[Any, Any], test_environment: VirtualTimeTest
    ) -> None:
        super().__init__(session, worker)
        self._test_environment = test_environment
        self._begun_s = now_s()
        test_environment._begun(session)
        in_test.set(True)

    @property
    def now_ms(self) -> int:
        return self._test_environment._now_ms

    @property
    def ahead_ms(self) -> int:
        return round(1000 * (now_s() - self._begun_s))

    async def append(self, records: Sequence[Record]) -> Refusal | None:
        refusal = await super().append(records)
        operations = [record for record in records if record.n or record.step is not None]
        if refusal is None and [
            record for record in operations if self._test_environment._kills(record)
        ]:
            raise Interrupted(Store(0, KILLED))
        return refusal


def run_backend_of(
    session: HeldSession, worker: WorkerBase[Any, Any], test_environment: VirtualTimeTest | None
) -> RunBackend:
    if test_environment is None:
        return ClusterBackend(session, worker)
    return VirtualTimeBackend(session, worker, test_environment)


def warn_unless_local(addresses: str) -> None:
    if not all(_LOCAL.match(address) for address in addresses.split(",")):
        warnings.warn(
            f"a function in a test uses the real cluster at {addresses}: run that app in the test "
            "too, with ritornello_server.run(app)",
            RealClusterWarning,
            stacklevel=1,
        )
