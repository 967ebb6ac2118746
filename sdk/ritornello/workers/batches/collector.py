"""Forms the batches of one theme. It runs in the core's thread.

One bad session fails its whole batch. So each failure in a row divides a session's batch size by
ten, and its last attempt runs alone. After an outage, sessions still run in batches.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from math import isqrt
from typing import NamedTuple

from ritornello.common.clock import now_s
from ritornello.transport.core import Intake
from ritornello.transport.kept_out import PAUSE_S, has_lost_worker
from ritornello.transport.requests import FOREVER, Held
from ritornello.transport.slots import WAIT_MAX_S, Arrival
from ritornello.workers import poison_isolation

BATCH_BYTES = 16 << 20  # a larger session runs alone
_SHRINK = 10
_WAIT_SHORT_S = 0.25
_RETURN_RATE_MAX = 10  # see `KeptOut.return_rate`
_SETTLE_MAX_S = 5.0
_POLL_S = 0.002
_NO_PUSHES_MAX_S = 30.0  # a call that hangs must not block its theme
_SERIES_S = 1.0  # risky calls that follow each other this closely share one pause


class Batching(NamedTuple):
    """The options `batch` and `linger` of a handler."""

    size: int
    linger_s: float


class Collector:
    """Requests a batch's worth of sessions, and passes on each batch that is due."""

    def __init__(
        self,
        intake: Intake,
        theme: int,
        batching: Batching,
        *,
        count_free_calls: Callable[[], int],
        start_call: Callable[[list[Arrival]], None],
    ) -> None:
        self._consumer = intake.consumer
        self._slots = intake.consumer.slots
        self._theme = theme
        self._batching = batching
        self._count_free_calls = count_free_calls
        self._start_call = start_call

        self._fetch_size = batching.size
        self._failed: list[Arrival] = []  # arrivals after a death that were not checked yet
        self._changed = asyncio.Event()
        self._risky: set[Held] = set()  # the first sessions of the calls that stop pushes
        self._risky_s = -FOREVER  # when the last such call began

    def wake(self) -> None:
        """Check again for a batch, because a call has ended."""
        self._changed.set()

    async def run(self) -> None:
        """Collect batches until the task is cancelled."""
        self._consumer.kept_out.return_rate = min(self._batching.size, _RETURN_RATE_MAX)
        self._slots.on_waiting = self._on_arrival
        while True:
            self._changed.clear()
            self._isolate()
            due_s = self._start_due_batches()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if due_s == FOREVER else due_s - now_s()):
                    await self._changed.wait()

    @asynccontextmanager
    async def without_pushes(self, first: Held) -> AsyncIterator[None]:
        """Surround a call that may kill the process, because its sessions have lost their worker.

        A crash would cost each session in flight an attempt, and thousands may be due.
        """
        first.is_isolating = True
        self._risky.add(first)
        self._subscribe()
        timer = asyncio.get_running_loop().call_later(_NO_PUSHES_MAX_S, self._end_risk, first)
        try:
            if now_s() > self._risky_s + _SERIES_S:  # other handlers hand their sessions back
                await asyncio.sleep(PAUSE_S)
            end_s = now_s() + _SETTLE_MAX_S
            while not self._is_settled() and now_s() < end_s:  # noqa: ASYNC110 - rare
                await asyncio.sleep(_POLL_S)
            self._risky_s = now_s()
            yield
        finally:
            timer.cancel()
            self._end_risk(first)

    def _is_settled(self) -> bool:
        """Whether no session is in flight, and all that must stay out are handed back."""
        consumer = self._consumer
        return consumer.credit.is_stopping() or (consumer.is_idle and not self._failed)

    def _end_risk(self, first: Held) -> None:
        self._risky.discard(first)
        self._slots.spare = self._fetch_size
        self._subscribe()

    def _subscribe(self) -> None:
        if self._consumer.on_session is not None:  # the worker has not stopped
            self._consumer.credit.subscribe(() if self._risky else (self._theme,), 0)

    def _on_arrival(self, arrival: Arrival) -> None:
        if arrival.view.history and has_lost_worker(arrival.view):
            self._failed.append(arrival)
        self._changed.set()

    def _isolate(self) -> None:
        """Hand back the new sessions that must not share this process with another one."""
        failed, self._failed = self._failed, []
        for arrival in failed:
            held = arrival.held
            view = arrival.view
            if held not in self._slots.waiting:
                continue
            is_suspect = self._is_suspect(arrival)
            if not poison_isolation.enter(held, view, is_suspect=is_suspect, has_handler=True):
                self._slots.take((held,))
                verdict = poison_isolation.hand_back(held, view)
                self._consumer.store_unconditionally(
                    held, "shutdown", verdict.reason, verdict.after
                )

    def _is_suspect(self, arrival: Arrival) -> bool:
        """Whether a session may share its process with no other one of a dead worker."""
        attempt, is_after_death, is_last = _failures_of(arrival)
        has_failed_often = attempt >= poison_isolation.SUSPECT_ATTEMPT or is_last
        return is_after_death and has_failed_often and self._size_for(arrival) == 1

    def _size_for(self, arrival: Arrival) -> int:
        """The largest batch in which a session may run."""
        attempt, _, is_last = _failures_of(arrival)
        size = self._batching.size
        if is_last:
            return 1
        if attempt == 1:
            return size

        size = max(size // _SHRINK, isqrt(size))  # a small batch must survive one outage too
        for _ in range(min(attempt - 2, size)):
            size //= _SHRINK
        return max(size, 1)

    def _start_due_batches(self) -> float:
        """Returns when the next batch is due, unless a session arrives or a call ends first."""
        slots = self._slots
        due_s = FOREVER
        while due_s == FOREVER and self._count_free_calls() > 0:
            slots.spare = self._fetch_size  # also after sessions have waited too long
            first = next(iter(slots.waiting.values()), None)
            if first is None:
                break

            size = self._size_for(first)
            is_full = len(slots.waiting) >= min(size, self._fetch_size)
            lingers_until_s = first.at_s + self._batching.linger_s
            if is_full or slots.waiting_bytes >= BATCH_BYTES or now_s() >= lingers_until_s:
                self._start_call(self._take_batch(first, size))
            else:
                due_s = lingers_until_s

        # Waiting sessions count against `progress_ms` and `max_active`, so fetch none ahead then.
        may_wait = not self._consumer.credit.no_prefetch
        slots.wait_max_s = self._batching.linger_s + (WAIT_MAX_S if may_wait else _WAIT_SHORT_S)
        if not may_wait and self._count_free_calls() <= 0:
            slots.spare = 0
        self._consumer.credit.give()
        return due_s

    def _take_batch(self, first: Arrival, size: int) -> list[Arrival]:
        """Take the first waiting session, and later sessions with the same failure count."""
        failures = _failures_of(first)
        batch: list[Arrival] = []
        size_bytes = 0
        for arrival in self._slots.waiting.values():
            if _failures_of(arrival) != failures:
                continue
            if batch and (len(batch) == size or size_bytes + arrival.size_bytes > BATCH_BYTES):
                break
            batch.append(arrival)
            size_bytes += arrival.size_bytes
        self._slots.take(arrival.held for arrival in batch)

        # If the next sessions are like these, fetch no more of them than can start soon.
        fitting = BATCH_BYTES * len(batch) // max(size_bytes, 1)
        self._fetch_size = max(min(self._batching.size, fitting, size * _SHRINK), 1)
        if self._is_suspect(first):  # further suspects would only go back
            self._fetch_size = 1
        return batch


class _Failures(NamedTuple):
    attempt: int  # 1, plus the failures in a row
    has_lost_worker: bool
    is_last: bool


_NO_FAILURES = _Failures(attempt=1, has_lost_worker=False, is_last=False)


def _failures_of(arrival: Arrival) -> _Failures:
    view = arrival.view
    is_last = arrival.held.is_last_attempt
    if not view.history and not is_last:
        return _NO_FAILURES
    return _Failures(poison_isolation.attempt_of(view), has_lost_worker(view), is_last)
