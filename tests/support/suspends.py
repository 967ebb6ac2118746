"""A suspend of the machine, as this process sees it."""

import time

import pytest


def suspend(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Move the clock that runs during a suspend. The others stand still."""
    clock = time.clock_gettime

    def moved(number: int) -> float:
        return clock(number) + seconds * (number == time.CLOCK_BOOTTIME)

    monkeypatch.setattr(time, "clock_gettime", moved)
