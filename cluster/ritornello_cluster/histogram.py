"""Counts durations and sizes in buckets, for metrics."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class HistogramValues:
    """The values of a histogram at one moment."""

    bounds: Sequence[float]
    buckets: Sequence[int]  # not cumulative; has one item more than `bounds`
    total: float  # sum of all values

    @property
    def count(self) -> int:
        return sum(self.buckets)


class Histogram:
    """Counts values in buckets. Takes about 0.2 us per value."""

    __slots__ = ("bounds", "buckets", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.buckets = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float, times: int = 1) -> None:
        """Count a value. A value equal to an upper bound belongs to that bucket."""
        self.buckets[bisect_left(self.bounds, value)] += times
        self.total += value * times

    def values(self) -> HistogramValues:
        return HistogramValues(self.bounds, tuple(self.buckets), self.total)
