"""What a function and its steps can find out about their own run."""

from collections.abc import Mapping
from datetime import UTC, datetime
from types import MappingProxyType

from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import current, current_step
from ritornello.models import Trace


class CurrentRun:
    """The run whose function or step has called `current_run`."""

    def __init__(self, activation: Activation) -> None:
        """`current_run` makes it."""
        self._activation = activation

    @property
    def id(self) -> str:
        """The run's id."""
        return self._activation.run_backend.view.id

    @property
    def key(self) -> str | None:
        """The run's key. If a function has started the run without one, it is a generated key."""
        return self._activation.run_backend.view.key

    @property
    def function(self) -> str:
        """The name of the run's function."""
        return self._activation.definition.name

    @property
    def group(self) -> str | None:
        """The run's group, if it was started with one."""
        return self._activation.run_backend.view.group or None

    @property
    def context(self) -> Mapping[str, str]:
        """What `Hooks.carry` returned when the run was started. It survives a restart."""
        return MappingProxyType(self._activation.journal.call.context)

    @property
    def _trace(self) -> Trace | None:
        """The trace context of the run's session, as a start over HTTP sets it."""
        return self._activation.run_backend.view.trace

    @property
    def _is_sealed(self) -> bool:
        """Whether the run or its function is sealed."""
        return (
            self._activation.run_backend.seal is not None or self._activation.definition.is_sealed
        )

    @property
    def attempt(self) -> int:
        """The number of consecutive failures plus 1. It varies, so only steps may depend on it."""
        return self._activation.run_backend.failures

    @property
    def step_attempt(self) -> int:
        """In a step with its own `max_attempts`, the current one, from 1. Otherwise `attempt`."""
        work = current_step.get()
        return work.attempt if work is not None and work.attempt else self.attempt

    @property
    def scheduled(self) -> datetime | None:
        """This run's scheduled time, in UTC. None for unscheduled runs.

        If times were missed, it is the latest one with `cron`, and the moment of the catch-up with
        `every`. For a run that was brought forward, it is the moment of that request.
        """
        at_ms = self._activation.journal.call.at
        return None if at_ms is None else datetime.fromtimestamp(at_ms / 1000, UTC)

    @property
    def is_cancelled(self) -> bool:
        """Whether the run was cancelled, or has passed its deadline. Use this only in steps.

        A long step can poll it, and return early.
        """
        activation = self._activation
        loss = activation.run_backend.loss
        if loss is not None:
            return loss.cause == "removed"
        activation.refresh()
        cancel_ms = activation.scheduler.cancel_ms
        return cancel_ms is not None and cancel_ms <= activation.clock_ms


def current_run() -> CurrentRun:
    """Return the run that the caller belongs to. Raises RuntimeError outside a run."""
    caller = current_step.get() or current.get()
    if caller is None:
        raise RuntimeError("current_run() works only in a run: start one with `start`")
    return CurrentRun(caller.activation)


def step_key() -> str:
    """Return an idempotency key for the current step. A repeated step has the same key.

    Pass the key to a payment provider, for example. Then a customer is not charged twice if the
    worker dies after the charge, but before the result is recorded.

    The key belongs to the run. If a backup or a standby lacks a run, and you or its parent start it
    again, its steps get different keys. To cover that case too, use your own id, such as the order
    id.
    """
    work = current_step.get()
    if work is None:
        raise RuntimeError("step_key() works only in a function that app.step() calls")
    return work.key
