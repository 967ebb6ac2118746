"""The timers of the event loop that are events of a run, and the clock that they count from.

`loop.time()` stays the real time, because runs share limiters, and loops poll it. So a deadline
such as `loop.time() + 6` is new in each replay. But each reading of the clock has a fraction of its
own. If a timer's time is a whole number of tenths of a second after a reading, or after an earlier
timer, that is its *origin*. The journal has the time of the origin.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass
from math import ceil, isfinite, ulp
from types import FrameType
from typing import Any, NamedTuple

from ritornello.functions.core.waits import For, Wait
from ritornello.functions.event_loop import internals
from ritornello.functions.event_loop.numbering import enter_wait_for
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import Task
from ritornello.functions.execution.frames import is_of_program, line_of, package_of
from ritornello.functions.execution.guard.watching import warn
from ritornello.runs.records import Alarm

_BY_PATH = (
    "the timers and deadlines of {} outlast a replay only while it is not installed as a package. "
    "Use asyncio.sleep or asyncio.timeout, or move this code into {}"
)
_DELAY_MAX_S = 100 * 365 * 86_400.0  # a limit for delays such as `asyncio.sleep(inf)`
_ORIGINS_MAX = 100
# The fractions that tell clock readings apart. All together are less than a millisecond.
_FRACTION_S = 1e-7
_FRACTIONS = 9_973


@dataclass(slots=True, eq=False, repr=False)
class Timer:
    """Stands in for a `TimerHandle`."""

    _timers: Timers
    wait: Wait | None  # None once the timer has fired, or has become a real timer
    _when: float
    call: tuple[Any, ...]  # the callback and its arguments
    context: Context
    handle: asyncio.Handle | None = None  # the real handle, after the timer has fired or left
    at_exit: Callable[[], None] | None = None  # called when the timer's `wait_for` exits
    _is_cancelled: bool = False

    def when(self) -> float:
        return self._when

    def cancelled(self) -> bool:
        return self._is_cancelled

    def cancel(self) -> None:
        wait, self.wait = self.wait, None
        self._is_cancelled = True
        if wait is not None:
            self._timers.drop(wait)
        if self.handle is not None:
            self.handle.cancel()
        if self.at_exit is not None:
            self.at_exit()


class _Origin(NamedTuple):
    """A reading of the clock, or the end of a timer."""

    time_s: float  # on the loop's clock
    since_s: float  # when the function has read or set it
    alarm: Alarm
    noted_ms: int  # its time in an earlier activation, or 0


class Timers:
    """The timers and the clock of one activation. `EventScheduler` decides when timers fire."""

    def __init__(
        self, activation: Activation, time: Callable[[], float], wake: Callable[[], None]
    ) -> None:
        """`time` is the loop's real clock. `wake` lets the activation decide again."""
        self._activation = activation
        self._loop = asyncio.get_running_loop()
        self._time = time
        self._wake = wake
        self._pending: dict[Wait, Timer] = {}
        self.sleeping: set[object] = set()  # futures of `asyncio.sleep`
        self._origins: deque[_Origin] = deque(maxlen=_ORIGINS_MAX)  # most recently used first
        self._readings = 0
        self._last_s = 0.0
        self._is_relative = False  # whether `asyncio.timeout` has just computed a time

    # Timers

    def start(
        self,
        task: Task,
        when: float,
        call: tuple[Any, ...],
        context: Context | None,
        caller: FrameType,
        delay_s: float | None,
    ) -> Timer | None:
        """Start a timer. Returns None for other timers of libraries: they must not wake runs.

        `call` is the callback with its arguments.
        """
        activation = self._activation
        kind = internals.kind_of_timer(call[0])
        if kind is None and not self._is_users(caller):
            return None

        task.handles_error()
        wait = Wait(For.TIMER, task, is_spared=True, alarm=task.alarm(kind or "call"))
        now_ms = activation.run_backend.now_ms
        if delay_s is None:
            wait.length_ms = self._length_until(when, wait, now_ms)
        else:
            wait.length_ms = _ms_of(max(delay_s, 0))
        wait.until_ms = now_ms + wait.length_ms

        timer = Timer(self, wait, when, call, context or copy_context())
        self._pending[wait] = timer
        if kind == "sleep":
            wait.future = call[1]
            self.sleeping.add(wait.future)
        activation.scheduler.ask(wait, activation.clock_ms)
        if kind == "timeout":
            timer.at_exit = enter_wait_for(task, caller)
        return timer

    def _length_until(self, when: float, wait: Wait, now_ms: int) -> int:
        """The ms until an absolute time. After a replay, that time may lie in the past."""
        match = self._origin_of(when)
        real_s = self._time()
        self._is_relative = False
        if match is None:
            self._add_origin(when, real_s, wait.alarm)
            return max(_ms_of(when - max(real_s, self._last_s)), 0)

        origin, after_ms = match
        wait.origin = origin.alarm, after_ms
        # A shared limiter may read the clock more or less often in a replay, and shift the origin.
        if own_ms := self._activation.journal.deadlines.get(wait.alarm):  # type: ignore[arg-type] # never None
            origin = origin._replace(noted_ms=own_ms - after_ms)
            self._origins[0] = origin
        if origin.noted_ms:
            return origin.noted_ms + after_ms - now_ms
        return round(1000 * (when - real_s))

    def drop(self, wait: Wait) -> None:
        """Remove a timer that has not fired."""
        self._remove(wait)
        self._activation.scheduler.drop(wait, self._activation.clock_ms)
        self._wake()

    def fire(self, wait: Wait) -> None:
        """Schedule the callback of a timer. In a replay, its real time has not come."""
        if wait not in self._pending:
            return
        timer = self._remove(wait)
        call = timer.call
        if (scope := internals.scope_of(call[0])) is not None:
            # anyio reads the clock again, here and in `fail_after`.
            self._last_s = max(self._last_s, now_s := self._time())
            call = setattr, scope, "deadline", min(timer.when(), now_s) - _FRACTION_S / 2
        timer.handle = self._loop.call_soon(*call, context=timer.context)
        if timer.at_exit is not None:
            self._loop.call_soon(internals.give_handle_back, call[0], timer, context=timer.context)

    def release(self) -> None:
        """Make all timers real ones. A library's background task may own one."""
        for wait in [*self._pending]:
            timer = self._remove(wait)
            left_s = max((wait.until_ms or 0) - self._activation.run_backend.now_ms, 0) / 1000
            timer.handle = self._loop.call_later(left_s, *timer.call, context=timer.context)

    def _remove(self, wait: Wait) -> Timer:
        timer = self._pending.pop(wait)
        timer.wait = None
        self.sleeping.discard(wait.future)
        return timer

    # The clock

    def read(self, task: Task, real_s: float, caller: FrameType) -> float:
        """The value of `loop.time()` for a task of the function."""
        if (when := internals.deadline_checked_by(caller)) is not None:
            return self._before_deadline(when, real_s)

        is_timeout = internals.is_of_timeout(caller)
        if not is_timeout and not internals.is_of_anyio(caller) and not self._is_users(caller):
            return real_s

        self._is_relative = is_timeout
        self._readings += 1  # some loops count whole milliseconds
        own_s = real_s + self._readings % _FRACTIONS * _FRACTION_S
        self._last_s = max(own_s, self._last_s + _FRACTION_S)

        if not is_timeout:
            self._activation.has_read_clock = True
            alarm = task.alarm("clock")
            self._add_origin(self._last_s, self._last_s, alarm)
            self._activation.scheduler.read_clock(alarm, self._activation.run_backend.now_ms)
        return self._last_s

    def _before_deadline(self, when: float, real_s: float) -> float:
        """The time to report to a timeout that checks whether its deadline has passed.

        A timeout that sees a past deadline skips its timer, and a replay could not tell its turn.
        """
        now_s = max(real_s, self._last_s)
        if when > now_s:
            return now_s
        match = self._origin_of(when)
        was_ahead = when > (self._last_s if match is None else match[0].since_s)
        return when - 1e-6 if was_ahead else now_s

    def _add_origin(self, time_s: float, since_s: float, alarm: Alarm | None) -> None:
        if alarm is not None and isfinite(time_s):
            noted_ms = self._activation.journal.deadlines.get(alarm, 0)
            self._origins.appendleft(_Origin(time_s, since_s, alarm, noted_ms))

    def _origin_of(self, when: float) -> tuple[_Origin, int] | None:
        """Find the origin of a time, and the ms since then."""
        if self._is_relative or not abs(when - self._last_s) < _DELAY_MAX_S:
            return None
        for origin in self._origins:
            tenths = round(10 * (when - origin.time_s))
            if abs(origin.time_s + tenths / 10 - when) <= min(4 * ulp(when), _FRACTION_S / 4):
                self._origins.remove(origin)
                self._origins.appendleft(origin)
                return origin, 100 * tenths
        return None

    def _is_users(self, frame: FrameType) -> bool:
        """Whether a frame is the program's. Warns if only the path of its file says so."""
        own_package = self._activation.definition.package
        if not is_of_program(frame, own_package):
            return False
        if (package := package_of(frame)) != own_package:
            warn(
                self._activation,
                package,
                _BY_PATH.format(package, own_package),
                line_of(frame),
                code="timer_not_durable",
            )
        return True


def _ms_of(seconds: float) -> int:
    return ceil(1000 * max(min(seconds, _DELAY_MAX_S), -_DELAY_MAX_S) - 1e-3)
