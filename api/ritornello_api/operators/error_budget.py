"""The error budget: stops a node whose operations keep timing out although it seems healthy.

Timeouts count only while the node is ready and knows a leader. Without a leader or a majority, a
restart would not help, and all nodes of the cluster would restart at once.
When the budget is spent, the node exits, so that its supervisor can replace it.
"""

from collections.abc import Callable
from typing import Final

from ritornello_state import Failure

# Failures that are counted: the cluster did not answer in time.
_COUNTED_CODES: Final = frozenset({"timed_out"})
# Failures that leave the count as it is: the node itself refused the operation.
_IGNORED_CODES: Final = frozenset({"no_leader", "overloaded", "skipped", "stopping", "too_large"})


class ErrorBudget:
    """Counts timeouts in a row."""

    def __init__(
        self,
        *,
        failures: int,
        window_s: float,
        time: Callable[[], float],
        is_node_ready: Callable[[], bool],
        on_spent: Callable[[], object],
    ) -> None:
        """The budget is spent after at least `failures` timeouts, over at least `window_s`."""
        self._failures_max = failures
        self._window_s = window_s
        self._time = time
        self._is_node_ready = is_node_ready
        self._on_spent = on_spent
        self._since_s = 0.0
        self._last_s = 0.0
        self.failures = 0
        self.is_spent = False

    def record(self, result: object) -> None:
        """Count the result of an operation if it is a timeout and the node is ready."""
        if isinstance(result, Failure) and result.code in _IGNORED_CODES:
            return
        if not (
            isinstance(result, Failure) and result.code in _COUNTED_CODES and self._is_node_ready()
        ):
            self.failures = 0  # the cluster has answered, or a restart would not help
            return

        now_s = self._time()
        if not self.failures or now_s - self._last_s > self._window_s:
            # Count from 0 again: the previous failure was too long ago to have the same cause.
            self.failures = 0
            self._since_s = now_s
        self._last_s = now_s
        self.failures += 1

        lasts_s = now_s - self._since_s
        if self.failures >= self._failures_max and lasts_s >= self._window_s and not self.is_spent:
            self.is_spent = True
            self._on_spent()
