"""The worker's side of `--isolate`: one run at a time, and a parent that knows when to kill it.

The worker cannot be trusted to kill itself, because C code may hold the GIL. A process for each
step is no option: steps can be closures, and a fork is unsafe beside the client's threads.

The worker sends lines of JSON, and each updates some fields of what the parent knows: see
`killing`. After a run, the worker waits until the parent has confirmed the run's end. So a late
kill never hits the next run.
"""

import os
import socket
import threading
import time
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple

import msgspec

from ritornello.cli.processes.process_table import kill_session
from ritornello.common.clock import awake_s, now_s, suspended_s
from ritornello.fields import StoreCause
from ritornello.sessions.session_base import TOLD_TO_STOP, HeldSession
from ritornello.transport.requests import Held, Stage
from ritornello.workers.base import AnyWorker

VARIABLE = "RITORNELLO_ISOLATION"  # the descriptor of the socket to the parent
POLL_S = 0.1
SPARE_S = 1.0  # if a kill is this late, the parent is gone, and the worker kills itself
_EXPLAIN_S = 0.5  # how long the parent waits after a time limit, to learn where the run hangs
_LEASE_ENDS = "its lease has ended, because its process was blocked or cut off from the cluster"


class Kill(NamedTuple):
    """When to kill a worker, and how to store its run then."""

    at_s: float
    reason: str
    cause: StoreCause = "failed"


CANCELLED = Kill(0, "it was cancelled")


class Busy(NamedTuple):
    """The run of a worker."""

    id: str
    label: str
    kill: Kill


class Isolation:
    """Tells the parent about the run of this process."""

    def __init__(self, grace_s: float, runs_max: int | None) -> None:
        """Call this before the program is imported, to hide `VARIABLE` from its subprocesses."""
        self._parent = socket.socket(fileno=int(os.environ.pop(VARIABLE)))
        self._grace_s = grace_s
        self._runs_left = runs_max or inf
        self.stop_s = inf  # when the run must be returned. Signal handlers can set this
        self._run: tuple[HeldSession, str, dict[Hashable, Kill]] | None = None
        self._suspended_s = 0.0  # how long the machine had been suspended before the current run
        self._lock = threading.RLock()  # keeps reports about a run from being sent after its end

    def begin(self, worker: AnyWorker) -> None:
        """Keep the parent informed from now on."""
        threading.Thread(target=self._watch, args=(worker,), daemon=True).start()

    @property
    def is_busy(self) -> bool:
        return self._run is not None

    @property
    def is_spent(self) -> bool:
        """Whether the process has reached `--max-runs`."""
        return self._runs_left <= 0

    @contextmanager
    def holding(self, session: HeldSession) -> Iterator[bool]:
        """Report the process's run to the parent. Yields False if it already has another run."""
        limits: dict[Hashable, Kill] = {}
        with self._lock:
            is_alone = self._run is None
            if is_alone:
                self._run = (session, session._log_label, limits)
                self._suspended_s = suspended_s()
                session._limiter = partial(self._limit, limits)
                self._report()

        try:
            yield is_alone
        finally:
            if is_alone:
                self._end()

    def _limit(
        self, limits: dict[Hashable, Kill], key: Hashable, seconds: float | None, reason: str
    ) -> None:
        with self._lock:
            if seconds is None:
                limits.pop(key, None)
            else:
                # `_plan_timeout_kill` converts this time from `awake_s` to the clock of `now_s`.
                limits[key] = Kill(awake_s() + seconds, reason)
            self._report()

    def _end(self) -> None:
        with self._lock:
            # If the run was lost, this report gets the process killed, together with any
            # subprocesses that the run has left.
            self._report()
            self._runs_left -= 1
            self.tell({"busy": None, "is_spent": self.is_spent})
            with suppress(OSError):  # the parent has gone
                self._parent.recv(1)
            self._run = None

    def _watch(self, worker: AnyWorker) -> None:
        while True:
            time.sleep(POLL_S)
            if worker._is_stopping:
                self.stop_s = min(self.stop_s, now_s() + self._grace_s)
            with self._lock:
                self._report()

    def _report(self) -> None:
        """Say when the run must be killed. If that time has come, do not return."""
        if self._run is None:
            return

        session, label, limits = self._run
        held = session._core_held
        if held.loss is not None:
            kill = CANCELLED if held.loss.cause == "removed" else Kill(0, _LEASE_ENDS)
        elif held.stage is Stage.HELD:
            stop = Kill(self.stop_s, TOLD_TO_STOP, "shutdown")
            timeouts = [_plan_timeout_kill(held, key, limit) for key, limit in limits.items()]
            kill = min(Kill(held.expires_s, _LEASE_ENDS), stop, *timeouts)
        else:  # the function has ended, and only its verdict is left
            kill = Kill(now_s() + held.lease_s, _LEASE_ENDS)

        busy = Busy(session.id, label, kill)
        self.tell(
            {
                "busy": busy,
                "exhausted_failures": held.exhausted_failures,
                "suspended_s": self._suspended_s,
            }
        )
        if kill.at_s <= now_s():
            time.sleep(SPARE_S)
            kill_session(os.getpgrp())  # the worker's session has the same id

    def tell(self, fields: dict[str, Any]) -> None:
        """Change what the parent knows."""
        with self._lock, suppress(OSError):  # the parent has gone
            self._parent.sendall(msgspec.json.encode(fields) + b"\n")


def _plan_timeout_kill(held: Held, key: Hashable, kill: Kill) -> Kill:
    """Plan the kill for a time limit. Once the limit has passed, add where the run hangs.

    Until then, the planned time includes `_EXPLAIN_S`. Only a process whose threads are all blocked
    uses up that extra time.
    """
    if (left_s := kill.at_s - awake_s()) > 0:
        return kill._replace(at_s=now_s() + left_s + _EXPLAIN_S)
    explain = held.explain
    return kill._replace(at_s=0, reason=explain(kill.reason, key) if explain else kill.reason)
