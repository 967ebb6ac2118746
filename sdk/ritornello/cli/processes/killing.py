"""The parent's side of `--isolate`: kills a worker when its run must stop, then stores the run.

In that order, so that two attempts never overlap. The end of a lease kills too, because another
worker then gets the run. A lost connection does not. The worker's side is in `isolation`.
"""

import asyncio
import signal
import socket
from contextlib import closing, suppress
from math import inf
from typing import Any

import msgspec

from ritornello.app.dead_workers import Loss, store_loss
from ritornello.app.watchdog import backend_of
from ritornello.cli.processes.isolation import CANCELLED, POLL_S, Busy, Kill
from ritornello.cli.processes.process_table import groups_of, kill_session, signal_groups
from ritornello.cli.processes.stopping import tell
from ritornello.common.clock import SUSPEND_S, WAS_SUSPENDED, now_s, suspended_s
from ritornello.errors import RitornelloError, SessionNotFound
from ritornello.functions.core.retry_budget import kind_of
from ritornello.sessions.session_base import TOLD_TO_STOP

_LINE_BYTES = 16 << 20  # a line may have all certificate authorities of the system
_SILENT_S = 1.0  # a worker that is silent for this long cannot notice a cancellation either
_CLUSTER_S = 5.0
_SUSPENDED = Kill(0, WAS_SUSPENDED, "shutdown")


class Killer:
    """Watches one worker process."""

    def __init__(self, pid: int, worker: socket.socket) -> None:
        self._pid = pid
        self._reported: dict[str, Any] = {}  # the fields that the worker has sent
        self._last_report_s = 0.0
        self.busy: Busy | None = None
        self.stop_s = inf  # when a run must be returned, because the command stops
        self.is_killed = False  # whether the worker was killed for the reason in `busy.kill`

        coroutines = self._listen(worker), self._watch(), self._poll_for_cancel()
        self._tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]

    @property
    def is_planned(self) -> bool:
        """Whether the process ended during a run, or at `--max-runs`.

        Such an end is no sign of a broken program.
        """
        return self.busy is not None or bool(self._reported.get("is_spent"))

    async def _listen(self, worker: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=worker, limit=_LINE_BYTES)
        with closing(writer), suppress(ConnectionError):
            while (line := await reader.readline()).endswith(b"\n") and not self.is_killed:
                fields = msgspec.json.decode(line)
                self._reported |= fields
                self._last_report_s = now_s()

                if "busy" in fields:
                    self.busy = msgspec.convert(fields["busy"], Busy | None)
                    if self.busy is None:
                        writer.write(b"\n")  # the next run may begin
                    # The time 0 means at once. Any other time may be outdated by a later line.
                    elif self.busy.kill.at_s == 0:
                        self._kill(self.busy.kill)

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_S / 2)
            if self.busy is not None:
                kill = min(self.busy.kill, Kill(self.stop_s, TOLD_TO_STOP, "shutdown"))
                if kill.at_s <= now_s():
                    self._kill(kill)

    async def _poll_for_cancel(self) -> None:
        """While the worker is silent, ask the cluster whether its run was cancelled.

        Without `force`, a run is only asked to stop. It still exists, so it is not killed.
        """
        while True:
            await asyncio.sleep(_SILENT_S)
            busy = self.busy
            if busy is not None and now_s() - self._last_report_s >= _SILENT_S:
                try:
                    async with backend_of(self._reported).new_client() as client:
                        await client.get(busy.id, timeout=_CLUSTER_S)
                except RitornelloError as error:
                    if isinstance(error, SessionNotFound) and self.busy is busy:
                        self._kill(CANCELLED)

    def _kill(self, kill: Kill) -> None:
        if self.busy is not None and not self.is_killed:
            self.busy = self.busy._replace(kill=kill)
            self.is_killed = True
            signal_groups([self._pid], signal.SIGKILL)  # `clean_up` kills the other groups

    def _kill_other_groups(self, busy: Busy) -> None:
        """Kill the run's subprocesses, which would otherwise go on beside the next attempt.

        Subprocesses of a worker that ends without a run are meant to stay.
        """
        if groups := sorted(groups_of(self._pid) - {self._pid}):
            kill_session(self._pid)
            tell(
                f"killed the process groups {', '.join(map(str, groups))}, because their worker "
                f"has ended during {busy.label}. To keep a subprocess, start it with setsid"
            )

    async def clean_up(self, reason: str) -> Loss | None:
        """After the process has ended: end its process group, and store its run.

        `reason` is recorded, unless this object has killed the worker. If the run cannot be stored,
        returns the loss for other workers to store.
        """
        signal_groups([self._pid], signal.SIGKILL)
        if not self.is_killed:  # the worker's last lines say whether it had a run
            await asyncio.wait(self._tasks[:1], timeout=POLL_S)
        for task in self._tasks:
            task.cancel()
        if self.busy is not None:
            self._kill_other_groups(self.busy)

        if self.busy is not None and self.busy.kill.at_s <= now_s():
            # The worker may have killed itself, because this process was too slow.
            self.is_killed = True

        loss = Loss(
            [name for link, name in self._reported.items() if link.isdigit() and name], reason
        )
        if not loss.consumers:
            return None
        if self.busy is not None and self.is_killed:
            # If the machine was suspended, the pause has used up the run's time.
            if suspended_s() - self._reported.get("suspended_s", inf) > SUSPEND_S:
                self.busy = self.busy._replace(kill=_SUSPENDED)
            loss = Loss(loss.consumers, self.busy.kill.reason, self.busy.id, self.busy.kill.cause)
        if self.busy is not None:
            loss.is_last = kind_of(loss.cause, loss.reason) in self._reported.get(
                "exhausted_failures", ()
            )

        backend = backend_of(self._reported)
        try:
            async with asyncio.timeout(_CLUSTER_S), backend.new_client() as client:
                await store_loss(client, loss, backend.addresses)
        except RitornelloError, TimeoutError:
            # This process may be unable to connect, as when the app has a client certificate.
            return loss
        return None
