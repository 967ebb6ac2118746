"""Decides whether a worker is live and ready.

A worker is ready while the cluster accepts its request for sessions, and answers its heartbeats. It
is live unless it is stuck, so that only a restart helps. A blocked event loop does not count,
because it looks the same as a long step.
"""

import threading
import time
from collections.abc import Callable
from math import inf

import msgspec

from ritornello.common.log import Log
from ritornello.runs.lines import one_line
from ritornello.workers.base import AnyWorker

_log = Log("ritornello")

# A ready worker stays ready for this long without the cluster. That covers a move to another node
# or an election, and the 10 s after which an idle worker repeats a failed heartbeat.
OUTAGE_S = 15.0
# This is twice the default lease. By then, other workers have taken a stuck worker's runs.
STUCK_S = 60.0
_POLL_S = 0.25
_SILENT_S = 5.0  # the client's thread normally wakes twice a second


class Health(msgspec.Struct, frozen=True):
    """Why a worker is not live, and why it is not ready. Both are empty for a healthy worker."""

    not_live: str = ""
    not_ready: str = ""
    is_working: bool = False  # false during the import, and while the worker stops


STARTING = Health(not_ready="starting")
STOPPING = Health(not_ready="stopping")


class Watch:
    """Watches the worker of this process. The command sets the attributes as it proceeds."""

    def __init__(self, stage: str) -> None:
        self.stage = stage  # why there is no worker yet
        self.worker: AnyWorker | None = None
        self.is_stopping = False
        self.why_waiting: Callable[[], str] = str  # a service that has not responded yet
        self.why_useless = ""  # why the worker has to hand back all its runs
        self.why_stuck: Callable[[], str] = str  # a reason that only the command knows
        self.on_stuck: Callable[[], object] = str  # called when the worker is no longer live

        self.health = Health(not_ready=stage)
        self._ready_s = -inf  # when the worker last asked for sessions
        self._moving_s = time.monotonic()  # when the worker was last seen not to be stuck

    def start(self, report: Callable[[Health], object] | None = None) -> None:
        """Keep `health` current, and report it several times a second."""

        def watch() -> None:
            while True:
                was_live = not self.health.not_live
                self.health = self.look(time.monotonic())
                if was_live and self.health.not_live:
                    _log.error(
                        "this worker is stuck: %s",
                        self.health.not_live,
                        extra={"code": "worker_stuck"},
                    )
                    self.on_stuck()
                if report is not None:
                    report(self.health)

                before_s = time.monotonic()
                time.sleep(_POLL_S)
                if time.monotonic() - before_s > _SILENT_S:  # no thread could run meanwhile
                    self._moving_s = time.monotonic()

        threading.Thread(target=watch, name="ritornello-health", daemon=True).start()

    def look(self, now_s: float) -> Health:
        """The worker's health at this time. Brief problems do not count."""
        if self.is_stopping:
            return STOPPING

        stuck = self.why_stuck() or self._why_client_is_stuck()
        if not stuck:
            self._moving_s = now_s
        not_live = stuck if now_s - self._moving_s >= STUCK_S else ""

        if self.worker is None or self.worker._intake is None:
            return Health(not_live, self.why_waiting() or self.stage)
        if self.worker._is_stopping:  # after an error
            return Health(not_live, STOPPING.not_ready)

        # A ready worker stays ready during an election, or a move to another node.
        trouble = next(filter(None, (intake.trouble for intake in self.worker._intakes)), "")
        problem = stuck or self.why_useless or self.why_waiting() or one_line(trouble)
        if not problem:
            self._ready_s = now_s
        not_ready = problem if now_s - self._ready_s >= OUTAGE_S else ""
        return Health(not_live, not_ready, is_working=True)

    def _why_client_is_stuck(self) -> str:
        if self.worker is None or self.worker._intake is None or self.worker._is_stopping:
            return ""
        if self.worker._intake.silent_s > _SILENT_S:
            return "the client's thread hangs"
        return one_line(self.worker._intake.folder_loss)


class Team:
    """The health of several worker processes. The team is live or ready only if all of them are."""

    def __init__(self, count: int) -> None:
        self.is_stopping = False
        # The last report of each worker and its time, by the worker's number
        self._reports = dict.fromkeys(range(1, count + 1), (STARTING, 0.0))

    def note(self, number: int, health: Health) -> None:
        """Record a worker's report."""
        self._reports[number] = health, time.monotonic()

    def health(self) -> Health:
        """Combine the reports: name the first worker that is not live, and the first not ready.

        Any thread can call this.
        """
        if self.is_stopping:
            return STOPPING

        not_live = ""
        not_ready = ""
        for number, (reported, at_s) in list(self._reports.items()):
            health = reported
            # A worker normally reports several times a second, so a long silence is a problem too.
            silent_s = time.monotonic() - at_s
            if reported.is_working and silent_s >= OUTAGE_S:
                why = f"no response for {silent_s:.0f} s"
                health = Health(why if silent_s >= STUCK_S else "", why)
            not_live = not_live or (health.not_live and f"worker {number}: {health.not_live}")
            not_ready = not_ready or (health.not_ready and f"worker {number}: {health.not_ready}")
        return Health(not_live, not_ready)
