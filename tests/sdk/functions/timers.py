"""Keeps the timers of functions from firing too early on a busy machine."""

from collections.abc import Callable

import pytest

from ritornello.functions.execution.activation import Activation


def run_timers_only_if(monkeypatch: pytest.MonkeyPatch, holds: Callable[[], object]) -> None:
    """Stop the clock of each activation while `holds` returns something false."""
    real = vars(Activation)["clock_ms"].fget
    last_ms: dict[Activation, int] = {}

    def clock_ms(activation: Activation) -> int:
        if holds() or activation not in last_ms:
            last_ms[activation] = real(activation)
        return last_ms[activation]

    monkeypatch.setattr(Activation, "clock_ms", property(clock_ms))
