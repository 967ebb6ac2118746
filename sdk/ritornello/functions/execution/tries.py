"""How often and how long a step is tried."""

from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, NamedTuple

from ritornello.errors import Outcome, StepFailed
from ritornello.functions.core.interruptions import Later
from ritornello.functions.definition import Definition
from ritornello.functions.log import log
from ritornello.functions.needs import hand_back_for
from ritornello.functions.values.stored_errors import summary_of
from ritornello.verdicts import Park

_PAUSE_MAX_S = 60.0


class PutOff(Exception):
    """A step must not make another attempt now. Its `EventScheduler` knows that already."""


class Tries(NamedTuple):
    """The options of a step that limit its attempts."""

    attempts: float | None = None  # None: the step fails at once, and the run is retried
    pause_s: float = 1.0
    timeout_s: float | None = None  # the limit for each attempt
    in_thread: bool = False  # whether a `def` step runs in a thread, off the event loop
    always: bool = False  # whether the step is done even if the run is cancelled

    async def call(
        self,
        once: Callable[[int], Awaitable[Any]],
        name: str,
        definition: Definition,
        pause: Callable[[float], Awaitable[None]],
        *,
        failures: int,
        paused_s: float,
        record_failures: Callable[[int], Awaitable[bool]],
    ) -> Any:  # noqa: ANN401 - any result
        """Call `once` until it succeeds. Raises `StepFailed` after the last attempt.

        `final` errors are raised at once, because another attempt would not help. `failures`
        counts the attempts that have failed in earlier activations, the last one `paused_s` ago.
        """
        final = definition.final
        is_recorded = failures > 0
        # A new worker may bring a fix, so it calls at once. During a pause, that repeats the last
        # attempt: otherwise a rolling deployment would use up all attempts in seconds.
        rest_s = self._pause_after(failures) - paused_s if failures else 0
        for attempt in count(failures if rest_s > 0 else failures + 1):
            try:
                return await once(attempt)
            except Exception as error:
                if unreachable := hand_back_for(error):
                    raise unreachable from None
                if is_recorded and isinstance(error, Park):
                    await record_failures(0)  # when the run continues, the step begins anew
                if self.attempts is None or isinstance(error, (Park, Later, PutOff, *final)):
                    raise

                # Also log the last attempt: by default, no other place has its message.
                log.warning(
                    "the step %s failed in attempt %d: %s",
                    name,
                    attempt,
                    summary_of(error, "message"),
                    extra={"code": "step_failed"},
                )
                if attempt >= self.attempts:
                    times = "once" if attempt == 1 else f"{attempt} times, the last time"
                    summary = summary_of(error, definition.errors)
                    text = f"the step {name} has failed {times} with {summary}"
                    raise StepFailed(text, outcome=Outcome.UNKNOWN) from error

            if attempt == failures:
                await pause(rest_s)
            else:
                is_recorded |= await record_failures(attempt)
                await pause(self._pause_after(attempt))
        raise AssertionError("`count` never ends")

    def _pause_after(self, attempt: int) -> float:
        doubled_s = self.pause_s * (1 << min(attempt - 1, 64))
        return max(min(doubled_s, _PAUSE_MAX_S), self.pause_s)


ONCE = Tries()
