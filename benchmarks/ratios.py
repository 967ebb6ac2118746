"""Summarises the ratios of paired measurements."""

from collections.abc import Sequence
from random import Random
from statistics import median, stdev

_RESAMPLES = 1_000


def describe_ratios(ratios: Sequence[float]) -> str:
    """The median with its standard error, by bootstrap, because a noisy machine causes outliers."""
    if len(ratios) < 2:
        return f"{median(ratios):.3f}"
    random = Random(0)
    error = stdev(median(random.choices(ratios, k=len(ratios))) for _ in range(_RESAMPLES))
    return f"{median(ratios):.3f} ± {error:.3f}"
